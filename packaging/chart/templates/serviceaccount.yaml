{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "driftless.metadata" (list . .Values.serviceAccount) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
