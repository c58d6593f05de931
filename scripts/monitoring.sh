#!/usr/bin/env bash
# Checks the alert rules and the dashboard: promtool tests the rules, and docs/reference/monitoring.md must name each of their
# metrics and each alert.
set -euo pipefail
cd "$(dirname "$0")/.."

if ! command -v promtool >/dev/null 2>&1; then
  echo "promtool is missing: install Prometheus, or run scripts/needs.sh monitoring" >&2
  exit 1
fi

rules=monitoring/rules.yaml
document=docs/reference/monitoring.md
promtool check rules "$rules"
promtool test rules monitoring/rules.test.yaml

failed=0
# described FILE NAME…: whether the document has each name in backticks.
described() {
  local name
  for name in "${@:2}"; do
    grep -qF "\`$name\`" "$document" && continue
    echo "$1: $document does not name $name" >&2
    failed=1
  done
}
for file in "$rules" monitoring/dashboard.json; do
  mapfile -t metrics < <(grep -ohE 'driftless_[a-z_]+' "$file" | sort -u)
  described "$file" "${metrics[@]}"
done
mapfile -t alerts < <(sed -n 's/.*- alert: //p' "$rules")
described "$rules" "${alerts[@]}"
exit "$failed"
