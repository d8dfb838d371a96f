{{- if .Values.router.replicas }}
{{- $name := printf "%s-router" (include "p2pkv.fullname" .) }}
{{- $service := default dict .Values.router.service }}
{{- $type := default "ClusterIP" $service.type }}
{{- $picker := include "p2pkv.picker" . }}
{{- $extProc := list }}
{{- with include "p2pkv.extProcPort" . }}
{{- $extProc = list (dict "name" "grpc-ext-proc" "port" (int .) "targetPort" "ext-proc" "appProtocol" "kubernetes.io/h2c") }}
{{- end }}
# The OpenAI API: http://{{ $name }}.{{ .Release.Namespace }}.svc/v1
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
  {{- with $service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $type }}
  {{- range $field := list "externalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- with get $service $field }}
  {{ $field }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "p2pkv.routerSelector" . | nindent 4 }}
  ports:
    - name: http
      port: {{ default 80 $service.port }}
      targetPort: http
      {{- with $service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
    {{- if and $extProc (eq $picker $name) }}
    {{- toYaml $extProc | nindent 4 }}
    {{- end }}
{{- if and $extProc (ne $picker $name) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $picker }}
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
spec:
  selector:
    {{- include "p2pkv.routerSelector" . | nindent 4 }}
  ports:
    {{- toYaml $extProc | nindent 4 }}
{{- end }}
{{- if .Values.metrics.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
    {{- with .Values.metrics.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "p2pkv.routerSelector" . | nindent 6 }}
  endpoints:
    - port: http
      interval: {{ .Values.metrics.serviceMonitor.interval }}
      honorLabels: true # the Prometheus operator adds its own "endpoint" label
{{- end }}
{{- end }}
