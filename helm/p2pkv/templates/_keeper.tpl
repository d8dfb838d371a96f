{{- /* `helm upgrade --reuse-values` ignores this chart's defaults, so a long-lived release may lack .Values.keeper. */}}

{{- /* Non-empty if the release has keepers. */}}
{{- define "p2pkv.hasKeeper" -}}
{{- if ne (dig "enabled" "auto" (default dict .Values.keeper) | toString) "false" -}}
true
{{- end -}}
{{- end }}

{{- /* Engines do not mount the state directory. The UID is in the name because a keeper cannot open another user's lock files. */}}
{{- define "p2pkv.keeperSocket" -}}
{{ .Values.stateDirectory }}/keeper-{{ include "p2pkv.user" . }}.sock
{{- end }}

{{- /* The keeper's pod template, for the given image and pullPolicy. Any change to the result replaces all keepers. */}}
{{- define "p2pkv.keeperPod" -}}
{{- $root := .root -}}
{{- $own := default dict $root.Values.keeper -}}
{{- $agents := include "p2pkv.selector" $root | fromYaml | merge (dict "p2pkv/uses-keeper" "true") -}}
{{- /* A keeper stays Pending while its node's agent still requests an arena of its own. Preemption cannot satisfy a pod
affinity, so the scheduler evicts no engine for a second arena. */ -}}
{{- $beside := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $agents) -}}
{{- $affinity := pick (include "p2pkv.affinity" $root | fromYaml) "nodeAffinity" -}}
{{- $_ := set $affinity "podAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $beside)) -}}
metadata:
  labels:
    {{- include "p2pkv.keeperSelector" $root | nindent 4 }}
    {{- with $own.podLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with $own.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "p2pkv.nodePod" $root | nindent 2 }}
  {{- with include "p2pkv.priorityClass" $root }}
  priorityClassName: {{ . }}
  {{- end }}
  {{- with $root.Values.nodeSelector }}
  nodeSelector:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  affinity:
    {{- toYaml $affinity | nindent 4 }}
  containers:
    - name: keeper
      image: {{ .image | quote }}
      imagePullPolicy: {{ .pullPolicy }}
      {{- /* The agent's init container makes the directory writable. Waiting for it avoids the kubelet's restart backoff. */}}
      command:
        - sh
        - -c
        - 'trap exit TERM; for _ in $(seq 3600); do [ -w "${0%/*}" ] && break; sleep 1; done; exec p2pkv keeper --socket "$0"'
        - {{ include "p2pkv.keeperSocket" $root | quote }}
      {{- /* No liveness probe: a slow keeper harms nothing, and a restart puts the cache at risk. */}}
      startupProbe:
        exec: {command: [p2pkv, keeper, --status, --socket, {{ include "p2pkv.keeperSocket" $root | quote }}]}
        periodSeconds: 3
        timeoutSeconds: 30
        failureThreshold: 1300
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        {{- (include "p2pkv.resources" $root | fromYaml).keeper | toYaml | nindent 8 }}
      volumeMounts:
        - {name: state, mountPath: {{ $root.Values.stateDirectory | quote }}}
  volumes:
    - name: state
      hostPath: {path: {{ $root.Values.stateDirectory | quote }}, type: DirectoryOrCreate}
{{- end }}
