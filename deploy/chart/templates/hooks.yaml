{{- $name := include "cairn.name" . -}}

{{/* The metadata of the account that, with hooks, exists only while the first Job runs. */}}
{{- define "cairn.temporary" -}}
{{- $hook := dict -}}
{{- if not (include "cairn.jobSuffix" .) -}}
  {{- $_ := set $hook "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" -}}
  {{- $_ := set $hook "helm.sh/hook-weight" "-1" -}}
  {{- $_ := set $hook "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded,hook-failed" -}}
{{- end -}}
{{ include "cairn.metadata" (list . "-prepare" (dict "annotations" $hook)) }}
{{- end }}

{{/* The annotations of a Job that is a hook, as YAML. It takes pre or post. */}}
{{- define "cairn.hook" -}}
helm.sh/hook: {{ . }}-install,{{ . }}-upgrade,{{ . }}-rollback
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
# Helm prints Cairn's reason.
helm.sh/hook-output-log-policy: hook-failed
{{- if eq . "post" }}
# Argo CD would start this Job only when all pods are ready, but the Job may be what makes them ready.
argocd.argoproj.io/hook: Sync
{{- end }}
{{- end }}

{{/* A Job that runs a command of cairn-kube. It takes a dict with the keys root, command, when and account. */}}
{{- define "cairn.job" -}}
{{- $suffix := include "cairn.jobSuffix" .root -}}
{{- $hook := empty $suffix | ternary (include "cairn.hook" .when | fromYaml) dict -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "cairn.metadata" (list .root (print "-" .command $suffix) (dict "annotations" $hook)) | nindent 2 }}
spec:
  # The command retries what can be retried, so only an eviction starts another pod.
  backoffLimit: 0
  podFailurePolicy:
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
  activeDeadlineSeconds: 86400
  {{- /* Without hooks, the same values get no new Job while the last one exists. */}}
  ttlSecondsAfterFinished: {{ empty $suffix | ternary 86400 600 }}
  template:
    metadata:
      {{- include "cairn.marks" (list .root dict) | nindent 6 }}
    spec:
      {{- include "cairn.pod" .root | nindent 6 }}
      serviceAccountName: {{ quote .account }}
      restartPolicy: Never
      containers:
        - name: {{ .command }}
          command: [cairn-kube, {{ .command }}]
          {{- include "cairn.kube" .root | nindent 10 }}
{{- end -}}

apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "cairn.temporary" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "cairn.temporary" . | nindent 2 }}
rules:
  # Kubernetes cannot limit this verb to names.
  - {apiGroups: [""], resources: [configmaps, secrets], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-join, {{ $name }}-secrets], verbs: [get, patch]}
  {{- with .Values.existingSecret }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote . }}], verbs: [get]}
  {{- end }}
  # The Job replaces the StatefulSet if a volume grows. It tries that first in a dry run, under the second name.
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ quote $name }}, {{ $name }}-trial]
    verbs: [get, patch, create, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, patch]
    resourceNames:
      {{- range $volume, $_ := include "cairn.volumes" . | fromYaml }}
      {{- range until (int $.Values.replicas) }}
      - {{ $volume }}-{{ $name }}-{{ . }}
      {{- end }}
      {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "cairn.temporary" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-prepare}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-prepare, namespace: {{ quote .Release.Namespace }}}
---
{{ include "cairn.job" (dict "root" . "command" "prepare" "when" "pre" "account" (print $name "-prepare")) }}
            - name: VALUES
              value: |
                {{- include "cairn.values" . | nindent 16 }}
---
{{ include "cairn.job" (dict "root" . "command" "wait" "when" "post" "account" $name) }}
