#!/usr/bin/env bash
# P9: proves that no secret leaks. Runs every test with full logs (-vvv) and keeps them. The tests plant secrets in
# keys, values, passwords and connection strings. This script then searches for them, with `strings`, in
#   all output of the program and the library, except what `--with-secrets` and `init --reverse` are asked to print,
#   the pages of the program (/metrics, /status.json, /readyz),
#   the logs of the PostgreSQL servers.
# The long tier with its small sizes is enough: a leak does not depend on a size.
# Argument: a folder that an earlier run kept (DRIFTLESS_KEEP_LOGS). Then it runs no test, and only searches there.
set -euo pipefail
cd "$(dirname "$0")/.."
export LC_ALL=C
work=$(mktemp -d)
chmod 755 "$work"
trap 'rm -rf "$work"' EXIT

# Every planted secret contains the word `planted-`. It can leak as text, in hexadecimal, as a list of numbers, or in
# base64, where it has three forms. Connection strings are found by their shape. Each test also searches the log of its
# own `run` for the same (crates/testkit/src/secrets.rs), which has neither a receipt nor the schemes below.
any_case='planted-|706c616e7465642d|112, ?108, ?97, ?110, ?116, ?101, ?100, ?45'
connection='postgres(ql)?://[^[:space:]]'
connection+='|(^|[^a-z_])(host|hostaddr|port|user|dbname|password)=[^[:space:]]+[[:space:]]+(host|hostaddr|port|user|dbname|password|passfile|sslmode)='
this_case='cGxhbnRlZC|BsYW50ZWQt|wbGFudGVkL|PRIVATE KEY'
# A planted word that is no secret. Logs and pages must contain it: this proves that the search covers them.
canary='planted-canary'
# An example in a message of driftless, and the schemes that `init` offers.
example='postgresql://user@host/database'
schemes='firestore://, postgresql://, etcd://'

# A receipt tells the operator the settings for teleport.yaml. They may have a connection string, but no planted secret.
receipt='^[^ ]*: ( {7}((change_feed_)?conn_string|audit_events_uri): |\{"event":"(receipt|steps|done)")'
setting='(conn_string|audit_events_uri)\\?"?: ?(\[[^]]*\]|\\?"[^"]*")'

# leaks FOLDER: prints each line that contains a secret, after the name of its file.
leaks() {
  find "$1" -type f -exec strings -f {} + | sed "s/$canary//g; s|$example||g; s|$schemes||g" >"$work/strings"
  {
    grep -aiE -e "$any_case" "$work/strings" || true
    grep -aE -e "$this_case" "$work/strings" || true
    sed -E "/$receipt/s/$setting//g" "$work/strings" | grep -aiE -e "$connection" || true
  } | sort -u
}

# First, check that the search finds each form.
mkdir "$work/spellings"
printf '%s\n' 'a Planted-word' '\x2F706C616E7465642D31' '[1, 112, 108, 97, 110, 116, 101, 100, 45]' \
  "$(printf '/planted-1' | base64)" "$(printf '..planted-1' | base64)" "$(printf '.planted-1' | base64)" \
  'of postgresql://u@h/d' 'of user=u dbname=d' 'of (HOST=h sslmode=prefer)' 'BEGIN PRIVATE KEY' "$canary planted-2" \
  'ERROR conn_string: "user=u dbname=d"' '       conn_string: "user=u password=planted-3"' \
  '  conn_string: "user=u dbname=d"' 'of postgresql://,h/d' \
  >"$work/spellings/each"
found=$(leaks "$work/spellings" | wc -l)
written=$(wc -l <"$work/spellings/each")
if [ "$found" -ne "$written" ]; then
  echo "the search finds $found of $written spellings of a secret" >&2
  exit 1
fi

kept=${1:-}
if [ -z "$kept" ]; then
  kept="$work/kept"
  mkdir "$kept"
  chmod 1777 "$kept"
  if ! DRIFTLESS_KEEP_LOGS="$kept" scripts/test.sh long; then
    trap - EXIT
    echo "a test has failed, so that what follows it was not run; the logs are in $kept" >&2
    exit 1
  fi
fi

# Then, check that the logs of servers and programs, and the pages, contain the canary.
missing=0
shopt -s nullglob
servers=("$kept"/server-*)
for log in "${servers[@]}"; do
  grep -qF "$canary" "$log" || { echo "$log does not show what was planted to be told" >&2; missing=1; }
done
[ "${#servers[@]}" -gt 0 ] || { echo "no server has left a log in $kept" >&2; missing=1; }
for kind in log pages; do
  grep -qF "$canary" "$kept"/driftless-*."$kind" /dev/null || { echo "no .$kind of a program shows what was planted to be told" >&2; missing=1; }
done
for page in /metrics /status.json /readyz; do
  grep -qF "GET $page" "$kept"/driftless-*.pages /dev/null || { echo "$page was not kept" >&2; missing=1; }
done
[ "$missing" -eq 0 ]

# Leave out what a test's own psql caused in a server's log, such as a statement that should fail. All other entries
# count, with all their lines.
searched="$work/searched"
cp -r "$kept" "$searched"
for log in "$searched"/server-*; do
  awk '/^20[0-9][0-9]-/ { skip = /\] \[psql\] / } !skip' "$log" >"$work/entries"
  mv "$work/entries" "$log"
done
leaks "$searched" >"$work/found"
hits=$(wc -l <"$work/found")
head -n 20 "$work/found" | cut -c1-300 >&2
count() { find "$searched" -type f -name "$1" | wc -l; }
echo "FIGURE secrets $(count 'driftless-*.log') logs of programs and library at -vvv, $(count '*.pages') of pages, $(count 'server-*') of servers, $(wc -l <"$work/strings") lines: $hits tell a planted key, value, password or connection string"
[ "$hits" -eq 0 ]
