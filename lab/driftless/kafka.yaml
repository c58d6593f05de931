name: to-kafka
src: { type: etcd, peers: ["http://etcd-east:2379"], prefix: /teleport, insecure: true }
dst: { type: kafka, brokers: ["kafka:9092"], topic: teleport, key: "${file:/etc/driftless/topic.key}", insecure: true }
journal: { key: "${file:/etc/driftless/journal.key}", max_bytes: 1GiB }
state_dir: /var/lib/driftless/kafka
listen: false
