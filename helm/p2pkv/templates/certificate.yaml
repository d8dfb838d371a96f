{{- if and .Values.tls.issuer.name (not .Values.tls.secret) }}
# All agents share one certificate. Cell membership is established by the cell key.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "p2pkv.tls" . }}
  labels:
    {{- include "p2pkv.labels" . | nindent 4 }}
spec:
  secretName: {{ include "p2pkv.tls" . }}
  dnsNames: [{{ include "p2pkv.peers" . }}.{{ .Release.Namespace }}.svc]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef:
    {{- toYaml .Values.tls.issuer | nindent 4 }}
{{- end }}
