# The agent does not use the Kubernetes API, so it gets no token and no role.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "p2pkv.fullname" . }}
  labels:
    {{- include "p2pkv.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
