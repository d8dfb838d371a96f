{{- if and (include "p2pkv.priorityClass" .) (not .Values.priorityClassName) }}
# Not system-node-critical, which GKE admits only in namespaces that have a quota for it.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "p2pkv.priorityClass" . }}
  labels:
    {{- include "p2pkv.labels" . | nindent 4 }}
value: 1000000000 # the highest below the system's classes
description: Lets a replaced p2pkv pod reclaim its memory from a pod that was scheduled in the meantime.
{{- end }}
