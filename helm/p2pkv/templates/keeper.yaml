{{- if include "p2pkv.hasKeeper" . }}
{{- /* Upgrades leave keepers running because their pod template does not change: working keepers retain their image until
something else in the template changes. The alternatives fail. With OnDelete and a changed template, Helm 4's --wait and Flux
never finish, because kstatus requires updated pods. With a digest in the name, a failed upgrade orphans the DaemonSet. */}}
{{- $name := printf "%s-keeper" (include "p2pkv.fullname" .) }}
{{- $pinned := dig "image" "" (default dict .Values.keeper) }}
{{- $pod := dict "root" . "image" (default (include "p2pkv.image" .) $pinned) "pullPolicy" .Values.image.pullPolicy }}
{{- $digest := include "p2pkv.keeperPod" (dict "root" . "image" .Values.image.repository "pullPolicy" "") | fromYaml | toJson | sha256sum }}
{{- $live := lookup "apps/v1" "DaemonSet" .Release.Namespace $name }}
{{- $notes := dig "metadata" "annotations" dict $live }}
{{- if and (not $pinned) (eq (get $notes "p2pkv/template") $digest) (dig "status" "numberReady" 0 $live) }}
{{- $pod = dict "root" . "image" (get $notes "p2pkv/image") "pullPolicy" (get $notes "p2pkv/pull-policy") }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.keeperLabels" . | nindent 4 }}
  annotations: # read by the next upgrade, because admission webhooks may rewrite the template
    p2pkv/template: {{ $digest | quote }}
    p2pkv/image: {{ $pod.image | quote }}
    p2pkv/pull-policy: {{ $pod.pullPolicy | quote }}
spec:
  selector:
    matchLabels:
      {{- include "p2pkv.keeperSelector" . | nindent 6 }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # Running agents hold the memory meanwhile. A slower rollout would collide with theirs, which takes the nodes in another order.
      maxUnavailable: 100%
  template:
    {{- include "p2pkv.keeperPod" $pod | nindent 4 }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "p2pkv.keeperLabels" . | nindent 4 }}
spec: # keepers use no network
  podSelector:
    matchLabels:
      {{- include "p2pkv.keeperSelector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
{{- end }}
{{- end }}
