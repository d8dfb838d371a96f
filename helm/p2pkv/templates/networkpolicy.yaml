{{- if .Values.networkPolicy.enabled }}
{{- $config := .Values.config }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "p2pkv.fullname" . }}
  labels:
    {{- include "p2pkv.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "p2pkv.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: # all ports, because NIXL chooses its own
        - podSelector:
            matchLabels:
              {{- include "p2pkv.selector" . | nindent 14 }}
        {{- if .Values.router.replicas }}
        - podSelector:
            matchLabels:
              {{- include "p2pkv.routerSelector" . | nindent 14 }}
        {{- end }}
    {{- with .Values.networkPolicy.httpFrom }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports: [{port: {{ $config.http.port }}}]
    {{- end }}
    {{- with .Values.networkPolicy.eventsFrom }}
    {{- $ports := list }}
    {{- range list (dig "events" "publish" "" $config) (dig "events" "replay" "" $config) }}
    {{- if hasPrefix "tcp://" . }}
    {{- $ports = append $ports (dict "port" (regexFind "[0-9]+$" . | int)) }}
    {{- end }}
    {{- end }}
    {{- if not $ports }}
    {{- fail "networkPolicy.eventsFrom: requires config.events.publish" }}
    {{- end }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports: {{ toJson $ports }}
    {{- end }}
  egress:
    - to:
        - podSelector:
            matchLabels:
              {{- include "p2pkv.selector" . | nindent 14 }}
        {{- if .Values.router.replicas }}
        - podSelector:
            matchLabels:
              {{- include "p2pkv.routerSelector" . | nindent 14 }}
        {{- end }}
    - ports: # DNS at any address; OpenShift's DNS pods listen on 5353
        - {port: 53, protocol: UDP}
        - {port: 53}
        - {port: 5353, protocol: UDP}
        - {port: 5353}
    {{- with .Values.networkPolicy.egress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
