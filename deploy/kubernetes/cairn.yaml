# A secure cluster of three nodes. It needs the secret cairn-token, and the image in your registry: see docs/how-to/install.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cairn
spec:
  replicas: 3
  serviceName: cairn-nodes
  # No node is ready without a quorum, so none may wait for another.
  podManagementPolicy: Parallel
  # Time for a node to catch up before an update stops the next one.
  minReadySeconds: 30
  selector:
    matchLabels: {app.kubernetes.io/name: cairn}
  template:
    metadata:
      labels: {app.kubernetes.io/name: cairn}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # A node hands over its leaders and stops within 60 seconds.
      terminationGracePeriodSeconds: 70
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise each start would open the store and its keys to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: cairn}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: cairn}
      containers:
        - name: cairn
          image: cairn:0.4.0-dev
          args:
            - start
            - --store=/data/cairn
            - --name=$(POD)
            - --advertise=$(POD).cairn-nodes.$(NAMESPACE).svc:7400
            - --san=cairn,cairn.$(NAMESPACE),cairn.$(NAMESPACE).svc
            # Keep these two flags with more replicas: a new cluster then needs two of the first three pods, so there cannot be a second one.
            - --join=cairn-0.cairn-nodes.$(NAMESPACE).svc:7400,cairn-1.cairn-nodes.$(NAMESPACE).svc:7400,cairn-2.cairn-nodes.$(NAMESPACE).svc:7400
            - --bootstrap-expect=3
            - --log-format=json
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: CAIRN_TOKEN
              valueFrom:
                secretKeyRef: {name: cairn-token, key: token}
            # Commands of kubectl exec connect as admin.
            - name: CAIRN_HOST
              value: /data/cairn
            # The node sizes itself for this, and refuses responses above a sixteenth. Raise it with the memory request.
            - name: GOMEMLIMIT
              value: 512MiB
          ports:
            - {name: cairn, containerPort: 7400}
          # /livez does not depend on other nodes, so the loss of a quorum restarts no pod.
          startupProbe:
            httpGet: {scheme: HTTPS, port: cairn, path: /livez}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {scheme: HTTPS, port: cairn, path: /livez}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {scheme: HTTPS, port: cairn, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
          # No limit for the CPU: a throttled node misses its heartbeats.
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
# The names under which nodes find each other, also before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: cairn-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: cairn}
  ports:
    - {name: cairn, port: 7400, targetPort: cairn}
---
# The address for clients.
apiVersion: v1
kind: Service
metadata:
  name: cairn
spec:
  selector: {app.kubernetes.io/name: cairn}
  ports:
    - {name: cairn, port: 7400, targetPort: cairn}
---
# A range has three replicas, however many nodes there are, and can spare one.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: cairn}
