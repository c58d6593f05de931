# The lab: a Teleport cluster in the region "east", and its replica in "west". docs/tutorials/lab.md walks through a
# failover, and says how this file was tested.
#
#   docker compose up --detach --wait
#
# Not for production: the backends have no TLS and no logins. Ports are published on 127.0.0.1 only.
name: driftless-lab

x-etcd: &etcd
  image: gcr.io/etcd-development/etcd:v3.6.15
  command: [etcd, --data-dir=/data, "--listen-client-urls=http://0.0.0.0:2379", "--listen-peer-urls=http://0.0.0.0:2380"]
  healthcheck: { test: [CMD, etcdctl, endpoint, health], interval: 2s, retries: 30 }

x-teleport: &teleport
  image: &teleport-image public.ecr.aws/gravitational/teleport-distroless:${TELEPORT_VERSION:-18.7.6}
  environment: { TELEPORT_CONFIG_FILE: /etc/teleport/teleport.yaml }
  # Both regions use one port, which stands in for moving the DNS name.
  ports: ["127.0.0.1:3080:3080"]
  healthcheck: { test: [CMD, tctl, status], interval: 5s, retries: 30 }

x-driftless: &driftless
  # The service `driftless` builds it.
  image: driftless-lab
  pull_policy: never
  environment:
    DRIFTLESS_CONFIG: /etc/driftless/clone.yaml
    AWS_ACCESS_KEY_ID: &access-key lab
    AWS_SECRET_ACCESS_KEY: &secret-key not-a-secret
  volumes: ["config:/etc/driftless:ro", "state:/var/lib/driftless"]

services:
  # East: the live cluster.
  etcd-east:
    <<: *etcd
    environment: { ETCD_NAME: east, ETCD_ADVERTISE_CLIENT_URLS: "http://etcd-east:2379", ETCD_INITIAL_CLUSTER_TOKEN: east }
    volumes: ["etcd-east:/data"]

  teleport-east:
    <<: *teleport
    hostname: teleport-east
    volumes:
      - ./lab/teleport/east.yaml:/etc/teleport/teleport.yaml:ro
      - teleport-east:/var/lib/teleport
      - laptop:/laptop
    depends_on:
      etcd-east: { condition: service_healthy }

  # West: the replica, driftless, and a standby that can start only after `promote`.
  etcd-west:
    <<: *etcd
    environment: { ETCD_NAME: west, ETCD_ADVERTISE_CLIENT_URLS: "http://etcd-west:2379", ETCD_INITIAL_CLUSTER_TOKEN: west }
    volumes: ["etcd-west:/data"]

  driftless:
    <<: *driftless
    build: { context: ., dockerfile: packaging/Dockerfile }
    hostname: driftless
    command: [run]
    ports: ["127.0.0.1:9464:9464"]
    depends_on:
      bucket: { condition: service_started }
      etcd-west: { condition: service_healthy }
      setup: { condition: service_completed_successfully }
      teleport-east: { condition: service_healthy }

  gate:
    <<: *driftless
    profiles: [standby]
    command: [gate]

  teleport-west:
    <<: *teleport
    profiles: [standby]
    hostname: teleport-west
    volumes:
      - ./lab/teleport/west.yaml:/etc/teleport/teleport.yaml:ro
      - teleport-west:/var/lib/teleport
    depends_on:
      gate: { condition: service_completed_successfully }

  # Your terminal: `docker compose run --rm cli status`. Of all that run driftless, it alone can decrypt the backups.
  cli:
    <<: *driftless
    profiles: [cli]
    volumes: ["config:/etc/driftless:ro", "state:/var/lib/driftless", "safe:/safe:ro"]

  # A user with nothing but her certificate. On an auth server, tctl would act as the administrator.
  alice:
    image: *teleport-image
    profiles: [cli]
    entrypoint: [tctl, --identity=/laptop/alice.pem]
    volumes: ["laptop:/laptop:ro"]

  # Outside of both regions.
  setup:
    build: lab
    command: [sh, /lab/setup.sh]
    volumes: ["./lab:/lab:ro", "config:/config", "state:/state", "safe:/safe", "bucket:/bucket"]

  bucket:
    image: versity/versitygw:v1.8.0
    command: [--port, ":9000", posix, --versioning-dir, /bucket/versions, /bucket/data]
    environment: { ROOT_ACCESS_KEY: *access-key, ROOT_SECRET_KEY: *secret-key }
    volumes: ["bucket:/bucket"]
    depends_on:
      setup: { condition: service_completed_successfully }

  prometheus:
    image: prom/prometheus:v3.5.0
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./lab/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./monitoring/rules.yaml:/etc/prometheus/rules.yaml:ro

  grafana:
    image: grafana/grafana:12.1.1
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./lab/grafana/datasources.yaml:/etc/grafana/provisioning/datasources/lab.yaml:ro
      - ./lab/grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/lab.yaml:ro
      - ./monitoring/dashboard.json:/etc/grafana/dashboards/driftless.json:ro

  # Each of these profiles adds another replica of east.
  postgresql:
    image: postgres:15-bookworm
    profiles: [postgresql]
    environment: { POSTGRES_HOST_AUTH_METHOD: trust }
    volumes: ["postgresql:/var/lib/postgresql/data"]

  to-postgresql:
    <<: *driftless
    profiles: [postgresql]
    command: [run, -c, /etc/driftless/postgresql.yaml]
    depends_on: [driftless, postgresql]

  dynamodb:
    image: amazon/dynamodb-local:3.1.0
    profiles: [dynamodb]
    command: [-jar, DynamoDBLocal.jar, -inMemory, -sharedDb, -disableTelemetry]

  to-dynamodb:
    <<: *driftless
    profiles: [dynamodb]
    command: [run, -c, /etc/driftless/dynamodb.yaml]
    depends_on: [driftless, dynamodb]

  kafka:
    image: apache/kafka:4.3.1
    profiles: [kafka]
    environment:
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1

  to-kafka:
    <<: *driftless
    profiles: [kafka]
    command: [run, -c, /etc/driftless/kafka.yaml]
    depends_on: [driftless, kafka]

volumes:
  bucket:
  config:
  etcd-east:
  etcd-west:
  laptop:
  postgresql:
  safe:
  state:
  teleport-east:
  teleport-west:
