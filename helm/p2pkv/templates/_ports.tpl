{{- /* The distinct ports of router.engines or router.prefillers, separated by spaces. Takes the root and the value's name.
The router reads the same notation in p2pkv/config/ports.py. */}}
{{- define "p2pkv.enginePorts" -}}
{{- $key := printf "router.%s" (last .) -}}
{{- $hint := "Write it as vllm.llm.svc:8000, and several ports as vllm.llm.svc:8000-8007 or vllm.llm.svc:8000,8001" -}}
{{- $host := `^(\[.+\]|[^:/]+|([0-9a-fA-F]*:){2,}[0-9a-fA-F.]*):` -}}
{{- $all := list -}}
{{- $ofHost := list -}}
{{- range $item := get (first .).Values.router (last .) | join "," | splitList "," -}}
{{- $item = trim $item -}}
{{- $range := regexReplaceAll $host $item "" -}}
{{- if ne $range $item -}}
{{- $ofHost = list -}}
{{- end -}}
{{- if $item -}}
{{- $hasHost := or (ne $range $item) $all -}}
{{- if not (and $hasHost (regexMatch "^[0-9]{1,9}(-[0-9]{1,9})?$" $range)) -}}
{{- fail (printf "%s: %q is not a host with a port or a port range. %s" $key $item $hint) -}}
{{- end -}}
{{- $first := splitList "-" $range | first | atoi -}}
{{- $last := splitList "-" $range | last | atoi -}}
{{- if or (lt (min $first $last) 1) (gt (max $first $last) 65535) -}}
{{- fail (printf "%s: %s has a port outside 1 to 65535" $key $range) -}}
{{- end -}}
{{- if lt $last $first -}}
{{- fail (printf "%s: the port range %s ends before it starts. Write both ports in full, the lower one first, as in 8000-8007" $key $range) -}}
{{- end -}}
{{- range untilStep $first (min $last (add $first 64) | add1 | int) 1 -}}
{{- $ofHost = append $ofHost . | uniq -}}
{{- end -}}
{{- if gt (len $ofHost) 64 -}}
{{- fail (printf "%s: has more than 64 ports in one address. Name only the ports that the ranks serve, such as 8000-8007" $key) -}}
{{- end -}}
{{- $all = concat $all $ofHost | uniq -}}
{{- end -}}
{{- end -}}
{{- if not $all -}}
{{- fail (printf "%s: names no engine. %s" $key $hint) -}}
{{- end -}}
{{- join " " $all -}}
{{- end }}
