{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "p2pkv.fullname" $ }}
  labels:
    {{- include "p2pkv.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "p2pkv.selector" $ | nindent 6 }}
  endpoints:
    - port: http
      interval: {{ .interval }}
      {{- if $.Values.tls.http }}
      scheme: https
      tlsConfig:
        ca: {secret: {name: {{ include "p2pkv.tls" $ }}, key: ca.crt}}
        serverName: {{ include "p2pkv.peers" $ }}.{{ $.Release.Namespace }}.svc
      {{- end }}
      relabelings: # identify an agent by its node, because pod names change
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
{{- end }}
{{- end }}
{{- with .Values.metrics.rules }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "p2pkv.fullname" $ }}
  labels:
    {{- include "p2pkv.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $alerts := $.Files.Get "files/alerts.yaml" | fromYaml }}
  {{- $recordings := $.Files.Get "files/recording-rules.yaml" | fromYaml }}
  groups:
    {{- concat $alerts.groups $recordings.groups | toYaml | nindent 4 }}
{{- end }}
{{- end }}
{{- with .Values.metrics.dashboards }}
{{- if .enabled }}
{{- range $path, $_ := $.Files.Glob "files/dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "p2pkv.fullname" $ }}-dashboard-{{ base $path | trimSuffix ".json" | lower | replace "_" "-" }}
  labels:
    {{- include "p2pkv.labels" $ | nindent 4 }}
    {{- with $.Values.metrics.dashboards.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  {{ base $path }}: |-
    {{- $.Files.Get $path | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
