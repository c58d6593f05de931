{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "driftless.metadata" (list . .Values.serviceMonitor) | nindent 2 }}
spec:
  namespaceSelector:
    matchNames: [{{ .Release.Namespace | quote }}]
  selector:
    matchLabels:
      {{- include "driftless.selector" . | nindent 6 }}
  endpoints:
    - port: http
      {{- include "driftless.fields" (pick .Values.serviceMonitor "interval" "scrapeTimeout" "metricRelabelings") | trim | nindent 6 }}
      relabelings:
        # The alerts need this job. They name the instance, and a pod keeps its name longer than its address.
        - { action: replace, targetLabel: job, replacement: driftless }
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
        {{- with .Values.serviceMonitor.relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
