# A cluster's state into a Kafka topic. See docs/how-to/kafka.md.
# Whoever reads the topic has the cluster's private keys: see "Protect the topic" there.
name: capture
src:
  type: postgresql
  conn_string: postgresql://teleport@db-1/teleport?sslmode=verify-full&passfile=/etc/driftless/pgpass
dst:
  type: kafka
  brokers: ["kafka-1:9093"]
  topic: teleport.backend
state_dir: /var/lib/driftless
journal:
  key: "${file:/etc/driftless/journal.key}"  # from `openssl rand -hex 32`
