name: cluster
src: { type: etcd, peers: ["http://etcd-east:2379"], prefix: /teleport, insecure: true }
dst: { type: etcd, peers: ["http://etcd-west:2379"], prefix: /teleport, insecure: true }
standby: { config: west.yaml }
journal: { key: "${file:/etc/driftless/journal.key}", max_bytes: 1GiB }
backup:
  uri: s3://backups/lab?region=us-east-1&endpoint=http://bucket:9000&insecure=true
  recipients: ["${file:/etc/driftless/recipient.txt}"]
  files: [/etc/driftless/east.yaml]
state_dir: /var/lib/driftless/cluster
listen: 0.0.0.0:9464
