{{- if .Values.priorityClass.create }}
{{- $name := include "tierkeep.priorityClass" . }}
{{- $there := lookup "scheduling.k8s.io/v1" "PriorityClass" "" $name }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ $name }}
  labels:
    {{- include "tierkeep.labels" . | nindent 4 }}
value: {{ .Values.priorityClass.value | int64 }}
globalDefault: false
{{- /* Kubernetes refuses to change the policy of a class that exists. */}}
{{- if eq (get $there "preemptionPolicy" | default "Never") "Never" }}
# An agent waits for room: no trainer is put off its node for one.
preemptionPolicy: Never
{{- end }}
description: Agents that hold training state, before the trainers whose state it is
{{- end }}
