{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "driftless.metadata" (list .) | nindent 2 }}
spec:
  maxUnavailable: 1
  # After `promote` no pod is ready. They must not keep a node from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "driftless.selector" . | nindent 6 }}
{{- end }}
