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

image:
  # The image that you have built with packaging/Dockerfile.
  repository: ""
  # The version of driftless if empty.
  tag: ""
  # Secrets with the login to the registry, such as [{ name: registry }].
  pullSecrets: []

# One replica copies. The others stand by, and one of them takes over if the first one fails.
replicas: 2
# `true` stops `driftless run`, and keeps the pods for commands that need it stopped.
paused: false

storage:
  # Size of each replica's volume, in Gi. You cannot change it after the installation.
  size: 20Gi
  # Storage class of the volumes; the cluster's default if empty.
  className: ""
# What differs from the chart's resources. The memory limit follows `config.memory`.
resources: {}

serviceAccount:
  # An existing service account. The chart creates one if this is empty.
  name: ""
  # Annotations of the created one, such as eks.amazonaws.com/role-arn for IRSA.
  annotations: {}

serviceMonitor:
  # Lets the Prometheus Operator collect the metrics.
  enabled: false
  # Labels by which your Prometheus selects its monitors.
  labels: {}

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

# Where the pods may run, as in a pod.
nodeSelector: {}
tolerations: []
