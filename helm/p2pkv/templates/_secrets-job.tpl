{{- /* A Job that creates the missing Secrets inside the cluster. Argo CD runs these hooks before each sync, and kubectl applies
them like other objects. */}}
{{- define "p2pkv.secretsJobMetadata" -}}
name: {{ .name }}
labels:
  {{- include "p2pkv.labels" .root | replace "component: agent" "component: secrets" | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-weight: {{ .weight | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- define "p2pkv.secretsJobPod" -}}
{{- $root := .root }}
{{- $pod := include "p2pkv.nodePod" $root | fromYaml }}
{{- $_ := set $pod "serviceAccountName" .name }}
{{- $_ = set $pod "automountServiceAccountToken" true }}
{{- $user := int64 $root.Values.user }}
{{- $_ = set (set $pod.securityContext "runAsUser" $user) "runAsNonRoot" (ne $user 0) }}
{{- /* If the agents are limited to one architecture, the image may lack the other. */}}
{{- with pick (default dict $root.Values.nodeSelector) "kubernetes.io/arch" }}
{{- $_ = set $pod "nodeSelector" . }}
{{- end }}
{{- /* Argo CD may track objects by their labels, and would prune those that no manifest lists. */}}
{{- $kept := dict "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" "argocd.argoproj.io/compare-options" "IgnoreExtraneous" }}
{{- $metadata := dict "labels" (include "p2pkv.labels" $root | fromYaml) "annotations" $kept -}}
metadata:
  labels: {{ merge (deepCopy .selector) (default dict $root.Values.podLabels) | toJson }}
  annotations: {sidecar.istio.io/inject: "false", linkerd.io/inject: disabled} # a sidecar would keep the Job running
spec:
  {{- toYaml $pod | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: secrets
      image: {{ include "p2pkv.image" $root | quote }}
      imagePullPolicy: {{ $root.Values.image.pullPolicy }}
      command: [python3, -c, {{ $root.Files.Get "files/create_secrets.py" | toJson }}]
      args:
        - {{ printf "--metadata=%s" (toJson $metadata) | toJson }}
        {{- if not $root.Values.keys.secret }}
        - --keys={{ include "p2pkv.keys" $root }}
        {{- end }}
        {{- if not $root.Values.tokens.secret }}
        - --tokens={{ include "p2pkv.tokens" $root }}
        {{- range .holders }}
        - --holder={{ . }}
        {{- end }}
        {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {memory: 256Mi}
{{- end }}

{{- define "p2pkv.secretsJob" -}}
{{- $root := .root }}
{{- $name := printf "%s-secrets" (include "p2pkv.fullname" $root) }}
{{- $metadata := include "p2pkv.secretsJobMetadata" (dict "root" $root "name" $name "weight" -1) }}
{{- $selector := include "p2pkv.selector" $root | replace "component: agent" "component: secrets" | fromYaml }}
{{- $pod := include "p2pkv.secretsJobPod" (dict "root" $root "name" $name "selector" $selector "holders" .holders) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
rules: # the Job can neither read nor change a Secret
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}}
{{- if $root.Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- $metadata | nindent 2 }}
spec:
  podSelector: {matchLabels: {{ toJson $selector }}}
  policyTypes: [Ingress, Egress]
  egress: [{}] # the API server's address and port differ between clusters
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A Job's pod template is immutable, so a changed one needs another name. */}}
  {{- $jobName := printf "%s-%s" $name (sha256sum $pod | trunc 4) }}
  {{- include "p2pkv.secretsJobMetadata" (dict "root" $root "name" $jobName "weight" 0) | nindent 2 }}
spec:
  backoffLimit: 3
  activeDeadlineSeconds: 900
  ttlSecondsAfterFinished: 3600
  template:
    {{- $pod | nindent 4 }}
{{- end }}
