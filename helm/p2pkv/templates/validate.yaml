{{- /* Renders nothing. Helm deletes a null or blank value together with its default, so the schema does not see it.
The other templates would treat it as 0: the root user, no memory, port 0. */}}
{{- range $path := list
      "image.repository" "config.store.capacity" "config.peer.host" "config.peer.port" "config.http.host" "config.http.port"
      "engines.directory" "engines.group" "stateDirectory" "user" "memoryOverhead" "memlock" "rdma.count" "gpuNodesOnly" }}
{{- $value := $.Values }}
{{- range splitList "." $path }}
{{- $value = index (default dict $value) . }}
{{- end }}
{{- if kindIs "invalid" $value }}
{{- fail (printf "%s is null or blank. Set a value, or omit it to use the default" $path) }}
{{- end }}
{{- end }}
{{- if eq (clean .Values.stateDirectory) (clean .Values.engines.directory) }}
{{- fail "stateDirectory must differ from engines.directory, which engine pods mount" }}
{{- end }}
{{- include "p2pkv.checkMounts" . }}
{{- include "p2pkv.checkCpu" . }}
{{- include "p2pkv.checkPresets" . }}
{{- /* Environment variables override the file's settings, so they may resolve a conflict. */}}
{{- if not (regexMatch "P2PKV_(CONFIG|PEER_|HTTP_|ROUTER_|EVENTS_)" (toJson .Values.extraEnv)) }}
{{- include "p2pkv.checkSettings" . }}
{{- end }}
{{- if not (regexMatch "P2PKV_(CONFIG|PEER_HOST|HTTP_HOST)" (toJson .Values.extraEnv)) }}
{{- include "p2pkv.checkMonitoring" . }}
{{- end }}
{{- if not (regexMatch "P2PKV_(CONFIG|POOL_|STORE_)" (toJson .Values.extraEnv)) }}
{{- include "p2pkv.checkSizes" . }}
{{- end }}
