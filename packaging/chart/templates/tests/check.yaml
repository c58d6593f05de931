# `helm test` checks both backends with the configuration, credentials and network policy of the other pods.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "driftless.name" . }}-test
  namespace: {{ .Release.Namespace | quote }}
  {{- include "driftless.podMetadata" (list . "-test" (dict "helm.sh/hook" "test")) | nindent 2 }}
spec:
  restartPolicy: Never
  {{- /* The other pods' anti-affinity might leave no node for this one. */}}
  {{- with pick .Values.affinity "nodeAffinity" }}
  affinity:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: check
      image: {{ include "driftless.image" . | quote }}
      args: [check]
      {{- include "driftless.container" . | nindent 6 }}
      resources:
        {{- include "driftless.resources" . | nindent 8 }}
  {{- include "driftless.pod" . | nindent 2 }}
    - name: state
      emptyDir: {}
