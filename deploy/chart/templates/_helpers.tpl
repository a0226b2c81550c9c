{{/* The profile of the database's agent, as YAML. It is empty without a database. See the package shard/profile. */}}
{{- define "cairn.database" -}}
{{- $name := .Values.database.name -}}
{{- $profile := .Values.database.profile | default (.Files.Get (printf "files/profiles/%s.yaml" $name)) -}}
{{- if ne ((fromYaml $profile).name | default "none") $name -}}
  {{- fail (printf "database.profile must be the output of cairn-%s profile, or database.name must change" $name) -}}
{{- end -}}
{{ $profile }}
{{- end }}

{{/* The name of the StatefulSet, with which the names of all other objects begin. */}}
{{- define "cairn.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/*
Empty if the tool runs the Jobs as hooks, before and after it applies the other objects. Otherwise, as with helm template
and kubectl apply, a suffix that gives each set of values new Jobs. Only the tools that run hooks, such as Helm and
Argo CD, tell the chart the kinds that the cluster has.
*/}}
{{- define "cairn.jobSuffix" -}}
{{- if not (.Capabilities.APIVersions.Has "apps/v1/StatefulSet") -}}
-{{ list .Values .Chart.Version | toJson | sha256sum | trunc 8 }}
{{- end -}}
{{- end }}

{{/* Refuses the values that contradict each other, or the profile. */}}
{{- define "cairn.check" -}}
{{- $db := include "cairn.database" . | fromYaml -}}
{{- $backup := .Values.backup.url -}}
{{- $restore := .Values.restore -}}
{{- $name := include "cairn.name" . -}}
{{- if .Release.IsUpgrade -}}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
    {{- $isOurs := eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $.Release.Name -}}
    {{- $former := dig "selector" "matchLabels" "cairndb.github.io/release" "" .spec -}}
    {{- $isSameChart := eq (dig "labels" "cairndb.github.io/chart" $.Chart.Name .metadata) $.Chart.Name -}}
    {{- if and $isOurs $isSameChart $former (ne $former $name) -}}
      {{- fail (printf "fullnameOverride: the name %s cannot change, because the volumes have it too" $former) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range concat (keys .Values.commonLabels) (keys .Values.podLabels) -}}
  {{- if regexMatch "^(cairndb.github.io/.*|app.kubernetes.io/(name|instance|component))$" . -}}
    {{- fail (printf "commonLabels and podLabels: the chart sets %s itself" .) -}}
  {{- end -}}
{{- end -}}
{{- range keys .Values.service.overrides -}}
  {{- if not (has . (include "cairn.services" $ | splitList ",")) -}}
    {{- fail (printf "service.overrides: the release has no Service %s-%s" $name .) -}}
  {{- end -}}
{{- end -}}
{{- if gt (len $name) 40 -}}
  {{- fail "the name of the release may have at most 40 characters: shorten it, or set fullnameOverride" -}}
{{- else if and (or $backup $restore.url) (not $db.backups) -}}
  {{- fail (printf "backup and restore: the database %s has no backups" .Values.database.name) -}}
{{- else if and .Values.shards (not $db.sharding) -}}
  {{- fail (printf "shards: the database %s does not support shards" .Values.database.name) -}}
{{- else if gt (int .Values.shards) (int (dig "sharding" "max" 0 $db)) -}}
  {{- fail (printf "shards: the database %s supports at most %d" $db.name (int $db.sharding.max)) -}}
{{- else if and $restore.snapshotKey (not $db) -}}
  {{- fail "restore.snapshotKey: a release without a database has no volume for snapshots" -}}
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
cairndb.github.io/release: {{ include "cairn.name" . | quote }}
app.kubernetes.io/component: node
{{- end }}

{{/* The labels of all objects. They have no version, so that a new chart alone replaces no pod. */}}
{{- define "cairn.labels" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default "cairn" | quote }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/*
The labels and the annotations of an object. It takes a list of the root, and a dict that may have more of each under
the keys labels and annotations.
*/}}
{{- define "cairn.marks" -}}
{{- $root := first . -}}
{{- $more := last . -}}
labels:
  {{- merge (dict) ($more.labels | default dict) (include "cairn.labels" $root | fromYaml) | toYaml | nindent 2 }}
{{- with merge (dict) ($more.annotations | default dict) $root.Values.commonAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The metadata of an object. It takes a list of the root, the suffix of the name, and optionally such a dict. */}}
{{- define "cairn.metadata" -}}
{{- $root := first . -}}
name: {{ print (include "cairn.name" $root) (index . 1) | quote }}
namespace: {{ quote $root.Release.Namespace }}
{{ include "cairn.marks" (list $root (index (append . dict) 2)) }}
{{- end }}

{{/* The suffixes of the database's Services for clients, separated by commas. Each shard has its own primary. */}}
{{- define "cairn.services" -}}
{{- with include "cairn.database" . | fromYaml -}}
{{ concat (empty $.Values.shards | ternary (list "rw" "ro") (list)) (keys (.ports | default dict) | sortAlpha) | join "," }}
{{- end -}}
{{- end }}

{{/* The DNS name below which each pod has its own. */}}
{{- define "cairn.domain" -}}
{{ include "cairn.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS names of a Service, separated by commas. It takes a list of the root and the suffix of the name. */}}
{{- define "cairn.hosts" -}}
{{- $root := first . -}}
{{- $name := print (include "cairn.name" $root) (last .) -}}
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
{{- $version := .Values.image.tag | default $tag -}}
{{- with .Values.image.digest }}{{ $version = print $version "@" . }}{{ end -}}
image: {{ .Values.image.registry }}/{{ .Values.image.repository | default $repository }}:{{ $version }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* What all containers of cairn-kube have in common. It ends within the list env. */}}
{{- define "cairn.kube" -}}
{{ include "cairn.image" . }}
securityContext: {{ toJson .Values.containerSecurityContext }}
resources: {{ toJson .Values.sidecar.resources }}
env:
  - {name: RELEASE, value: {{ include "cairn.name" . | quote }}}
  - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
  {{- with include "cairn.database" . | fromYaml }}
  - {name: DATABASE, value: {{ .name }}}
  {{- end }}
  {{- with .Values.shards }}
  - {name: SHARDS, value: {{ int . | quote }}}
  {{- end }}
{{- end }}

{{/* What the specs of all pods have in common. */}}
{{- define "cairn.pod" -}}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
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
{{- $name := include "cairn.name" . -}}
replicas: {{ .Values.replicas }}
{{- with include "cairn.jobSuffix" . }}
job: {{ $name }}-prepare{{ . }}
{{- end }}
{{- with .Values.commonLabels }}
labels: {{ toJson . }}
{{- end }}
{{- with .Values.commonAnnotations }}
annotations: {{ toJson . }}
{{- end }}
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
  {{- range include "cairn.services" . | splitList "," }}
  {{- include "cairn.hosts" (list $ (print "-" .)) | splitList "," | toYaml | nindent 2 }}
  {{- end }}
{{- if .Values.shards }}
seeds:
  {{- range until (min .Values.replicas 3 | int) }}
  - {{ $name }}-{{ . }}.{{ include "cairn.domain" $ }}
  {{- end }}
{{- end }}
backup: {{ .Values.backup.url | quote }}
restore: {{ toJson .Values.restore }}
existingSecret: {{ .Values.existingSecret | quote }}
{{- end }}
clients:
  {{- if not $db }}
  - {secret: {{ $name }}-app, user: app, role: readwrite}
  {{- end }}
  {{- if .Values.monitoring.podMonitor }}
  - {secret: {{ $name }}-metrics, user: prometheus, role: viewer}
  {{- end }}
bake: {{ .Values.rollout.bake }}
deadline: {{ .Values.rollout.deadline }}
{{- if .Values.rollout.ignoreWindow }}
ignoreWindow: true
{{- end }}
{{- end }}
