# A test cluster that follows production, without its secrets. See docs/reference/filters.md.
name: test
src:
  type: postgresql
  conn_string: postgresql://teleport@db-1/teleport?sslmode=verify-full&passfile=/etc/driftless/pgpass
dst:
  type: sqlite
  path: /srv/test/backend
profile: test-cluster
state_dir: /var/lib/driftless
journal:
  key: "${file:/etc/driftless/journal.key}"  # from `openssl rand -hex 32`
