# Encrypted backups in a bucket, without a replica. See docs/how-to/backups.md.
name: cluster
src:
  type: sqlite
  path: /var/lib/teleport/backend  # the folder that holds sqlite.db
backup:
  uri: s3://acme-backups/teleport?region=eu-west-1
  # From `age-keygen -y identity.txt`. Keep it secret, and keep identity.txt on another machine.
  recipients: ["${file:/etc/driftless/backup.recipient}"]
  files: [/etc/teleport.yaml]
state_dir: /var/lib/driftless
journal:
  key: "${file:/etc/driftless/journal.key}"  # from `openssl rand -hex 32`
