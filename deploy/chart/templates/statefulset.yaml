{{- $domain := include "cairn.domain" . -}}
{{- $db := include "cairn.database" . | fromYaml -}}
{{- $pod := $db.pod | default dict -}}
{{- $name := include "cairn.name" . -}}
{{- $selector := include "cairn.selector" . | fromYaml -}}
{{- $wal := and $db .Values.storage.wal -}}
{{- include "cairn.check" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "cairn.metadata" (list . "" (dict "labels" (dict "cairndb.github.io/chart" .Chart.Name))) | nindent 2 }}
spec:
  {{- if include "cairn.jobSuffix" . }}
  # The first Job sets the number of pods, so that none is removed before its node has left the cluster.
  {{- else }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  serviceName: {{ $name }}-nodes
  # No node is ready without a quorum, so none may wait for another.
  podManagementPolicy: Parallel
  # Cairn replaces the pods, in its own order and under its gates.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      {{- include "cairn.selector" . | nindent 6 }}
  template:
    metadata:
      {{- $labels := merge (dict) $selector .Values.podLabels }}
      {{- $annotations := merge (dict) .Values.podAnnotations (dict "kubectl.kubernetes.io/default-container" "cairn") }}
      {{- include "cairn.marks" (list . (dict "labels" $labels "annotations" $annotations)) | nindent 6 }}
    spec:
      {{- include "cairn.pod" . | nindent 6 }}
      serviceAccountName: {{ quote $name }}
      automountServiceAccountToken: false
      # A node needs up to 70 seconds to stop. Its database may need longer for a hand-over, or to save its data.
      terminationGracePeriodSeconds: {{ add 70 ($pod.stop_seconds | default 0) }}
      {{- $affinity := deepCopy .Values.affinity }}
      {{- $ourPods := dict "matchLabels" $selector }}
      {{- if .Values.separateMachines }}
        {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
        {{- $anti := $affinity.podAntiAffinity | default dict }}
        {{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $ourPods }}
        {{- $_ := set $affinity "podAntiAffinity" (set $anti $required (append (get $anti $required | default list) $rule)) }}
      {{- end }}
      {{- with $affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $spread := .Values.topologySpreadConstraints }}
      {{- $zone := dict "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" }}
      {{- $addsZone := .Values.zones }}
      {{- range $spread }}{{ if eq .topologyKey $zone.topologyKey }}{{ $addsZone = false }}{{ end }}{{ end }}
      {{- if $addsZone }}{{ $spread = append $spread (set $zone "labelSelector" $ourPods) }}{{ end }}
      {{- with $spread }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      initContainers:
        - name: init
          {{- include "cairn.kube" . | nindent 10 }}
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- if $db }}
            - {name: MEMORY, valueFrom: {resourceFieldRef: {containerName: {{ $db.name }}, resource: limits.memory}}}
            {{- end }}
          command:
            - cairn-kube
            - init
            - --host=$(POD).{{ $domain }}
            {{- if .Values.zones }}
            - --zone-of=$(MACHINE)
            {{- end }}
            {{- if $db }}
            - --memory=$(MEMORY)
            {{- end }}
            {{- with .Values.backup.url }}
            - {{ print "--backup=" . | quote }}
            {{- end }}
            {{- if and .Values.restore.url (not .Values.restore.takeOver) }}
            - {{ print "--restore-from=" .Values.restore.url | quote }}
            {{- end }}
            {{- if .Values.backup.ca }}
            - --backup-ca=/etc/cairn-backup/ca.crt
            {{- end }}
            {{- if $wal }}
            - --wal
            {{- end }}
          volumeMounts:
            - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount}
            - {name: store, mountPath: /var/lib/cairn}
            - {name: run, mountPath: /run/cairn}
            {{- if $db }}
            - {name: data, mountPath: /var/lib/cairn-data}
            - {name: agent-file, mountPath: /etc/cairn}
            {{- end }}
            {{- if $wal }}
            - {name: wal, mountPath: /var/lib/cairn-wal}
            {{- end }}
      containers:
        - name: cairn
          {{- include "cairn.image" . | nindent 10 }}
          command:
            - cairn
            - start
            - --settings=/run/cairn/node.yaml
            - --store=/var/lib/cairn/store
            - --name=$(POD)
            - --advertise=$(POD).{{ $domain }}:7400
            - --san={{ include "cairn.hosts" (list . "") }}
            - --restart-command=cairn-kube restart
            - --warnings-file=/run/cairn/warnings.json
            {{- if $db }}
            - --agent=group={{ $db.group }},socket=/var/lib/cairn-data/{{ $db.name }}/agent.sock,endpoint=$(POD).{{ $domain }}:{{ $db.port }}
            {{- end }}
            {{- range $flag, $value := .Values.node.settings }}
            - {{ printf "--%s=%s" $flag (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # Commands of kubectl exec connect as admin.
            - {name: CAIRN_HOST, value: /var/lib/cairn/store}
            - {name: GOMEMLIMIT, valueFrom: {resourceFieldRef: {resource: requests.memory}}}
            {{- range .Values.node.extraEnv }}
            - {{ toJson . }}
            {{- end }}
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
            # A node does not answer while it waits up to a minute for its pod to be replaced.
            failureThreshold: 12
          # By default there is no limit for the CPU, because a throttled node misses its heartbeats.
          {{- $requests := pick .Values.node "cpu" "memory" }}
          resources: {{ merge (deepCopy .Values.node.resources) (dict "requests" $requests) | toJson }}
          securityContext: {{ toJson .Values.containerSecurityContext }}
          volumeMounts:
            - {name: store, mountPath: /var/lib/cairn}
            - {name: run, mountPath: /run/cairn}
            {{- if $db }}
            - {name: data, mountPath: /var/lib/cairn-data, readOnly: true}
            # The snapshots are beside the database, so that they outlast the store.
            - {name: data, mountPath: /var/lib/cairn-snapshots, subPath: cairn-snapshots}
            {{- end }}
            {{- range .Values.node.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- if $db }}
        {{- $server := .Values.database }}
        # An administrator of the database may be able to run any program in this container. It must therefore see
        # neither the node's store, nor a join token, nor the token for Kubernetes. It has no liveness probe, because
        # the agent knows better than the kubelet when a server must restart.
        - name: {{ $db.name }}
          {{- include "cairn.image" . | nindent 10 }}
          args:
            - cairn-{{ $db.name }}
            - run
            {{- if hasKey .Values.podSecurityContext "fsGroup" }}
            - --socket-group={{ int64 .Values.podSecurityContext.fsGroup }}
            {{- end }}
            - --print-server-logs
            - /etc/cairn/{{ $db.name }}.yaml
          {{- with $server.extraEnv }}
          env: {{ toJson . }}
          {{- end }}
          ports:
            - {name: database, containerPort: {{ $db.port }}}
            - {name: agent, containerPort: {{ $db.http_port }}}
            {{- range $portName, $port := $db.ports }}
            - {name: {{ $portName }}, containerPort: {{ $port }}}
            {{- end }}
            {{- range untilStep 1 (int .Values.shards) 1 }}
            - {name: database-{{ . }}, containerPort: {{ add $db.port . }}}
            {{- end }}
          {{- $resources := dict "requests" (pick $server "cpu" "memory") "limits" (pick $server "memory") }}
          resources: {{ merge (deepCopy $server.resources) $resources | toJson }}
          {{- $security := deepCopy .Values.containerSecurityContext }}
          {{- range $key, $value := $server.securityContext }}{{ $_ := set $security $key $value }}{{ end }}
          securityContext: {{ toJson $security }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/cairn-data}
            # This mount hides the snapshots. A forged one would make its author an admin of the restored cluster.
            - {name: agent-file, mountPath: /var/lib/cairn-data/cairn-snapshots, readOnly: true}
            {{- if $wal }}
            - {name: wal, mountPath: /var/lib/cairn-wal}
            {{- end }}
            - {name: agent-file, mountPath: /etc/cairn, readOnly: true}
            {{- if .Values.backup.ca }}
            - {name: backup-ca, mountPath: /etc/cairn-backup}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
            {{- if $pod.shared_memory }}
            - {name: shared-memory, mountPath: /dev/shm}
            {{- end }}
            {{- range $server.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- end }}
        - name: sidecar
          {{- include "cairn.kube" . | nindent 10 }}
          command: [cairn-kube, sidecar]
          ports:
            - {name: sidecar, containerPort: 7401}
          readinessProbe:
            httpGet: {port: sidecar, path: /readyz}
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts:
            - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount}
            - {name: store, mountPath: /var/lib/cairn}
            - {name: run, mountPath: /run/cairn}
        {{- range .Values.extraContainers }}
        - {{ toJson . }}
        {{- end }}
      volumes:
        - {name: run, emptyDir: {medium: Memory}}
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        {{- if $db }}
        - {name: agent-file, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        {{- if $pod.shared_memory }}
        # The servers need more than the default of 64 MiB.
        - {name: shared-memory, emptyDir: {medium: Memory}}
        {{- end }}
        {{- if .Values.backup.ca }}
        - name: backup-ca
          configMap:
            name: {{ quote $name }}
            items: [{key: backup-ca.crt, path: ca.crt}]
        {{- end }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  # The store has its own volume, so that a full database does not stop the node.
  volumeClaimTemplates:
    {{- range $volume, $size := include "cairn.volumes" . | fromYaml }}
    - metadata: {name: {{ $volume }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storage.class }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $size }}}
    {{- end }}
{{- if .Values.podDisruptionBudget.enabled }}
---
# A range has three replicas, however many pods there are, and can spare one.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "cairn.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "cairn.selector" . | nindent 6 }}
{{- end }}
