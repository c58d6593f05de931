{{- if eq (empty .Values.config) (empty .Values.existingSecret) }}
{{- fail "set either `config` or `existingSecret`" }}
{{- end }}
{{- if and .Values.standby .Values.existingSecret }}
{{- fail "`standby` needs `config`; with `existingSecret`, put the file into that Secret" }}
{{- end }}
{{- $repository := required "set image.repository to the image that you have built" .Values.image.repository }}
{{- $image := printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) }}
{{- $memory := include "driftless.memory" . }}
{{- $resources := dict "requests" (dict "cpu" "100m" "memory" $memory) "limits" (dict "memory" $memory) }}
{{- $resources = mustMergeOverwrite $resources (deepCopy .Values.resources) }}
# A StatefulSet, because each replica must keep its own volume: it has the journal, and the id by which a restarted
# replica continues at once.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "driftless.name" . }}
  labels:
    {{- include "driftless.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "driftless.name" . }}
  # With the default policy, a replica that cannot start would also block the update that corrects it.
  podManagementPolicy: Parallel
  # If driftless refuses a new configuration, it ends within seconds. The update then stops before the next replica.
  minReadySeconds: 15
  selector:
    matchLabels:
      {{- include "driftless.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "driftless.selector" . | nindent 8 }}
      annotations:
        # `promote` stops `run`. In the same container it would end together with `run`.
        kubectl.kubernetes.io/default-container: commands
        {{- if not .Values.existingSecret }}
        checksum/config: {{ include "driftless.config" . | sha256sum }}
        {{- end }}
    spec:
      # Without this, `sleep` would be process 1, which ignores the signal to end.
      shareProcessNamespace: true
      containers:
        {{- if not .Values.paused }}
        - name: run
          image: {{ $image | quote }}
          args: [run]
          {{- include "driftless.container" . | nindent 10 }}
          ports:
            - name: http
              containerPort: 9464
          # Not /readyz: it answers 503 on a passive process, and during the initial snapshot. Such a pod would block updates and
          # drains. Alerts on `driftless_ready` say the same.
          readinessProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 5
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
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
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "driftless.selector" $ | nindent 14 }}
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
