{{- define "p2pkv.fullname" -}}
{{- $name := default .Chart.Name .Values.nameOverride -}}
{{- $full := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) -}}
{{- default $full .Values.fullnameOverride | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "p2pkv.selector" -}}
app.kubernetes.io/name: {{ default .Chart.Name .Values.nameOverride }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: agent
{{- end }}

{{- define "p2pkv.labels" -}}
{{ include "p2pkv.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "p2pkv.routerSelector" -}}
{{ include "p2pkv.selector" . | replace "component: agent" "component: router" }}
{{- end }}

{{- define "p2pkv.routerLabels" -}}
{{ include "p2pkv.labels" . | replace "component: agent" "component: router" }}
{{- end }}

{{- define "p2pkv.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}
{{- end -}}
{{- end }}

{{- /* Name of the headless Service that lists all agents. Unqualified, so that a pod's first DNS search domain resolves it. */}}
{{- define "p2pkv.peers" -}}
{{ include "p2pkv.fullname" . }}-peers
{{- end }}

{{- define "p2pkv.keys" -}}
{{ default (printf "%s-keys" (include "p2pkv.fullname" .)) .Values.keys.secret }}
{{- end }}

{{- define "p2pkv.tokens" -}}
{{ default (printf "%s-tokens" (include "p2pkv.fullname" .)) .Values.tokens.secret }}
{{- end }}

{{- /* Name of the TLS Secret, or empty without TLS. */}}
{{- define "p2pkv.tls" -}}
{{- if .Values.tls.secret -}}
{{ .Values.tls.secret }}
{{- else if .Values.tls.issuer.name -}}
{{ include "p2pkv.fullname" . }}-tls
{{- end -}}
{{- end }}

{{- /* The agent's UID. Root if it must lock memory, because only root keeps added capabilities. */}}
{{- define "p2pkv.user" -}}
{{ .Values.memlock | ternary 0 (int64 .Values.user) }}
{{- end }}

{{- /* Convert a size to bytes as the agent does: K and KiB are 1024, KB is 1000. */}}
{{- define "p2pkv.bytes" -}}
{{- if kindIs "string" . -}}
{{- $number := regexFind "^[0-9.]+" . -}}
{{- $unit := . | trimPrefix $number | trim -}}
{{- $base := regexMatch "^[KMGT]B$" $unit | ternary 1000 1024 -}}
{{- $bytes := float64 $number -}}
{{- range until (index (dict "K" 1 "M" 2 "G" 3 "T" 4) (substr 0 1 $unit) | int) -}}
{{- $bytes = mulf $bytes $base -}}
{{- end -}}
{{ $bytes | ceil | int64 }}
{{- else -}}
{{ int64 . }}
{{- end -}}
{{- end }}

{{- /* Add the agent's memory and RDMA devices to the given resources. The arena is charged to the agent's container. With
4 KiB pages, page tables take 1/512 of its size in each process that maps it: the agent and the NIXL process. The
index grows only with the cell, so its budget is added to the limit but not to the request. */}}
{{- define "p2pkv.resources" -}}
{{- $store := .root.Values.config.store -}}
{{- $arena := include "p2pkv.bytes" $store.capacity | int64 -}}
{{- $other := include "p2pkv.bytes" .root.Values.memoryOverhead | int64 -}}
{{- if .limit -}}
{{- $other = add $other (include "p2pkv.bytes" (default "4GiB" .root.Values.config.peer.index_budget) | int64) -}}
{{- end -}}
{{- $resources := deepCopy (default dict .own) -}}
{{- if eq (default "auto" $store.huge_pages) "huge" -}}
{{- $_ := set $resources "hugepages-2Mi" (mul 2097152 (div (add $arena 2097151) 2097152) | toString) -}}
{{- $_ := set $resources "memory" ($other | toString) -}}
{{- else -}}
{{- $_ := set $resources "memory" (add $arena (div $arena 256) $other | toString) -}}
{{- end -}}
{{- with .root.Values.rdma.resource -}}
{{- $_ := set $resources . ($.root.Values.rdma.count | toString) -}}
{{- end -}}
{{- toYaml $resources -}}
{{- end }}

{{- /* The agent's settings file. */}}
{{- define "p2pkv.config" -}}
{{- $config := deepCopy .Values.config -}}
{{- $engine := dict "socket" (printf "%s/agent.sock" .Values.engines.directory) "socket_group" (toString (int64 .Values.engines.group)) -}}
{{- if eq (dig "engine" "socket_mode" "0660" $config) "0600" -}}
{{- $_ := unset $engine "socket_group" -}}
{{- end -}}
{{- $peer := dict "dns" (printf "%s:%d" (include "p2pkv.peers" .) (int64 $config.peer.port)) "keys" "/etc/p2pkv/keys/keys" -}}
{{- $http := dict "tokens" "/etc/p2pkv/tokens/tokens" -}}
{{- $tls := dict "tls_certificate" "/etc/p2pkv/tls/tls.crt" "tls_key" "/etc/p2pkv/tls/tls.key" "tls_authority" "/etc/p2pkv/tls/ca.crt" -}}
{{- if include "p2pkv.tls" . -}}
{{- $peer = merge $peer $tls -}}
{{- end -}}
{{- if .Values.tls.http -}}
{{- if not (include "p2pkv.tls" .) }}{{ fail "tls.http: requires tls.secret or tls.issuer" }}{{ end -}}
{{- $http = merge $http $tls -}}
{{- end -}}
{{- toYaml (mergeOverwrite $config (dict "state_dir" .Values.stateDirectory "engine" $engine "peer" $peer "http" $http)) -}}
{{- end }}

{{- /* A kubelet HTTP probe. It uses the pod's address, or loopback if a hostNetwork agent listens only there. */}}
{{- define "p2pkv.probe" -}}
httpGet:
  path: {{ .path }}
  port: http
  {{- if .root.Values.tls.http }}
  scheme: HTTPS
  {{- end }}
  {{- if has .root.Values.config.http.host (list "127.0.0.1" "localhost" "::1") }}
  {{- if not .root.Values.hostNetwork }}
  {{- fail "config.http.host: the kubelet cannot probe an agent on a loopback address unless hostNetwork is true" }}
  {{- end }}
  host: {{ .root.Values.config.http.host | quote }}
  {{- end }}
{{- end }}

{{- /* The router's ext_proc port; empty if it does not serve Envoy. */}}
{{- define "p2pkv.extProcPort" -}}
{{ .Values.router.pool.selector | empty | ternary (dig "router" "ext_proc" "" .Values.config | regexFind "[0-9]+$") "9002" }}
{{- end }}

{{- /* The Service with the ext_proc port. That port has no authentication, so it is never on an externally exposed Service. */}}
{{- define "p2pkv.picker" -}}
{{ include "p2pkv.fullname" . }}-{{ eq (dig "service" "type" "ClusterIP" .Values.router) "ClusterIP" | ternary "router" "picker" }}
{{- end }}
