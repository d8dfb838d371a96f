{{- $pool := .Values.router.pool }}
{{- $gateway := default "" $pool.gateway }}
{{- if and $gateway (not $pool.selector) }}
{{- fail "router.pool.gateway: requires router.pool.selector, the labels of the engine pods" }}
{{- end }}
{{- if and .Values.router.replicas .Values.router.engines $pool.selector }}
{{- $name := include "p2pkv.fullname" . }}
{{- $picker := include "p2pkv.picker" . }}
{{- $ports := include "p2pkv.enginePorts" (list . "engines") | splitList " " }}
{{- if gt (len $ports) 8 }}
{{- fail (printf "router.engines: has %d ports, but an InferencePool takes at most 8. Name fewer, or remove router.pool and use the router as a proxy" (len $ports)) }}
{{- end }}
{{- $failureMode := default "FailOpen" $pool.failureMode }}
{{- if and (has $gateway (list "agentgateway" "envoy-ai-gateway")) (dig "router" "ext_proc_fallbacks" 0 .Values.config | int) }}
{{- fail (printf "config.router.ext_proc_fallbacks: must be 0, because %s fails requests that name several endpoints" $gateway) }}
{{- end }}
# A gateway asks the router for an endpoint of this pool when an HTTPRoute names it as a backend.
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $pool.selector | nindent 6 }}
  targetPorts:
    {{- range $ports }}
    - {number: {{ . }}}
    {{- end }}
  endpointPickerRef:
    name: {{ $picker }}
    port: {number: 9002}
    failureMode: {{ $failureMode }}
{{- if eq $gateway "istio" }}
---
# The picker serves TLS with a self-signed certificate, and Istio connects in plaintext by default.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: {{ $picker }}
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
spec:
  host: {{ $picker }} # Istio appends this namespace and the cluster's domain
  trafficPolicy:
    portLevelSettings: # the Service's HTTP port stays plaintext
      - port: {number: 9002}
        tls: {mode: SIMPLE, insecureSkipVerify: true}
{{- else if eq $gateway "gke" }}
---
# By default the load balancer probes GET /, which engines answer with 404.
apiVersion: networking.gke.io/v1
kind: HealthCheckPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
spec:
  targetRef: {group: inference.networking.k8s.io, kind: InferencePool, name: {{ $name }}}
  default:
    config:
      type: HTTP
      {{- if eq (len $ports) 1 }}
      httpHealthCheck: {requestPath: /health, portSpecification: USE_FIXED_PORT, port: {{ first $ports }}}
      {{- else }}
      httpHealthCheck: {requestPath: /health, portSpecification: USE_SERVING_PORT} # each rank has its own health
      {{- end }}
---
# By default the load balancer cuts a response off after 30 s.
apiVersion: networking.gke.io/v1
kind: GCPBackendPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
spec:
  targetRef: {group: inference.networking.k8s.io, kind: InferencePool, name: {{ $name }}}
  default:
    timeoutSec: {{ dig "router" "silence_s" 3600 .Values.config | float64 | ceil | int64 }}
{{- end }}
{{- end }}
