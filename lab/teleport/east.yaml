# east.yaml and west.yaml differ only in the address of the backend.
version: v3
teleport:
  data_dir: /var/lib/teleport
  storage:
    type: etcd
    peers: ["http://etcd-east:2379"]
    prefix: /teleport
    insecure: true
auth_service:
  cluster_name: lab.example.com
  listen_addr: 0.0.0.0:3025
  proxy_listener_mode: multiplex
proxy_service:
  web_listen_addr: 0.0.0.0:3080
  public_addr: localhost:3080
ssh_service:
  enabled: false
