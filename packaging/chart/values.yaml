# The configuration of driftless, as in clone.yaml. The chart sets `listen`, `state_dir` and `journal.max_bytes`.
config: {}
# The text of the standby's values for `teleport-cluster`, from `driftless init`: --set-file standby=clone-standby.yaml
standby: ""
# Instead of `config`: a Secret that holds the whole configuration under the key `clone.yaml`.
existingSecret: ""
# Secrets with passwords and certificates. The configuration finds each key of them at /secrets/SECRET/KEY.
secrets: []
# Environment variables, as in a pod, for `${VAR}` in the configuration.
env: []
envFrom: []
# Options of `driftless run`, such as [--log-format, json].
extraArgs: []

image:
  # The image that you have built with packaging/Dockerfile.
  repository: ""
  # The version of driftless if empty.
  tag: ""
  # Such as sha256:…; it takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
# Secrets with the login to the registry, such as [{ name: registry }].
imagePullSecrets: []

# One pod replicates. The others are passive, and one of them takes over if the first one fails.
replicas: 2
# `true` stops `driftless run`, and keeps the pods for commands that need it stopped.
paused: false

storage:
  # Size of each pod's volume, in Gi. You cannot change it after the installation.
  size: 20Gi
  # Storage class of the volumes; the cluster's default if empty.
  className: ""
# What differs from the chart's resources. The memory limit follows `config.memory`.
resources: {}

serviceAccount:
  # `false` uses the existing account `name`.
  create: true
  # The name of the other objects if empty.
  name: ""
  # Such as eks.amazonaws.com/role-arn for IRSA.
  annotations: {}
  labels: {}
  # driftless does not call Kubernetes, but a sidecar may.
  automount: false

service:
  annotations: {}
  labels: {}

podDisruptionBudget:
  enabled: true

serviceMonitor:
  # Lets the Prometheus Operator collect the metrics.
  enabled: false
  # The release's if empty.
  namespace: ""
  # Labels by which your Prometheus selects its monitors.
  labels: {}
  # The alerts need a scrape at least once a minute.
  interval: 30s
  scrapeTimeout: ""
  relabelings: []
  metricRelabelings: []

prometheusRule:
  # Gives the Prometheus Operator the alerts of monitoring/rules.yaml.
  enabled: false
  namespace: ""
  # Labels by which your Prometheus selects its rules.
  labels: {}
  # Alerts to leave out, such as [DriftlessDrillNeverPassed].
  disabled: []
  # Fields to change, such as { DriftlessReplicaBehind: { labels: { severity: critical } } }.
  overrides: {}

dashboard:
  # Puts monitoring/dashboard.json into a ConfigMap, for the sidecar of Grafana's chart.
  enabled: false
  namespace: ""
  labels: { grafana_dashboard: "1" }
  annotations: {}

networkPolicy:
  enabled: false
  # Who may read the metrics and the status page. By default the pods of this namespace; nobody if empty.
  from: [{ podSelector: {} }]
  # Egress rules for both backends, their credentials and `notify`; the chart adds DNS. Egress is not limited if empty.
  egress: []

drill:
  # Runs `driftless drill` in a CronJob.
  enabled: false
  # The image that you have built with packaging/Dockerfile.drill, with its tag.
  image: ""
  schedule: "17 3 * * *"
  # Options of `driftless drill`, such as [--license, /secrets/license/license.pem].
  args: []
  # For driftless and one auth server. They must fit on the node of pod 0.
  resources:
    requests: { cpu: 100m, memory: 512Mi }

nameOverride: ""
fullnameOverride: ""
# For all objects.
commonLabels: {}
commonAnnotations: {}
# More manifests, such as an ExternalSecret. They are templates.
extraObjects: []

# The following values are as in a pod. They also apply to the pods of the drill and of `helm test`.
podLabels: {}
podAnnotations: {}
# Both contexts meet the Pod Security Standard `restricted`. `null` removes a key.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65534
  runAsGroup: 65534
  fsGroup: 65534
  # Otherwise Kubernetes opens the journal to the group at each start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
extraVolumes: []
extraVolumeMounts: []
initContainers: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
terminationGracePeriodSeconds: 30
dnsConfig: {}
hostAliases: []

# These apply only to the StatefulSet, except that `helm test` obeys `nodeAffinity` too.
affinity: {}
# Over nodes and zones, where possible, if empty.
topologySpreadConstraints: []
extraContainers: []
# Not /readyz: it answers 503 on a passive process, and during the initial snapshot. Such a pod would block updates and
# drains. Alerts on `driftless_ready` say the same.
readinessProbe:
  httpGet: { path: /livez, port: http }
  periodSeconds: 5
livenessProbe:
  httpGet: { path: /livez, port: http }
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
startupProbe: {}
