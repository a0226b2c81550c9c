{{/*
What differs between the databases, as YAML. It is empty without a database. See the type database in cmd/cairn-kube.
*/}}
{{- define "cairn.database" -}}
{{- if .Values.valkey.enabled -}}
{name: valkey, group: valkey, port: 6379, httpPort: 8009, user: {{ quote .Values.valkey.user }}}
{{- else if .Values.postgres.enabled -}}
{name: postgres, group: pg, port: 5432, httpPort: 8008, user: {{ quote .Values.postgres.database }}}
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
{{- if .Values.valkey.enabled -}}
  {{- $repository = "cairn-valkey" -}}
{{- else if .Values.postgres.enabled -}}
  {{- $repository = "cairn-postgres" -}}
  {{- $tag = print $tag "-" .Values.postgres.version -}}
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

{{/* The declaration: the value cluster, with what follows from the other values. */}}
{{- define "cairn.declaration" -}}
{{- $file := deepCopy .Values.cluster -}}
{{- $db := include "cairn.database" . | fromYaml -}}
{{- range without (list "pg" "valkey") $db.group -}}
  {{- $_ := unset $file.groups . -}}
{{- end -}}
{{- if $db -}}
  {{- $group := get $file.groups $db.group -}}
  {{- $_ := set $group "settings" ($group.settings | default dict) -}}
  {{- $_ = set $group "policy" ($group.policy | default dict) -}}
  {{- $name := $db.user -}}
  {{- $password := printf "${secret:%s}" $name -}}
  {{- $users := dict $name (dict "password" $password) -}}
  {{- $services := list "-rw" "-ro" -}}
  {{- if eq $db.name "valkey" -}}
    {{- if or .Values.backup.url .Values.backup.restore .Values.storage.wal -}}
      {{- fail "backup and storage.wal are only for PostgreSQL" -}}
    {{- end -}}
    {{- $users = mergeOverwrite $users ($group.settings.users | default dict) -}}
    {{- $_ = set $group.settings "users" $users -}}
    {{- $services = append $services "-sentinel" -}}
  {{- else -}}
    {{- $objects := dict "roles" $users "databases" (dict $name (dict "owner" $name)) -}}
    {{- $_ = set $group "objects" (mergeOverwrite $objects ($group.objects | default dict)) -}}
    {{- $users = $group.objects.roles -}}
    {{- range $key, $schedule := dict "full_backups" "0 2 * * SUN" "incremental_backups" "0 2 * * *" -}}
      {{- if not (hasKey $group.policy $key) -}}
        {{- $_ = set $group.policy $key (ternary nil $schedule (empty $.Values.backup.url)) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- if ne (dig $name "password" "" $users | toString) $password -}}
    {{- fail (printf "the password of %s is the key %s of existingSecret: do not declare another" $name $name) -}}
  {{- end -}}
  {{- range $services -}}
    {{- $hosts := include "cairn.hosts" (list $ .) | splitList "," -}}
    {{- $_ = set $group.settings "names" (concat ($group.settings.names | default list) $hosts) -}}
  {{- end -}}
{{- end -}}
{{ toYaml $file }}
{{- end }}

{{/* The values of cairn-kube. See the type values in cmd/cairn-kube. */}}
{{- define "cairn.values" -}}
replicas: {{ .Values.replicas }}
volumes:
  {{- include "cairn.volumes" . | nindent 2 }}
{{- $db := include "cairn.database" . | fromYaml }}
{{- if $db }}
{{- $group := get (include "cairn.declaration" . | fromYaml).groups $db.group }}
database: {{ $db.user | quote }}
backup: {{ .Values.backup.url | quote }}
restore: {{ .Values.backup.restore }}
existingSecret: {{ .Values.existingSecret | quote }}
passwords:
  {{- range $group.settings.users | default (dig "objects" "roles" dict $group) }}
  {{- if and . .password }}
  - {{ .password | trimPrefix "${secret:" | trimSuffix "}" | quote }}
  {{- end }}
  {{- end }}
  {{- with $group.settings.agent_password }}
  - {{ trimPrefix "${secret:" . | trimSuffix "}" | quote }}
  {{- end }}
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
