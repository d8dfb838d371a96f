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
{{- if not .Values.keys.secret }}
{{ include "p2pkv.kept" (dict "root" . "name" (include "p2pkv.keys" .) "data" (dict "keys" (randBytes 32 | b64enc))) }}
{{- end }}
{{- if not .Values.tokens.secret }}
{{- $tokens := printf "operator kubectl %s\ndrainer prestop %s\n" (randAlphaNum 43) (randAlphaNum 43) }}
{{ include "p2pkv.kept" (dict "root" . "name" (include "p2pkv.tokens" .) "data" (dict "tokens" (b64enc $tokens))) }}
{{- end }}
