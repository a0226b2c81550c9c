# The names under which the pods find each other, also before they are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "cairn.metadata" (list . "-nodes") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "cairn.selector" . | nindent 4 }}
  ports:
    - {name: cairn, port: 7400, targetPort: cairn}
---
{{- if .Values.postgres.enabled }}
# The primary. Its sidecar sets the selector.
apiVersion: v1
kind: Service
metadata:
  {{- include "cairn.metadata" (list . "-rw") | nindent 2 }}
spec:
  # A new primary need not wait for its next probe.
  publishNotReadyAddresses: true
  ports:
    - {name: postgres, port: 5432, targetPort: postgres}
---
# The standbys that stream from the primary.
apiVersion: v1
kind: Service
metadata:
  {{- include "cairn.metadata" (list . "-ro") | nindent 2 }}
spec:
  selector:
    {{- include "cairn.selector" . | nindent 4 }}
    cairndb.github.io/role: standby
  ports:
    - {name: postgres, port: 5432, targetPort: postgres}
{{- else }}
# The address for the clients of etcd's API.
apiVersion: v1
kind: Service
metadata:
  {{- include "cairn.metadata" (list . "") | nindent 2 }}
spec:
  selector:
    {{- include "cairn.selector" . | nindent 4 }}
  ports:
    - {name: cairn, port: 7400, targetPort: cairn}
{{- end }}
