# Peer discovery. Unready agents are included, because an agent must find its peers before it becomes ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "p2pkv.peers" . }}
  labels:
    {{- include "p2pkv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "p2pkv.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: {{ .Values.config.peer.port }}, targetPort: peer}
    - {name: http, port: {{ .Values.config.http.port }}, targetPort: http}
