# Every optional object, and the usual values of a chart. tests/teleport/release.py installs this.
config:
  name: cluster
  src: { type: dynamodb, table_name: teleport, region: us-east-1 }
  dst: { type: dynamodb, table_name: teleport, region: eu-west-1 }
image:
  repository: registry.example.com/driftless
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  pullPolicy: Always
imagePullSecrets: [{ name: registry }]
secrets: [license]
envFrom: [{ configMapRef: { name: proxy } }]
extraArgs: [--log-format, json]
drill: { enabled: true, image: "registry.example.com/driftless-drill:0.1.0" }
serviceAccount: { name: replication }
service: { annotations: { example.com/port: "9464" } }
serviceMonitor:
  enabled: true
  labels: { release: prometheus }
  scrapeTimeout: 5s
  relabelings: [{ action: replace, targetLabel: region, replacement: eu-west-1 }]
  metricRelabelings: [{ action: labeldrop, regex: endpoint }]
prometheusRule:
  enabled: true
  labels: { release: prometheus }
  disabled: [DriftlessSourceKeepsWal]
  overrides: { DriftlessReplicaBehind: { labels: { severity: critical } } }
dashboard: { enabled: true, annotations: { grafana_folder: Teleport } }
networkPolicy:
  enabled: true
  from: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }]
  egress: [{ ports: [{ port: 443, protocol: TCP }] }]
nameOverride: recovery
fullnameOverride: dr
commonLabels: { team: access }
commonAnnotations: { example.com/owner: access }
podLabels: { tier: critical }
podAnnotations: { example.com/logs: json }
podSecurityContext: { runAsUser: 1000 }
securityContext: { runAsGroup: 1000 }
extraVolumes: [{ name: tmp, emptyDir: {} }]
extraVolumeMounts: [{ name: tmp, mountPath: /tmp }]
initContainers:
  - name: prepare
    image: registry.example.com/prepare:1
    securityContext: &restricted { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
extraContainers: [{ name: logs, image: "registry.example.com/logs:1", securityContext: *restricted }]
nodeSelector: { kubernetes.io/os: linux }
priorityClassName: recovery
terminationGracePeriodSeconds: 60
dnsConfig: { options: [{ name: ndots, value: "2" }] }
hostAliases: [{ ip: 192.0.2.7, hostnames: [proxy.example.com] }]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{ matchExpressions: [{ key: spot, operator: DoesNotExist }] }]
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: DoNotSchedule
    labelSelector: { matchLabels: { app.kubernetes.io/name: recovery } }
startupProbe: { httpGet: { path: /livez, port: http }, failureThreshold: 30 }
extraObjects:
  - apiVersion: scheduling.k8s.io/v1
    kind: PriorityClass
    metadata: { name: recovery }
    value: 1000
  - apiVersion: v1
    kind: ConfigMap
    metadata: { name: proxy, namespace: "{{ .Release.Namespace }}" }
    data: { HTTPS_PROXY: "http://proxy.example.com:443" }
