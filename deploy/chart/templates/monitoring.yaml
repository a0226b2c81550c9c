{{- $name := include "cairn.name" . -}}
{{- if .Values.monitoring.podMonitor -}}
# The certificate with which Prometheus scrapes the nodes. The manager fills it in.
apiVersion: v1
kind: Secret
metadata:
  {{- include "cairn.metadata" (list . "-metrics") | nindent 2 }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "cairn.metadata" (list . "" .Values.monitoring) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "cairn.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: cairn
      scheme: https
      interval: 15s
      tlsConfig:
        serverName: {{ $name }}.{{ .Release.Namespace }}.svc
        ca: {secret: {name: {{ $name }}-metrics, key: ca.crt}}
        cert: {secret: {name: {{ $name }}-metrics, key: client.crt}}
        keySecret: {name: {{ $name }}-metrics, key: client.key}
      # The alerts expect one job for each cluster, with "cairn" in its name.
      relabelings:
        - {targetLabel: job, replacement: cairn/{{ .Release.Namespace }}/{{ $name }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
    {{- with include "cairn.database" . | fromYaml }}
    - port: agent
      interval: 15s
      relabelings:
        - {targetLabel: job, replacement: {{ .name }}/{{ $.Release.Namespace }}/{{ $name }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
    {{- end }}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "cairn.metadata" (list . "" .Values.monitoring) | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | trim | nindent 2 }}
{{- end }}
