{{- $name := include "cairn.name" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "cairn.metadata" (list . "" .Values.serviceAccount) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "cairn.metadata" (list . "") | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote $name }}], verbs: [get]}
  {{- /* Without hooks, this Role changes before the surplus pods have left. */}}
  {{- $pods := add .Values.replicas (include "cairn.jobSuffix" . | empty | ternary 0 16) }}
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [{{ range until (int $pods) }}{{ if . }}, {{ end }}{{ $name }}-{{ . }}{{ end }}]
    verbs: [get, patch, delete]
  # A sidecar creates these objects again if they are deleted.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ quote $name }}, {{ $name }}-state]
    verbs: [get, patch, create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      - {{ $name }}-join
      - {{ $name }}-app
      {{- if include "cairn.database" . }}
      - {{ $name }}-secrets
      {{- end }}
      {{- if .Values.monitoring.podMonitor }}
      - {{ $name }}-metrics
      {{- end }}
    verbs: [get, patch, create]
  - apiGroups: [""]
    resources: [services]
    resourceNames:
      - {{ $name }}-nodes
      {{- range include "cairn.services" . | splitList "," }}
      - {{ print $name "-" . | trimSuffix "-" | quote }}
      {{- end }}
    verbs: [get, patch, create]
  {{- if and (include "cairn.database" .) .Values.existingSecret }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote .Values.existingSecret }}], verbs: [get]}
  {{- end }}
  {{- with .Values.restore.snapshotKey }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote . }}], verbs: [get]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "cairn.metadata" (list . "") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ quote $name }}, namespace: {{ quote .Release.Namespace }}}
{{- if .Values.zones }}
{{- $global := print "cairn:" .Release.Namespace ":" $name }}
---
# A pod reads the zone of its machine.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
  {{- include "cairn.marks" (list . dict) | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}
  {{- include "cairn.marks" (list . dict) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $global }}}
subjects:
  - {kind: ServiceAccount, name: {{ quote $name }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
