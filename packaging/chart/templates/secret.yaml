{{- if not .Values.existingSecret }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "driftless.metadata" (list .) | nindent 2 }}
stringData:
  clone.yaml: |
    {{- include "driftless.config" . | nindent 4 }}
  {{- with .Values.standby }}
  clone-standby.yaml: {{ toJson . }}
  {{- end }}
{{- end }}
