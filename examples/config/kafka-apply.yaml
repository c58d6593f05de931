# A Kafka topic into a replica. See docs/how-to/kafka.md.
name: standby
src:
  type: kafka
  brokers: ["kafka-1:9093"]
  topic: teleport.backend
dst:
  type: dynamodb
  region: us-west-2
  table_name: teleport
state_dir: /var/lib/driftless
