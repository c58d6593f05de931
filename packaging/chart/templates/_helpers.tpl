{{/* The name of all objects. With `controller-revision-hash`, a StatefulSet's name has at most 52 characters. */}}
{{- define "driftless.name" -}}
{{- $name := ternary .Release.Name (printf "%s-driftless" .Release.Name) (contains "driftless" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "driftless.selector" -}}
app.kubernetes.io/name: driftless
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "driftless.labels" -}}
{{ include "driftless.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/*
The configuration file. All journals together may fill 80 % of the volume. Kubernetes reaches the health checks only if
driftless listens on all addresses. `state_dir` is a folder in the volume, so that driftless creates it with mode 0700.
*/}}
{{- define "driftless.config" -}}
{{- $journals := len (.Values.config.pipelines | default (list "one")) -}}
{{- $mebibytes := div (mul (trimSuffix "Gi" .Values.storage.size) 1024 8) (mul 10 $journals) -}}
{{- $defaults := dict "journal" (dict "max_bytes" (printf "%dMiB" $mebibytes)) -}}
{{- $required := dict "listen" "0.0.0.0:9464" "state_dir" "/var/lib/driftless/state" -}}
{{- if .Values.standby -}}
{{- $_ := set $required "standby" (dict "config" "clone-standby.yaml") -}}
{{- end -}}
{{- mustMergeOverwrite $defaults (deepCopy .Values.config) $required | toYaml -}}
{{- end }}

{{/* The memory limit: `memory`, 32 MiB for driftless itself, and 96 MiB for very large values and open files. */}}
{{- define "driftless.memory" -}}
{{- $memory := .Values.config.memory | default "256MiB" -}}
{{- $unit := ternary 1024 1 (hasSuffix "GiB" $memory) -}}
{{- add (mul (regexFind "^[0-9]+" $memory) $unit) 128 -}}Mi
{{- end }}

{{/* What all containers have in common. It ends with `volumeMounts`, so that a caller can add some. */}}
{{- define "driftless.container" -}}
env:
  - name: DRIFTLESS_CONFIG
    value: /etc/driftless/clone.yaml
  # For the download of a backup.
  - name: TMPDIR
    value: /var/lib/driftless
  {{- with .Values.env }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
  - name: config
    mountPath: /etc/driftless
    readOnly: true
  - name: state
    mountPath: /var/lib/driftless
  {{- range $index, $name := .Values.secrets }}
  - name: secret-{{ $index }}
    mountPath: /secrets/{{ $name }}
    readOnly: true
  {{- end }}
{{- end }}

{{/* What all pods have in common. It ends with `volumes`, so that a caller can add some. */}}
{{- define "driftless.pod" -}}
serviceAccountName: {{ .Values.serviceAccount.name | default (include "driftless.name" .) }}
automountServiceAccountToken: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65534
  runAsGroup: 65534
  fsGroup: 65534
  # Otherwise Kubernetes opens the journal to the group at each start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
volumes:
  - name: config
    secret:
      secretName: {{ .Values.existingSecret | default (include "driftless.name" .) }}
      defaultMode: 0440
  {{- range $index, $name := .Values.secrets }}
  - name: secret-{{ $index }}
    secret:
      secretName: {{ $name }}
      defaultMode: 0440
  {{- end }}
{{- end }}
