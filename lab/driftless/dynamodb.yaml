name: to-dynamodb
src: { type: etcd, peers: ["http://etcd-east:2379"], prefix: /teleport, insecure: true }
dst: { type: dynamodb, table_name: teleport, region: us-west-2, endpoint: "http://dynamodb:8000", insecure: true }
journal: { key: "${file:/etc/driftless/journal.key}", max_bytes: 1GiB }
state_dir: /var/lib/driftless/dynamodb
listen: false
