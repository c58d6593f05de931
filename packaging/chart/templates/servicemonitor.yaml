{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "driftless.name" . }}
  labels:
    {{- include "driftless.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # Gives the metrics the label job="driftless", which the alerts in docs/reference/monitoring.md use.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "driftless.selector" . | nindent 6 }}
  endpoints:
    - port: http
{{- end }}
