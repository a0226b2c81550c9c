{{- $db := include "cairn.database" . | fromYaml -}}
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
{{- if $db }}
# The primary. Its sidecar sets the selector.
apiVersion: v1
kind: Service
metadata:
  {{- include "cairn.metadata" (list . "-rw") | nindent 2 }}
spec:
  # A new primary need not wait for its next probe.
  publishNotReadyAddresses: true
  ports:
    - {name: {{ $db.name }}, port: {{ $db.port }}, targetPort: {{ $db.port }}}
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
    - {name: {{ $db.name }}, port: {{ $db.port }}, targetPort: {{ $db.port }}}
{{- range $name, $port := $db.ports }}
---
# A port on which all agents serve clients.
apiVersion: v1
kind: Service
metadata:
  {{- include "cairn.metadata" (list $ (print "-" $name)) | nindent 2 }}
spec:
  selector:
    {{- include "cairn.selector" $ | nindent 4 }}
  ports:
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
{{- end }}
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
