# Any etcd keys under a prefix. See docs/how-to/etcd.md.
name: mirror
src:
  type: etcd
  peers: ["https://etcd-a1:2379", "https://etcd-a2:2379", "https://etcd-a3:2379"]
  prefix: /app/
  tls_ca_file: /etc/driftless/etcd-a/ca.pem
  tls_cert_file: /etc/driftless/etcd-a/client.pem
  tls_key_file: /etc/driftless/etcd-a/client.key
  layout: raw
dst:
  type: etcd
  peers: ["https://etcd-b1:2379", "https://etcd-b2:2379", "https://etcd-b3:2379"]
  prefix: /app/
  tls_ca_file: /etc/driftless/etcd-b/ca.pem
  tls_cert_file: /etc/driftless/etcd-b/client.pem
  tls_key_file: /etc/driftless/etcd-b/client.key
  layout: raw
state_dir: /var/lib/driftless
