{{- $user := include "p2pkv.user" . | int64 }}
{{- $keeper := include "p2pkv.hasKeeper" . }}
{{- $disks := include "p2pkv.disks" . | fromJsonArray }}
{{- if and .Values.diskVolume (gt (len $disks) 1) }}
{{- fail "diskVolume provides one volume, but config.disk.path lists several directories" }}
{{- end }}
{{- $shared := dig "shared" "url" "" .Values.config | trimPrefix "file://" }}
{{- $writing := add
      ($disks | empty | ternary 0 (dig "disk" "stop_s" 5 .Values.config | float64 | ceil | int64))
      ($shared | empty | ternary 0 (dig "shared" "stop_s" 5 .Values.config | float64 | ceil | int64)) }}
{{- /* The agent allows 1 s per 2 GB to lock the arena, and again for each RDMA port. 7 s per GiB covers eight ports and the keeper's
allocation. An agent that fails exits by itself. */}}
{{- $arenaGiB := div (include "p2pkv.bytes" .Values.config.store.capacity | int64) 1073741824 }}
{{- $startupSeconds := default (max 1800 (mul 7 $arenaGiB)) .Values.startupSeconds | int64 }}
{{- $sharedPath := hasPrefix "/" $shared | ternary $shared "" }}
{{- if and $sharedPath (not .Values.sharedVolume) }}
{{- fail (printf "config.shared.url: set sharedVolume to the volume to mount at %s" $shared) }}
{{- end }}
{{- if .Values.prepareDirectories }}
{{- $own := dict "engines.directory" .Values.engines.directory "stateDirectory" .Values.stateDirectory }}
{{- range $i, $path := .Values.diskVolume | empty | ternary $disks list }}
{{- $own = set $own (printf "config.disk.path[%d]" $i) $path }}
{{- end }}
{{- range $field, $path := $own }}
{{- if not (regexMatch "^/[^/]+/.*p2pkv" $path) }}
{{- fail (printf "%s: the chart would change the owner of %s. Use a dedicated directory with p2pkv in its path, such as /data/p2pkv" $field $path) }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "p2pkv.fullname" . }}
  labels:
    {{- include "p2pkv.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "p2pkv.selector" . | nindent 6 }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: {{ .Values.maxUnavailable }}
  template:
    metadata:
      labels:
        {{- include "p2pkv.selector" . | nindent 8 }}
        {{- if $keeper }}
        p2pkv/uses-keeper: "true"
        {{- end }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: agent
        p2pkv/config: {{ include "p2pkv.config" . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "p2pkv.nodePod" . | nindent 6 }}
      {{- if .Values.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with include "p2pkv.priorityClass" . }}
      priorityClassName: {{ . }}
      {{- end }}
      # Includes time for the preStop hook, to finish in-flight reads and to flush the storage tiers.
      terminationGracePeriodSeconds: {{ add ($keeper | empty | ternary 0 15) (include "p2pkv.handOverSeconds" .) 30 $writing }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with include "p2pkv.affinity" . }}
      affinity:
        {{- . | nindent 8 }}
      {{- end }}
      {{- if .Values.prepareDirectories }}
      initContainers:
        - name: directories
          image: {{ include "p2pkv.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # Change the owner only of paths that the chart and the agent create, not of other files in these directories.
          command:
            - sh
            - -euc
            - 'for each in "$@"{{ range $disks }} {{ . }} {{ . }}/*{{ end }}; do [ ! -e "$each" ] || chown -h "$0" "$each"; done'
            - "{{ $user }}:{{ .Values.user }}"
            - {{ .Values.engines.directory | quote }}
            - {{ .Values.stateDirectory | quote }}
            - {{ printf "%s/agent.sock" .Values.engines.directory | quote }}
            {{- range list "identity.json" "lock" "deletions.log" "shared-writes.log" "retention.msgpack" "roster.json" "estimates.json" "disk-writes.json" }}
            - {{ printf "%s/%s" $.Values.stateDirectory . | quote }}
            {{- end }}
          securityContext:
            runAsUser: 0
            runAsNonRoot: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: engines, mountPath: {{ .Values.engines.directory | quote }}}
            - {name: state, mountPath: {{ .Values.stateDirectory | quote }}}
            {{- range $i, $disk := $disks }}
            - {name: disk-{{ $i }}, mountPath: {{ $disk | quote }}}
            {{- end }}
      {{- end }}
      containers:
        - name: agent
          image: {{ include "p2pkv.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [p2pkv, agent]
          env: # also applies to p2pkv commands run in this container
            - {name: P2PKV_CONFIG, value: /etc/p2pkv/config/p2pkv.yaml}
            {{- if $keeper }}
            # Not in the ConfigMap, which routers also read.
            - {name: P2PKV_STORE_KEEPER, value: {{ include "p2pkv.keeperSocket" . | quote }}}
            {{- end }}
            {{- if not .Values.config.peer.advertise }}
            - name: P2PKV_PEER_ADVERTISE
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- end }}
            {{- if not .Values.config.peer.name }}
            - name: P2PKV_PEER_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: {{ .Values.config.http.port }}}
            - {name: peer, containerPort: {{ .Values.config.peer.port }}} # also UDP; a port listed twice is lost during upgrades
          {{- if $keeper }}
          lifecycle:
            preStop: # If the same upgrade replaces the keeper, keep running until the new one has received the memory.
              exec:
                command:
                  - sh
                  - -c
                  - sleep 2; timeout 11 sh -c 'until p2pkv keeper --status --socket "$P2PKV_STORE_KEEPER"; do sleep 1; done; sleep 2' || true
          {{- end }}
          startupProbe:
            {{- include "p2pkv.probe" (dict "root" . "path" "/healthz") | nindent 12 }}
            periodSeconds: 2
            failureThreshold: {{ div (add $startupSeconds 1) 2 }}
          # Deliberately tolerant, because engines get no hits during a restart.
          livenessProbe:
            {{- include "p2pkv.probe" (dict "root" . "path" "/healthz") | nindent 12 }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{- include "p2pkv.probe" (dict "root" . "path" "/readyz") | nindent 12 }}
            periodSeconds: 5
            timeoutSeconds: 3
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              {{- if .Values.memlock }}
              add: [IPC_LOCK]
              {{- end }}
          resources:
            {{- (include "p2pkv.resources" . | fromYaml).agent | toYaml | nindent 12 }}
            {{- if .Values.rdma.claimTemplate }}
            claims: [{name: rdma}]
            {{- end }}
          volumeMounts:
            - {name: engines, mountPath: {{ .Values.engines.directory | quote }}}
            - {name: state, mountPath: {{ .Values.stateDirectory | quote }}}
            {{- range $i, $disk := $disks }}
            - {name: disk-{{ $i }}, mountPath: {{ $disk | quote }}}
            {{- end }}
            {{- if $sharedPath }}
            - {name: shared, mountPath: {{ $sharedPath | quote }}}
            {{- end }}
            - {name: config, mountPath: /etc/p2pkv/config, readOnly: true}
            - {name: keys, mountPath: /etc/p2pkv/keys, readOnly: true}
            - {name: tokens, mountPath: /etc/p2pkv/tokens, readOnly: true}
            {{- if include "p2pkv.tls" . }}
            - {name: tls, mountPath: /etc/p2pkv/tls, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- with .Values.rdma.claimTemplate }}
      resourceClaims:
        - {name: rdma, resourceClaimTemplateName: {{ . }}}
      {{- end }}
      volumes:
        - name: engines
          hostPath: {path: {{ .Values.engines.directory | quote }}, type: DirectoryOrCreate}
        - name: state
          hostPath: {path: {{ .Values.stateDirectory | quote }}, type: DirectoryOrCreate}
        {{- range $i, $disk := $disks }}
        - name: disk-{{ $i }}
          {{- default (dict "hostPath" (dict "path" $disk "type" "DirectoryOrCreate")) $.Values.diskVolume | toYaml | nindent 10 }}
        {{- end }}
        {{- if $sharedPath }}
        - name: shared
          {{- toYaml .Values.sharedVolume | nindent 10 }}
        {{- end }}
        - name: config
          configMap: {name: {{ include "p2pkv.fullname" . }}}
        - name: keys
          secret: {secretName: {{ include "p2pkv.keys" . }}, defaultMode: 0440}
        - name: tokens
          secret: {secretName: {{ include "p2pkv.tokens" . }}, defaultMode: 0440}
        {{- with include "p2pkv.tls" . }}
        - name: tls
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
