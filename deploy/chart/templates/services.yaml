{{- $db := include "cairn.database" . | fromYaml -}}

{{/*
The start of a Service for clients, up to its ports. It takes a dict with the keys root, suffix, name, port and target.
*/}}
{{- define "cairn.service" -}}
{{- $values := .root.Values.service -}}
{{- $override := get $values.overrides .suffix | default dict -}}
{{- $service := mergeOverwrite (deepCopy $values) $override -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "cairn.metadata" (list .root (print "-" .suffix | trimSuffix "-") $service) | nindent 2 }}
spec:
  type: {{ $service.type }}
  {{- range list "loadBalancerClass" "loadBalancerSourceRanges" "externalTrafficPolicy" }}
  {{- /* Kubernetes refuses these keys for other types, so a Service of such a type does not inherit them. */}}
  {{- $applies := eq $service.type "LoadBalancer" }}
  {{- if eq . "externalTrafficPolicy" }}{{ $applies = ne $service.type "ClusterIP" }}{{ end }}
  {{- if and (get $service .) (or $applies (hasKey $override .) (not $values.overrides)) }}
  {{ . }}: {{ get $service . | toJson }}
  {{- end }}
  {{- end }}
  ports:
    - name: {{ .name }}
      port: {{ .port }}
      targetPort: {{ .target }}
      {{- with $service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
{{- end -}}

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
{{- if $db }}
{{- if not .Values.shards }}
{{- $server := dict "root" . "name" $db.name "port" $db.port "target" $db.port }}
---
# The primary. Its sidecar sets the selector.
{{ include "cairn.service" (set $server "suffix" "rw") }}
  # A new primary need not wait for its next probe.
  publishNotReadyAddresses: true
---
# The standbys that stream from the primary.
{{ include "cairn.service" (set $server "suffix" "ro") }}
  selector:
    {{- include "cairn.selector" . | nindent 4 }}
    cairndb.github.io/role: standby
{{- end }}
{{- range $name, $port := $db.ports }}
---
# A port on which all agents serve clients.
{{ include "cairn.service" (dict "root" $ "suffix" $name "name" $name "port" $port "target" $name) }}
  selector:
    {{- include "cairn.selector" $ | nindent 4 }}
{{- end }}
{{- else }}
---
# The address for the clients of etcd's API.
{{ include "cairn.service" (dict "root" . "suffix" "" "name" "cairn" "port" 7400 "target" "cairn") }}
  selector:
    {{- include "cairn.selector" . | nindent 4 }}
{{- end }}
