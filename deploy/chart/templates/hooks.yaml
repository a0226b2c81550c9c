{{- $name := .Release.Name -}}

{{/* The annotations of the account that exists only while the first Job runs. */}}
{{- define "cairn.temporary" -}}
annotations:
  helm.sh/hook: pre-install,pre-upgrade,pre-rollback
  helm.sh/hook-weight: "-1"
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
{{- end }}

{{/* A Job that runs a command of cairn-kube. It takes a dict with the keys root, command, when and account. */}}
{{- define "cairn.job" -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "cairn.metadata" (list .root (print "-" .command)) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ .when }}-install,{{ .when }}-upgrade,{{ .when }}-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    # Helm prints Cairn's reason.
    helm.sh/hook-output-log-policy: hook-failed
    {{- if eq .when "post" }}
    # Argo CD would start this Job only when all pods are ready, but the Job may be what makes them ready.
    argocd.argoproj.io/hook: Sync
    {{- end }}
spec:
  # The command retries what can be retried, so only an eviction starts another pod.
  backoffLimit: 0
  podFailurePolicy:
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
  activeDeadlineSeconds: 86400
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "cairn.labels" .root | nindent 8 }}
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
  {{- include "cairn.metadata" (list . "-prepare") | nindent 2 }}
  {{- include "cairn.temporary" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "cairn.metadata" (list . "-prepare") | nindent 2 }}
  {{- include "cairn.temporary" . | nindent 2 }}
rules:
  # Kubernetes cannot limit this verb to names.
  - {apiGroups: [""], resources: [configmaps, secrets], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-join, {{ $name }}-secrets], verbs: [get, patch]}
  {{- with .Values.existingSecret }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote . }}], verbs: [get]}
  {{- end }}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote $name }}], verbs: [get, delete]}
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
  {{- include "cairn.metadata" (list . "-prepare") | nindent 2 }}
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
