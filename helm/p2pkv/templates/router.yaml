{{- if .Values.router.replicas }}
{{- $name := printf "%s-router" (include "p2pkv.fullname" .) }}
{{- if not .Values.router.engines }}
{{- fail "router.engines: must be set to the engines' headless Service and port, such as vllm.llm.svc:8000" }}
{{- end }}
{{- range $value := list "engines" "prefillers" }}
{{- if get $.Values.router $value }}
{{- $_ := include "p2pkv.enginePorts" (list $ $value) }}{{/* fails on ports with which the router would not start */}}
{{- end }}
{{- end }}
{{- $leaving := add 10
      (dig "router" "leave_s" 5 .Values.config | float64 | ceil | int64)
      (dig "router" "finish_s" 600 .Values.config | float64 | ceil | int64) }}
{{- $maxReplicas := dig "autoscaling" "maxReplicas" 0 .Values.router | int }}
{{- if and $maxReplicas (lt $maxReplicas (int .Values.router.replicas)) }}
{{- fail "router.autoscaling.maxReplicas: must be at least router.replicas" }}
{{- end }}
{{- $host := printf (contains ":" .Values.config.peer.host | ternary "[%s]" "%s") .Values.config.peer.host }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
spec:
  {{- if not $maxReplicas }}
  replicas: {{ .Values.router.replicas }}
  {{- end }}
  {{- with .Values.router.rollingUpdate }}
  strategy:
    rollingUpdate:
      {{- toYaml . | nindent 6 }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "p2pkv.routerSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "p2pkv.routerSelector" . | nindent 8 }}
        {{- with .Values.router.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        {{- with .Values.router.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        checksum/config: {{ include "p2pkv.config" . | sha256sum }}
        checksum/policy: {{ toYaml .Values.router.policy | sha256sum }}
    spec:
      {{- with .Values.router.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      {{- with .Values.router.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      # Long enough for responses in flight to finish.
      terminationGracePeriodSeconds: {{ $leaving }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: {{ .Values.user }}
        runAsGroup: {{ .Values.user }}
        fsGroup: {{ .Values.user }}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: router
          image: {{ include "p2pkv.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # A fixed peer port, which network policies can name; the command's default is any free port.
          command: [p2pkv, router, --set, peer.port={{ .Values.config.peer.port }}]
          env:
            - {name: P2PKV_CONFIG, value: /etc/p2pkv/config/p2pkv.yaml}
            - {name: P2PKV_ROUTER_DNS, value: {{ join "," .Values.router.engines | quote }}}
            {{- with .Values.router.prefillers }}
            - {name: P2PKV_ROUTER_PREFILL_DNS, value: {{ join "," . | quote }}}
            {{- end }}
            - {name: P2PKV_ROUTER_HOST, value: {{ .Values.config.peer.host | quote }}}
            - {name: P2PKV_ROUTER_PORT, value: "7843"}
            {{- if .Values.router.pool.selector }}
            - {name: P2PKV_ROUTER_EXT_PROC, value: "{{ $host }}:9002"}
            - {name: P2PKV_ROUTER_HEALTH, value: "{{ $host }}:9003"}
            - {name: P2PKV_ROUTER_EXT_PROC_TLS, value: "true"}
            {{- end }}
            {{- if .Values.router.policy }}
            - {name: P2PKV_ROUTER_POLICY, value: /etc/p2pkv/config/policy.yaml}
            {{- end }}
            {{- if .Values.router.apiKey.secret }}
            - {name: P2PKV_ROUTER_API_KEY_FILE, value: /etc/p2pkv/engines/api-key}
            {{- end }}
            - name: P2PKV_PEER_ADVERTISE
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- with .Values.router.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7843}
            {{- with include "p2pkv.extProcPort" . }}
            - {name: ext-proc, containerPort: {{ . }}}
            {{- end }}
            {{- if .Values.router.pool.selector }}
            - {name: grpc-health, containerPort: 9003} # GKE probes this port of every picker
            {{- end }}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          {{- with .Values.router.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            {{- with .Values.router.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            - {name: config, mountPath: /etc/p2pkv/config, readOnly: true}
            - {name: keys, mountPath: /etc/p2pkv/keys, readOnly: true}
            {{- if include "p2pkv.tls" . }}
            - {name: tls, mountPath: /etc/p2pkv/tls, readOnly: true}
            {{- end }}
            {{- if .Values.router.apiKey.secret }}
            - {name: api-key, mountPath: /etc/p2pkv/engines, readOnly: true}
            {{- end }}
      {{- with .Values.router.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.router.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.router.topologySpreadConstraints }}
      {{- $routers := dict
            "labelSelector" (dict "matchLabels" (include "p2pkv.routerSelector" $ | fromYaml))
            "matchLabelKeys" (list "pod-template-hash") }}
      topologySpreadConstraints:
        {{- range . }}
        - {{ hasKey . "labelSelector" | ternary . (merge (deepCopy .) $routers) | toJson }}
        {{- end }}
      {{- end }}
      {{- with .Values.router.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      volumes:
        {{- with .Values.router.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if .Values.router.apiKey.secret }}
        - name: api-key
          secret:
            secretName: {{ .Values.router.apiKey.secret | quote }}
            items: [{key: {{ .Values.router.apiKey.key | quote }}, path: api-key}]
            defaultMode: 0440
        {{- end }}
        - name: config
          configMap: {name: {{ include "p2pkv.fullname" . }}}
        - name: keys
          secret: {secretName: {{ include "p2pkv.keys" . }}, defaultMode: 0440}
        {{- with include "p2pkv.tls" . }}
        - name: tls
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
{{- with .Values.router.disruptionBudget }}
{{- if .enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.routerLabels" $ | nindent 4 }}
spec:
  maxUnavailable: {{ .maxUnavailable }}
  # Routers are unready while no engine is up. That must not block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "p2pkv.routerSelector" $ | nindent 6 }}
{{- end }}
{{- end }}
{{- if $maxReplicas }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.routerLabels" . | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ .Values.router.replicas }}
  maxReplicas: {{ $maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: {{ dig "autoscaling" "cpuPercent" 60 .Values.router }}}
{{- end }}
{{- end }}
