# A cluster's state on PostgreSQL, into a second server. See docs/tutorials/getting-started.md.
name: cluster
src:
  type: postgresql
  conn_string: postgresql://teleport@db-1/teleport?sslmode=verify-full&passfile=/etc/driftless/pgpass
dst:
  type: postgresql
  conn_string: postgresql://teleport@db-2/teleport?sslmode=verify-full&passfile=/etc/driftless/pgpass
state_dir: /var/lib/driftless
journal:
  key: "${file:/etc/driftless/journal.key}"  # from `openssl rand -hex 32`
