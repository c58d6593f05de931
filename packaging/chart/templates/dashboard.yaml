{{- if .Values.dashboard.enabled }}
{{- $text := .Files.Get "monitoring/dashboard.json" | required "monitoring/dashboard.json is missing: copy the chart with `cp -rL`" }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "driftless.metadata" (list . .Values.dashboard (dict "name" (print (include "driftless.name" .) "-dashboard"))) | nindent 2 }}
data:
  driftless.json: |
    {{- trim $text | nindent 4 }}
{{- end }}
