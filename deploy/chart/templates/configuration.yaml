# What the manager applies.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "cairn.metadata" (list . "") | nindent 2 }}
data:
  values.yaml: |
    {{- include "cairn.values" . | nindent 4 }}
  {{- with .Values.backup.ca }}
  backup-ca.crt: {{ quote . }}
  {{- end }}
---
# What an application needs to connect. The manager fills it in.
apiVersion: v1
kind: Secret
metadata:
  {{- include "cairn.metadata" (list . "-app") | nindent 2 }}
