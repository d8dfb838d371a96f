{{- /* Checks for combinations of values that cannot work. Those that work on some clusters get a warning in NOTES.txt instead. */}}

{{- /* Refuse settings with which the agent would exit at startup. The defaults are the agent's. */}}
{{- define "p2pkv.checkSettings" -}}
{{- $config := .Values.config -}}
{{- if eq (int $config.peer.port) (int $config.http.port) -}}
{{- fail "config.peer.port must differ from config.http.port" -}}
{{- end -}}

{{- $silence := dig "silence_ms" 3000 $config.peer -}}
{{- $heartbeat := dig "heartbeat_ms" 200 $config.peer -}}
{{- $hasUnit := or (kindIs "string" $silence) (kindIs "string" $heartbeat) -}}
{{- if and (not $hasUnit) (lt (int64 $silence) (mul 3 $heartbeat)) -}}
{{- fail "config.peer.silence_ms: must be at least three times config.peer.heartbeat_ms" -}}
{{- end -}}

{{- $router := default dict $config.router -}}
{{- range $setting := list "priorities" "tenant_header" -}}
{{- if and (get $router $setting) (not (int $router.queue_size)) -}}
{{- fail (printf "config.router.%s: requires config.router.queue_size, such as 1000" $setting) -}}
{{- end -}}
{{- end -}}
{{- if ge (int $router.queue_size) (dig "requests_max" 8192 $router | int) -}}
{{- fail "config.router.queue_size: must be below config.router.requests_max, which includes waiting requests" -}}
{{- end -}}

{{- $events := default dict $config.events -}}
{{- if and $events.replay (not $events.publish) -}}
{{- fail "config.events.replay: requires config.events.publish" -}}
{{- end -}}
{{- $engines := $events.subscribe | join "," | nospace | splitList "," | compact -}}
{{- $replays := $events.subscribe_replay | join "," | nospace | splitList "," | compact -}}
{{- if and $replays (ne (len $replays) (len $engines)) -}}
{{- fail "config.events.subscribe_replay: needs one address for each of config.events.subscribe, or none" -}}
{{- end -}}
{{- end }}

{{- /* Refuse directories that the agent's container cannot mount, or does not have. */}}
{{- define "p2pkv.checkMounts" -}}
{{- $config := .Values.config -}}
{{- $paths := dict "engines.directory" .Values.engines.directory "stateDirectory" .Values.stateDirectory -}}
{{- range $number, $path := include "p2pkv.disks" . | fromJsonArray -}}
{{- $_ := set $paths (printf "config.disk.path[%d]" $number) $path -}}
{{- end -}}
{{- with dig "shared" "url" "" $config -}}
{{- $_ := set $paths "config.shared.url" (trimPrefix "file://" .) -}}
{{- end -}}
{{- range $number, $mount := .Values.extraVolumeMounts -}}
{{- $_ := set $paths (printf "extraVolumeMounts[%d]" $number) (toString $mount.mountPath) -}}
{{- end -}}
{{- $fields := dict -}}
{{- range $field, $path := $paths -}}
{{- if hasKey $fields $path -}}
{{- fail (printf "%s must differ from %s: the agent cannot mount two volumes at %s" $field (get $fields $path) $path) -}}
{{- end -}}
{{- $_ := set $fields $path $field -}}
{{- end -}}

{{- range $setting := list "publish" "replay" -}}
{{- $address := dig "events" $setting "" $config -}}
{{- if hasPrefix "ipc:///" $address -}}
{{- $isWritable := false -}}
{{- range $path := append (values $paths) "/dev" -}}
{{- /* Not a prefix, because /var/run is a link to /run. */ -}}
{{- $isWritable = or $isWritable (contains (printf "%s/" (clean $path | trimPrefix "/var")) $address) -}}
{{- end -}}
{{- if not $isWritable -}}
{{- fail (printf "config.events.%s: the agent cannot create %s on its read-only file system. Use a path in engines.directory, %s" $setting $address $.Values.engines.directory) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- /* Refuse a CPU limit below the request, which a preset may have raised. */}}
{{- define "p2pkv.checkCpu" -}}
{{- $cores := dict -}}
{{- range $kind, $resources := .Values.resources -}}
{{- $quantity := toString (default dict $resources).cpu -}}
{{- $_ := set $cores $kind (divf (trimSuffix "m" $quantity) (hasSuffix "m" $quantity | ternary 1000 1)) -}}
{{- end -}}
{{- if and $cores.limits $cores.requests (lt $cores.limits $cores.requests) -}}
{{- fail (printf "resources.limits.cpu: must be at least resources.requests.cpu, which is %v" $cores.requests) -}}
{{- end -}}
{{- end }}

{{- /* Refuse sizes with which the agent would exit at startup. The schema checks only their form. */}}
{{- define "p2pkv.checkSizes" -}}
{{- $bandwidth := dig "bandwidth" "auto" (default dict .Values.config.pool) -}}
{{- if hasSuffix "%" (toString $bandwidth) -}}
{{- $percent := trimSuffix "%" $bandwidth | float64 -}}
{{- if or (le $percent 0.0) (gt $percent 100.0) -}}
{{- fail "config.pool.bandwidth: a percentage must be above 0% and at most 100%. To turn the pool off, set config.pool.enabled=false" -}}
{{- end -}}
{{- else if regexMatch "^[0-9]" (toString $bandwidth) -}}
{{- if lt (include "p2pkv.bytes" $bandwidth | int64) 1048576 -}}
{{- fail "config.pool.bandwidth: must be at least 1MiB. To turn the pool off, set config.pool.enabled=false" -}}
{{- end -}}
{{- end -}}

{{- $store := .Values.config.store -}}
{{- if regexMatch "^[0-9]" (toString $store.extent) -}}
{{- if gt (include "p2pkv.bytes" $store.extent | int64) (include "p2pkv.bytes" $store.capacity | int64) -}}
{{- fail "config.store.extent: must not exceed config.store.capacity, because the arena needs at least one extent" -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- /* Refuse minimal.yaml on top of vllm-nvme.yaml. It cannot clear config.disk, because that would remove a user's own disks. */}}
{{- define "p2pkv.checkPresets" -}}
{{- $nvme := .Files.Get "presets/vllm-nvme.yaml" | fromYaml -}}
{{- $hasPresetDisks := and (deepEqual .Values.config.disk $nvme.config.disk) (not .Values.diskVolume) -}}
{{- if and $hasPresetDisks (include "p2pkv.isTrial" .) -}}
{{- fail "minimal.yaml runs agents on every node, where the disk tier of vllm-nvme.yaml would fill the root disk. Use only one of these presets (in an upgrade, with --reset-values), or set nodeSelector" -}}
{{- end -}}
{{- end }}

{{- /* Refuse settings with which an alert would fire forever. */}}
{{- define "p2pkv.checkMonitoring" -}}
{{- $config := .Values.config -}}
{{- $metrics := default dict .Values.metrics -}}
{{- $loopback := "^(127[.].*|localhost|::1)$" -}}
{{- if and (dig "serviceMonitor" "enabled" false $metrics) (regexMatch $loopback $config.http.host) -}}
{{- fail "metrics.serviceMonitor: Prometheus cannot scrape agents whose config.http.host is a loopback address. Use 0.0.0.0 behind a firewall, or disable the ServiceMonitor" -}}
{{- end -}}
{{- if and (dig "rules" "enabled" false $metrics) (regexMatch $loopback $config.peer.host) -}}
{{- fail "metrics.rules: agents whose config.peer.host is a loopback address cannot join the cell, so P2pkvSeedsRefused would always fire. Use 0.0.0.0" -}}
{{- end -}}
{{- end }}
