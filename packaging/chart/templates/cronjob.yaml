{{- if .Values.drill.enabled }}
{{- $name := include "driftless.name" . }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "driftless.metadata" (list . (dict "name" (printf "%s-drill" ($name | trunc 46 | trimSuffix "-")))) | nindent 2 }}
spec:
  schedule: {{ .Values.drill.schedule | quote }}
  suspend: {{ .Values.paused }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 3600
      template:
        metadata:
          {{- include "driftless.podMetadata" (list . "-drill" dict) | nindent 10 }}
        spec:
          restartPolicy: Never
          # The pins and the time of the last drill are files in the volume of pod 0, which only its node can mount.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      statefulset.kubernetes.io/pod-name: {{ $name }}-0
          containers:
            - name: drill
              image: {{ required "set drill.image to an image of packaging/Dockerfile.drill" .Values.drill.image | quote }}
              command: [driftless, drill]
              args: {{ toJson .Values.drill.args }}
              {{- include "driftless.container" . | nindent 14 }}
                {{- $paths := list }}
                {{- range .Values.extraVolumeMounts }}{{ $paths = append $paths .mountPath }}{{ end }}
                {{- if not (has "/tmp" $paths) }}
                - name: drill-tmp
                  mountPath: /tmp
                {{- end }}
              resources:
                {{- toYaml .Values.drill.resources | nindent 16 }}
          {{- include "driftless.pod" . | nindent 10 }}
            - name: state
              persistentVolumeClaim:
                claimName: state-{{ $name }}-0
            - name: drill-tmp
              emptyDir: {}
{{- end }}
