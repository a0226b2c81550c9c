# A PostgreSQL primary with two standbys. It needs the secret "postgres", and the image in your registry: see
# docs/how-to/postgres/containers.md. The comments in ../cairn.yaml explain the settings that both files share.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: postgres
spec:
  replicas: 3
  serviceName: postgres-nodes
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels: {app.kubernetes.io/name: postgres}
  template:
    metadata:
      labels: {app.kubernetes.io/name: postgres}
    spec:
      serviceAccountName: postgres
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 70
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # All containers are in this group, so the node can open the agent's socket.
        fsGroup: 999
        # Otherwise each start would open the data directory to the group, which PostgreSQL refuses.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: postgres}
      containers:
        - name: cairn
          image: &image cairn-postgres:0.4.0-dev
          args:
            - cairn
            - start
            - --store=/data/cairn
            - --name=$(POD)
            - --advertise=$(POD).$(DOMAIN):7400
            - --join=postgres-0.$(DOMAIN):7400,postgres-1.$(DOMAIN):7400,postgres-2.$(DOMAIN):7400
            - --bootstrap-expect=3
            - --agent=group=pg,socket=/var/lib/cairn-postgres/agent.sock,endpoint=$(POD).$(DOMAIN):5432
            - --log-format=json
          env:
            - &pod {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - &namespace {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: postgres-nodes.$(NAMESPACE).svc}
            - {name: CAIRN_TOKEN, valueFrom: {secretKeyRef: {name: postgres, key: token}}}
            - {name: CAIRN_HOST, value: /data/cairn}
            # The node sizes itself for this, and refuses responses above a sixteenth. Raise it with the memory request.
            - {name: GOMEMLIMIT, value: 512MiB}
          ports:
            - {name: cairn, containerPort: 7400}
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
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: store, mountPath: /data}
            - {name: database, mountPath: /var/lib/cairn-postgres, readOnly: true}

        # A PostgreSQL superuser can run any program in this container. It must therefore see neither the node's store,
        # nor the join token, nor the token for Kubernetes.
        - name: postgres
          image: *image
          args:
            - sh
            - -ec
            - |
              echo "listen: $(POD):5432" | cat - /config/agent.yaml >/tmp/postgres.yaml
              exec cairn-postgres run --socket-group 999 /tmp/postgres.yaml
          env: [*pod]
          ports:
            - {name: postgres, containerPort: 5432}
            - {name: agent, containerPort: 8008}
          # An update stops the next pod only when this server leads or streams. There is no liveness probe, because
          # the agent knows better than the kubelet when a server must restart.
          readinessProbe:
            httpGet: {port: agent, path: /readiness}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            runAsUser: 999
            runAsGroup: 999
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: database, mountPath: /var/lib/cairn-postgres}
            - {name: config, mountPath: /config}
            - {name: passwords, mountPath: /passwords}
            - {name: tmp, mountPath: /tmp}
            - {name: shared-memory, mountPath: /dev/shm}

        - name: follow-primary
          image: *image
          args: [sh, /config/follow-primary.sh]
          env: [*pod, *namespace, {name: SERVICE, value: postgres}]
          resources:
            requests: {cpu: 50m, memory: 16Mi}
          securityContext: *restricted
          volumeMounts:
            - {name: config, mountPath: /config}
            - {name: account, mountPath: /account}
      volumes:
        - {name: config, configMap: {name: postgres-files}}
        - {name: tmp, emptyDir: {}}
        # Parallel queries need more than the default of 64 MiB.
        - {name: shared-memory, emptyDir: {medium: Memory}}
        - name: passwords
          secret:
            secretName: postgres
            items: [{key: agent, path: agent}, {key: superuser, path: superuser}]
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
  # The store has its own volume, so that a full database does not stop the node.
  volumeClaimTemplates:
    - metadata: {name: store}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
    - metadata: {name: database}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: postgres-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: postgres}
  ports:
    - {name: cairn, port: 7400, targetPort: cairn}
---
# The address of the primary. follow-primary.sh sets the selector, and kubectl apply leaves it alone.
apiVersion: v1
kind: Service
metadata:
  name: postgres
spec:
  # A new primary need not wait for its next probe.
  publishNotReadyAddresses: true
  ports:
    - {name: postgres, port: 5432, targetPort: postgres}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: postgres
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: postgres}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: postgres
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: postgres
rules:
  - {apiGroups: [""], resources: [services], resourceNames: [postgres], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: postgres
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: postgres}
subjects:
  - {kind: ServiceAccount, name: postgres}
