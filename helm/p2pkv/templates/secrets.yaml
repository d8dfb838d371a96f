{{- /* Each Secret is created if missing and never modified. As a hook it belongs to no revision, so upgrade, rollback and
uninstall cannot restore a retired key or remove the current one. The delete policy overrides Helm's default, which deletes hooks. */}}
{{- define "p2pkv.kept" -}}
{{- if not (lookup "v1" "Secret" .root.Release.Namespace .name) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .name }}
  labels:
    {{- include "p2pkv.labels" .root | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: hook-failed
    helm.sh/resource-policy: keep
data:
  {{- toYaml .data | nindent 2 }}
{{- end }}
{{- end }}
{{- $holders := list "operator kubectl" "drainer prestop" }}
{{- if not (and .Values.keys.secret .Values.tokens.secret) }}
{{- /* Without cluster access, as in Argo CD, even a list is empty, and a rendered Secret would replace the existing one. */}}
{{- $hasClusterAccess := or (lookup "v1" "Secret" .Release.Namespace (include "p2pkv.keys" .)) (lookup "v1" "Secret" .Release.Namespace "") }}
{{- if not $hasClusterAccess }}
{{ include "p2pkv.secretsJob" (dict "root" . "holders" $holders) }}
{{- else }}
{{- if not .Values.keys.secret }}
{{ include "p2pkv.kept" (dict "root" . "name" (include "p2pkv.keys" .) "data" (dict "keys" (randBytes 32 | b64enc))) }}
{{- end }}
{{- if not .Values.tokens.secret }}
{{- $tokens := "" }}
{{- range $holders }}
{{- $tokens = printf "%s%s %s\n" $tokens . (randAlphaNum 43) }}
{{- end }}
{{ include "p2pkv.kept" (dict "root" . "name" (include "p2pkv.tokens" .) "data" (dict "tokens" (b64enc $tokens))) }}
{{- end }}
{{- end }}
{{- end }}
