{{- if eq (empty .Values.config) (empty .Values.existingSecret) }}
{{- fail "set either `config` or `existingSecret`" }}
{{- end }}
{{- if and .Values.standby .Values.existingSecret }}
{{- fail "`standby` needs `config`; with `existingSecret`, put the file into that Secret" }}
{{- end }}
{{- $image := include "driftless.image" . }}
{{- $resources := include "driftless.resources" . | fromYaml }}
{{- /* `promote` stops `run`. In the same container it would end together with `run`. */}}
{{- $annotations := dict "kubectl.kubernetes.io/default-container" "commands" }}
{{- if not .Values.existingSecret }}
{{- $_ := set $annotations "checksum/config" (include "driftless.config" . | sha256sum) }}
{{- end }}
# A StatefulSet, because each pod must keep its own volume: it has the journal, and the id by which a restarted
# pod continues at once.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "driftless.metadata" (list .) | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "driftless.name" . }}
  # With the default policy, a pod that cannot start would also block the update that corrects it.
  podManagementPolicy: Parallel
  # If driftless refuses a new configuration, it ends within seconds. The update then stops before the next pod.
  minReadySeconds: 15
  selector:
    matchLabels:
      {{- include "driftless.selector" . | nindent 6 }}
  template:
    metadata:
      {{- include "driftless.podMetadata" (list . "" $annotations) | nindent 6 }}
    spec:
      # Without this, `sleep` would be process 1, which ignores the signal to end.
      shareProcessNamespace: true
      containers:
        {{- if not .Values.paused }}
        - name: run
          image: {{ $image | quote }}
          args: {{ prepend .Values.extraArgs "run" | toJson }}
          {{- include "driftless.container" . | nindent 10 }}
          ports:
            - name: http
              containerPort: 9464
          {{- include "driftless.fields" (pick .Values "readinessProbe" "livenessProbe" "startupProbe") | trim | nindent 10 }}
          resources:
            {{- toYaml $resources | nindent 12 }}
        {{- end }}
        - name: commands
          image: {{ $image | quote }}
          command: [sleep, infinity]
          {{- include "driftless.container" . | nindent 10 }}
          resources:
            requests:
              cpu: 10m
              memory: 16Mi
            limits:
              {{- toYaml $resources.limits | nindent 14 }}
        {{- with .Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- include "driftless.fields" (pick .Values "affinity" "topologySpreadConstraints") | trim | nindent 6 }}
      {{- if not .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "driftless.selector" $ | nindent 14 }}
        {{- end }}
      {{- end }}
      {{- include "driftless.pod" . | nindent 6 }}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
