# A migration from SQLite to PostgreSQL. See docs/how-to/move-a-cluster.md.
name: cluster
src:
  type: sqlite
  path: /var/lib/teleport/backend  # the folder that holds sqlite.db
dst:
  type: postgresql
  conn_string: postgresql://teleport@db-2/teleport?sslmode=verify-full&passfile=/etc/driftless/pgpass
state_dir: /var/lib/driftless
journal:
  key: "${file:/etc/driftless/journal.key}"  # from `openssl rand -hex 32`
