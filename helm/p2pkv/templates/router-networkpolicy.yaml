{{- if and .Values.router.replicas .Values.networkPolicy.enabled .Values.networkPolicy.routerFrom }}
{{- $peerPort := .Values.config.peer.port }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "p2pkv.fullname" . }}-router
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "p2pkv.routerSelector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        {{- toYaml .Values.networkPolicy.routerFrom | nindent 8 }}
      ports:
        - {port: 7843}
        {{- with include "p2pkv.extProcPort" . }}
        - {port: {{ . }}}
        {{- end }}
    {{- with .Values.networkPolicy.httpFrom }}
    - from: # metrics
        {{- toYaml . | nindent 8 }}
      ports: [{port: 7843}]
    {{- end }}
    {{- if eq (default "" .Values.router.pool.gateway) "gke" }}
    - from: # Google Cloud's health checks
        - ipBlock: {cidr: 35.191.0.0/16}
        - ipBlock: {cidr: 130.211.0.0/22}
      ports: [{port: 9003}]
    {{- end }}
    # The peer protocol is authenticated by the cell's key. No pod selector matches agents on the host network.
    - ports: [{port: {{ $peerPort }}}, {port: {{ $peerPort }}, protocol: UDP}]
  egress:
    - ports:
        - {port: {{ $peerPort }}}
        - {port: {{ $peerPort }}, protocol: UDP}
        {{- range $value := list "engines" "prefillers" }}
        {{- if get $.Values.router $value }}
        {{- range include "p2pkv.enginePorts" (list $ $value) | splitList " " }}
        - {port: {{ . }}}
        {{- end }}
        {{- end }}
        {{- end }}
    - ports: # DNS, as for the agents
        - {port: 53, protocol: UDP}
        - {port: 53}
        - {port: 5353, protocol: UDP}
        - {port: 5353}
    {{- with .Values.networkPolicy.egress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
