apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "p2pkv.fullname" . }}
  labels:
    {{- include "p2pkv.labels" . | nindent 4 }}
data:
  p2pkv.yaml: |
    {{- include "p2pkv.config" . | nindent 4 }}
  {{- with .Values.router.policy }}
  policy.yaml: |
    {{- toYaml . | nindent 4 }}
  {{- end }}
