# Two PostgreSQL servers. One password comes from a file, the other one from a variable.
config:
  name: cluster
  src:
    type: postgresql
    conn_string: host=db-1 dbname=teleport user=replica password='${file:/secrets/db-1/password}'
  dst:
    type: postgresql
    conn_string: host=db-2 dbname=teleport user=replica password='${DB_2_PASSWORD}'
  journal: { enabled: true }
secrets: [db-1]
env:
  - name: DB_2_PASSWORD
    valueFrom: { secretKeyRef: { name: db-2, key: password } }
image:
  repository: registry.example.com/driftless
  tag: "0.1.0"
imagePullSecrets: [{ name: registry }]
storage: { size: 50Gi, className: fast }
resources: { requests: { cpu: "1" } }
nodeSelector: { kubernetes.io/arch: amd64 }
tolerations: [{ key: dedicated, value: teleport, effect: NoSchedule }]
