{{- define "driftless.app" -}}
{{- .Values.nameOverride | default "driftless" | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The name of all objects. With `controller-revision-hash`, a StatefulSet's name has at most 52 characters. */}}
{{- define "driftless.name" -}}
{{- $app := include "driftless.app" . -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name $app) (contains $app .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "driftless.serviceAccount" -}}
{{- .Values.serviceAccount.name | default (ternary (include "driftless.name" .) "default" .Values.serviceAccount.create) -}}
{{- end }}

{{- define "driftless.image" -}}
{{- required "set image.repository to the image that you have built" .Values.image.repository -}}
:{{ .Values.image.tag | default .Chart.AppVersion }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- define "driftless.selector" -}}
app.kubernetes.io/name: {{ include "driftless.app" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The metadata of an object. Takes the root, and maps that may have its `name`, `namespace`, `labels` and `annotations`. */}}
{{- define "driftless.metadata" -}}
{{- $root := first . -}}
{{- $labels := dict
  "app.kubernetes.io/version" $root.Chart.AppVersion
  "app.kubernetes.io/managed-by" $root.Release.Service
  "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_") -}}
{{- $all := dict "labels" (merge $labels (include "driftless.selector" $root | fromYaml)) -}}
{{- $defaults := dict "name" (include "driftless.name" $root) "namespace" $root.Release.Namespace
  "labels" $root.Values.commonLabels "annotations" $root.Values.commonAnnotations -}}
{{- range append (rest .) $defaults -}}
{{- range $key, $value := pick . "name" "namespace" "labels" "annotations" -}}
{{- if $value }}{{ $all = merge $all (dict $key (deepCopy $value)) }}{{ end -}}
{{- end -}}
{{- end -}}
{{- toYaml $all -}}
{{- end }}

{{/*
The labels and annotations of a pod. Takes the root, a suffix, and the pod's own annotations. The suffix keeps the pods of
the drill and the test out of the Service and the disruption budget.
*/}}
{{- define "driftless.podMetadata" -}}
{{- $root := first . -}}
{{- $labels := include "driftless.selector" $root | fromYaml -}}
{{- $_ := set $labels "app.kubernetes.io/name" (print (include "driftless.app" $root) (index . 1)) -}}
labels:
  {{- merge $labels $root.Values.podLabels $root.Values.commonLabels | toYaml | nindent 2 }}
annotations:
  {{- merge (last .) $root.Values.podAnnotations | toYaml | nindent 2 }}
{{- end }}

{{/* Those of the given fields that are not empty. */}}
{{- define "driftless.fields" -}}
{{- range $key, $value := . }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The default limit of one journal: all journals together may fill 80 % of the volume. */}}
{{- define "driftless.journalLimit" -}}
{{- $journals := len (.Values.config.pipelines | default (list "one")) -}}
{{- div (mul (trimSuffix "Gi" .Values.storage.size) 1024 8) (mul 10 $journals) -}}MiB
{{- end }}

{{/*
The configuration file. Kubernetes reaches the health checks only if driftless listens on all addresses. `state_dir` is
a folder in the volume, so that driftless creates it with mode 0700.
*/}}
{{- define "driftless.config" -}}
{{- $defaults := dict "journal" (dict "max_bytes" (include "driftless.journalLimit" .)) -}}
{{- $required := dict "listen" "0.0.0.0:9464" "state_dir" "/var/lib/driftless/state" -}}
{{- if .Values.standby -}}
{{- $_ := set $required "standby" (dict "config" "clone-standby.yaml") -}}
{{- end -}}
{{- mustMergeOverwrite $defaults (deepCopy .Values.config) $required | toYaml -}}
{{- end }}

{{/* The MiB of a Kubernetes quantity of memory, rounded down. */}}
{{- define "driftless.mebibytes" -}}
{{- $text := toString . -}}
{{- $units := dict "" 1 "k" 1e3 "K" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := regexFind "[A-Za-z]*$" $text -}}
{{- if not (hasKey $units $unit) -}}
{{- fail (printf "cannot read the memory size %s; write it like 512Mi" $text) -}}
{{- end -}}
{{- divf (mulf (trimSuffix $unit $text) (get $units $unit)) 1048576 | int -}}
{{- end }}

{{/*
The memory limit is `memory`, 32 MiB for driftless itself, and 96 MiB for very large values and open files. The request
follows the limit, and the limit a higher request.
*/}}
{{- define "driftless.resources" -}}
{{- $memory := include "driftless.mebibytes" (.Values.config.memory | default "256MiB" | toString | nospace | trimSuffix "B") -}}
{{- $needed := add $memory 128 -}}
{{- $asked := include "driftless.mebibytes" (dig "requests" "memory" 0 .Values.resources | default 0) -}}
{{- $limit := dig "limits" "memory" "" .Values.resources | default (printf "%dMi" (max $needed $asked)) -}}
{{- if and (not .Values.existingSecret) (lt (int (include "driftless.mebibytes" $limit)) (int $needed)) -}}
{{- fail (printf "resources.limits.memory is %v, but `config.memory` needs %dMi; raise the limit, or set `config.memory` 128 MiB below it" $limit $needed) -}}
{{- end -}}
{{- $defaults := dict "requests" (dict "cpu" "100m" "memory" $limit) "limits" (dict "memory" $limit) -}}
{{- mustMergeOverwrite $defaults (deepCopy .Values.resources) | toYaml -}}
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
{{- include "driftless.fields" (pick .Values "envFrom" "securityContext") }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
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
  {{- with .Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* What all pods have in common. It ends with `volumes`, so that a caller can add some. */}}
{{- define "driftless.pod" -}}
serviceAccountName: {{ include "driftless.serviceAccount" . }}
automountServiceAccountToken: {{ .Values.serviceAccount.automount }}
terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
{{- include "driftless.fields" (dict "securityContext" .Values.podSecurityContext) }}
{{- include "driftless.fields" (pick .Values "imagePullSecrets" "initContainers" "dnsConfig" "hostAliases") }}
{{- include "driftless.fields" (pick .Values "nodeSelector" "tolerations" "priorityClassName") }}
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
  {{- with .Values.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
