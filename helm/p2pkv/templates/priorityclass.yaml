{{- if and (include "p2pkv.priorityClass" .) (not .Values.priorityClassName) }}
# Not system-node-critical, which GKE admits only in namespaces that have a quota for it.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "p2pkv.priorityClass" . }}
  labels:
    {{- include "p2pkv.labels" . | nindent 4 }}
value: 1000000000 # the highest below the system's classes
preemptionPolicy: Never # a cache must not displace the engines that it serves
description: Schedules p2pkv's pods before other pending pods, without preempting running ones.
{{- end }}
