{{/* The profile of the database's agent, as YAML. It is empty without a database. See the package shard/profile. */}}
{{- define "cairn.database" -}}
{{- $name := .Values.database.name -}}
{{- $profile := .Values.database.profile | default (.Files.Get (printf "files/profiles/%s.yaml" $name)) -}}
{{- if ne ((fromYaml $profile).name | default "none") $name -}}
  {{- fail (printf "database.profile must be the output of cairn-%s profile, or database.name must change" $name) -}}
{{- end -}}
{{ $profile }}
{{- end }}

{{/* Refuses the values that contradict each other, or the profile. */}}
{{- define "cairn.check" -}}
{{- $db := include "cairn.database" . | fromYaml -}}
{{- $backup := .Values.backup.url -}}
{{- $restore := .Values.restore -}}
{{- if gt (len .Release.Name) 40 -}}
  {{- fail "the name of the release may have at most 40 characters" -}}
{{- else if and (or $backup $restore.url) (not $db.backups) -}}
  {{- fail (printf "backup and restore: the database %s has no backups" .Values.database.name) -}}
{{- else if and $db .Values.storage.wal (not (dig "pod" "wal_key" "" $db)) -}}
  {{- fail (printf "storage.wal: the database %s has no separate log" $db.name) -}}
{{- else if and (or $restore.time $restore.takeOver) (not $restore.url) -}}
  {{- fail "restore.time and restore.takeOver need restore.url" -}}
{{- else if and $restore.takeOver (ne $restore.url $backup) -}}
  {{- fail "restore.takeOver continues the backups of the original, so backup.url must equal restore.url" -}}
{{- else if and $restore.url $backup (not $restore.takeOver) -}}
  {{- fail "a clone has no backup.url: remove it, or set restore.takeOver if the original will never run again" -}}
{{- end -}}
{{- end }}

{{/* The labels that select the pods of the StatefulSet. */}}
{{- define "cairn.selector" -}}
cairndb.github.io/release: {{ quote .Release.Name }}
app.kubernetes.io/component: node
{{- end }}

{{/* The labels of all objects. They have no version, so that a new chart alone replaces no pod. */}}
{{- define "cairn.labels" -}}
app.kubernetes.io/name: cairn
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* The name and the labels of an object. It takes a list of the root and the suffix of the name. */}}
{{- define "cairn.metadata" -}}
{{- $root := first . -}}
name: {{ print $root.Release.Name (last .) | quote }}
namespace: {{ quote $root.Release.Namespace }}
labels:
  {{- include "cairn.labels" $root | nindent 2 }}
{{- end }}

{{/* The DNS name below which each pod has its own. */}}
{{- define "cairn.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS names of a Service, separated by commas. It takes a list of the root and the suffix of the name. */}}
{{- define "cairn.hosts" -}}
{{- $root := first . -}}
{{- $name := print $root.Release.Name (last .) -}}
{{- $qualified := print $name "." $root.Release.Namespace -}}
{{ $name }},{{ $qualified }},{{ $qualified }}.svc,{{ $qualified }}.svc.{{ $root.Values.clusterDomain }}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "cairn.image" -}}
{{- $repository := "cairn" -}}
{{- $tag := .Chart.AppVersion | replace "+" "_" -}}
{{- with include "cairn.database" . | fromYaml -}}
  {{- $repository = print "cairn-" .name -}}
  {{- with get $.Values.database.versions .name }}{{ $tag = print $tag "-" . }}{{ end -}}
{{- end -}}
image: {{ .Values.image.registry }}/{{ .Values.image.repository | default $repository }}:{{ .Values.image.tag | default $tag }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* The part of the restricted Pod Security Standard that each container has to state. */}}
{{- define "cairn.restricted" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{/* What all containers of cairn-kube have in common. It ends within the list env. */}}
{{- define "cairn.kube" -}}
{{ include "cairn.image" . }}
securityContext:
  {{- include "cairn.restricted" . | nindent 2 }}
resources:
  requests: {cpu: 20m, memory: 64Mi}
env:
  - {name: RELEASE, value: {{ .Release.Name | quote }}}
  - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
  {{- with include "cairn.database" . | fromYaml }}
  - {name: DATABASE, value: {{ .name }}}
  {{- end }}
{{- end }}

{{/* What the specs of all pods have in common. */}}
{{- define "cairn.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  # All containers are in the group of the database, so the node can open the agent's socket.
  fsGroup: 999
  # Otherwise each start would open the store and the data directory to that group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* The size of each volume of a pod, as YAML. */}}
{{- define "cairn.volumes" -}}
store: {{ .Values.storage.store }}
{{- if include "cairn.database" . }}
data: {{ .Values.storage.data }}
{{- with .Values.storage.wal }}
wal: {{ . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The value cluster, without the groups of the databases that do not run. */}}
{{- define "cairn.declaration" -}}
{{- $file := deepCopy .Values.cluster -}}
{{- range .Files.Glob "files/profiles/*" -}}
  {{- $other := toString . | fromYaml -}}
  {{- if ne $other.name $.Values.database.name }}{{ $_ := unset $file.groups $other.group }}{{ end -}}
{{- end -}}
{{ toYaml $file }}
{{- end }}

{{/* The values of cairn-kube. See the type values in cmd/cairn-kube. */}}
{{- define "cairn.values" -}}
replicas: {{ .Values.replicas }}
{{- if .Values.acceptWeakerPromise }}
acceptWeakerPromise: true
{{- end }}
volumes:
  {{- include "cairn.volumes" . | nindent 2 }}
declaration: |
  {{- include "cairn.declaration" . | nindent 2 }}
{{- $db := include "cairn.database" . | fromYaml }}
{{- if $db }}
app: {{ .Values.database.app | quote }}
names:
  {{- range concat (list "rw" "ro") (keys ($db.ports | default dict) | sortAlpha) }}
  {{- include "cairn.hosts" (list $ (print "-" .)) | splitList "," | toYaml | nindent 2 }}
  {{- end }}
backup: {{ .Values.backup.url | quote }}
restore: {{ toJson .Values.restore }}
existingSecret: {{ .Values.existingSecret | quote }}
{{- end }}
clients:
  {{- if not $db }}
  - {secret: {{ .Release.Name }}-app, user: app, role: readwrite}
  {{- end }}
  {{- if .Values.monitoring.podMonitor }}
  - {secret: {{ .Release.Name }}-metrics, user: prometheus, role: viewer}
  {{- end }}
bake: {{ .Values.rollout.bake }}
deadline: {{ .Values.rollout.deadline }}
{{- end }}
