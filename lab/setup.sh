#!/bin/sh
# Fills the lab's volumes at each `docker compose up`. Keys are made only once.
set -eu
umask 077

[ -s /safe/identity.txt ] || age-keygen -o /safe/identity.txt 2>/dev/null
age-keygen -y /safe/identity.txt >/config/recipient.txt
for key in /config/journal.key /config/topic.key; do
  [ -s "$key" ] || head -c 32 /dev/urandom | base64 >"$key"
done
# Copied and not mounted, because driftless distrusts a configuration that another user may write.
cp /lab/driftless/*.yaml /lab/teleport/*.yaml /config
chown -R 65534:65534 /config /safe
chown 65534:65534 /state
mkdir -p /bucket/data/backups /bucket/versions
