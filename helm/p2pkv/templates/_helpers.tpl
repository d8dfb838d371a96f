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

{{- define "p2pkv.keeperSelector" -}}
{{ include "p2pkv.selector" . | replace "component: agent" "component: keeper" }}
{{- end }}

{{- define "p2pkv.keeperLabels" -}}
{{ include "p2pkv.labels" . | replace "component: agent" "component: keeper" }}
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
{{- $unit := . | trimPrefix $number | trim | upper -}}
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

{{- /* The directories of the disk tier, as a JSON list. */}}
{{- define "p2pkv.disks" -}}
{{ dig "disk" "path" "" .Values.config | join "," | nospace | replace "file://" "" | splitList "," | compact | uniq | toJson }}
{{- end }}

{{- /* The pod fields that agents share with the keepers and test pods on their nodes. */}}
{{- define "p2pkv.nodePod" -}}
{{- $user := include "p2pkv.user" . | int64 -}}
serviceAccountName: {{ include "p2pkv.fullname" . }}
automountServiceAccountToken: false
# The environment variables of a Service named p2pkv would look like agent settings.
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  runAsUser: {{ $user }}
  runAsGroup: {{ .Values.user }}
  runAsNonRoot: {{ ne $user 0 }}
  fsGroup: {{ .Values.user }} # grants read access to the Secrets
  supplementalGroups: [{{ .Values.engines.group }}]
  seccompProfile: {type: RuntimeDefault}
  {{- with .Values.seLinuxOptions }}
  seLinuxOptions:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{- /* The agents' affinity, or empty. */}}
{{- define "p2pkv.affinity" -}}
{{- if .Values.affinity -}}
{{ toYaml .Values.affinity }}
{{- else if .Values.gpuNodesOnly -}}
nodeAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    nodeSelectorTerms: # a node must match at least one
      - matchExpressions: [{key: nvidia.com/gpu.present, operator: In, values: ["true"]}]
      - matchExpressions: [{key: feature.node.kubernetes.io/amd-gpu, operator: In, values: ["true"]}]
      - matchExpressions: [{key: cloud.google.com/gke-accelerator, operator: Exists}]
      - matchExpressions: [{key: kubernetes.azure.com/accelerator, operator: Exists}]
      - matchExpressions: [{key: k8s.amazonaws.com/accelerator, operator: Exists}]
      - matchExpressions: [{key: karpenter.k8s.aws/instance-gpu-count, operator: Exists}]
{{- end -}}
{{- end }}

{{- /* Not empty if agents run on every node with the index budget of minimal.yaml. */}}
{{- define "p2pkv.isTrial" -}}
{{- $hasTrialBudget := eq (toString .Values.config.peer.index_budget) "64MiB" -}}
{{- $onEveryNode := not (or .Values.gpuNodesOnly .Values.nodeSelector .Values.affinity) -}}
{{- if and $hasTrialBudget $onEveryNode }}true{{ end -}}
{{- end }}

{{- /* The PriorityClass of agents and keepers, or empty. The chart's own is cluster-scoped, so its name includes the namespace.
A class's preemption policy is immutable, so the name includes that too. */}}
{{- define "p2pkv.priorityClass" -}}
{{- if .Values.priorityClassName -}}
{{ .Values.priorityClassName }}
{{- else if ne (toString .Values.createPriorityClass) "false" -}}
{{ include "p2pkv.fullname" . }}.{{ .Release.Namespace }}.non-preempting
{{- end -}}
{{- end }}

{{- /* How long a stopping agent hands blocks to peers, unless its keeper has the memory. */}}
{{- define "p2pkv.handOverSeconds" -}}
{{ max .Values.drainSeconds (default 0 .Values.config.peer.hand_over_s | ceil) }}
{{- end }}

{{- /* The agent's settings file. */}}
{{- define "p2pkv.config" -}}
{{- $config := deepCopy .Values.config -}}
{{- $engine := dict "socket" (printf "%s/agent.sock" .Values.engines.directory) "socket_group" (toString (int64 .Values.engines.group)) -}}
{{- if eq (dig "engine" "socket_mode" "0660" $config) "0600" -}}
{{- $_ := unset $engine "socket_group" -}}
{{- end -}}
{{- $peer := dict "dns" (printf "%s:%d" (include "p2pkv.peers" .) (int64 $config.peer.port)) "keys" "/etc/p2pkv/keys/keys" -}}
{{- $_ := set $peer "hand_over_s" (include "p2pkv.handOverSeconds" . | int64) -}}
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
