{{- if not .Values.existingSecret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "driftless.name" . }}
  labels:
    {{- include "driftless.labels" . | nindent 4 }}
stringData:
  clone.yaml: |
    {{- include "driftless.config" . | nindent 4 }}
  {{- with .Values.standby }}
  clone-standby.yaml: {{ toJson . }}
  {{- end }}
{{- end }}
