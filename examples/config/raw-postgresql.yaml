# Any PostgreSQL tables. See docs/how-to/postgresql.md.
name: shop
src:
  type: postgresql
  conn_string: postgresql://driftless@db-1/shop?sslmode=verify-full&passfile=/etc/driftless/pgpass
  layout: raw
  tables: ["public.*"]
dst:
  type: postgresql
  conn_string: postgresql://driftless@db-2/shop?sslmode=verify-full&passfile=/etc/driftless/pgpass
  layout: raw
state_dir: /var/lib/driftless
