apiVersion: v1
kind: Service
metadata:
  {{- include "driftless.metadata" (list . .Values.service) | nindent 2 }}
spec:
  clusterIP: None
  # Prometheus must also reach a pod that is not ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "driftless.selector" . | nindent 4 }}
  ports:
    - name: http
      port: 9464
      targetPort: http
