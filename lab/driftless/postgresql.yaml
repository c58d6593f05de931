name: to-postgresql
src: { type: etcd, peers: ["http://etcd-east:2379"], prefix: /teleport, insecure: true }
dst: { type: postgresql, conn_string: "postgresql://postgres@postgresql/teleport?sslmode=disable" }
journal: { key: "${file:/etc/driftless/journal.key}", max_bytes: 1GiB }
state_dir: /var/lib/driftless/postgresql
listen: false
