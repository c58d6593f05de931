#!/usr/bin/env bash
# Times the move of a database of 2 GB with 20 indexes: driftless beside `pgcopydb clone` and `pg_dump` with `pg_restore`.
# Each is done when the replica has all rows, indexes, foreign keys and statistics. The servers sync to disk.
# DRIFTLESS names the program, ROUNDS the number of rounds, ROWS the rows of each of the four tables.
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/needs.sh peers
[ -n "${DRIFTLESS:-}" ] || cargo build --locked --release
program=$(realpath "${DRIFTLESS:-${CARGO_TARGET_DIR:-target}/release/driftless}")
PATH=${DRIFTLESS_TEST_PG_BIN:-$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)}:$PATH
table_rows=${ROWS:-1000000}
folder=$(mktemp -d)
cd "$folder"
as_owner=()
if [ "$(id -u)" -eq 0 ]; then
  as_owner=(setpriv --reuid=65534 --regid=65534 --clear-groups)
  chown 65534 .
fi
finish() {
  jobs -p | xargs -r kill
  for data in "$folder"/data*; do "${as_owner[@]}" pg_ctl -s -D "$data" -m immediate stop; done
  rm -rf "$folder"
}
trap finish EXIT
for port in 25431 25432; do
  "${as_owner[@]}" initdb -D "data$port" -U postgres -A trust -E UTF8 --locale=C >/dev/null
  "${as_owner[@]}" pg_ctl -s -D "data$port" -l "data$port/log" start \
    -o "-p $port -k $folder -c wal_level=logical -c shared_buffers=512MB -c max_wal_size=8GB -c autovacuum=off"
done
source=postgresql://postgres@127.0.0.1:25431/postgres
admin=postgresql://postgres@127.0.0.1:25432/postgres
replica=postgresql://postgres@127.0.0.1:25432/replica
sql() { psql -XAtq -v ON_ERROR_STOP=1 "$1" <<<"$2"; }

for n in 1 2 3 4; do
  sql $source "create table t$n as select i::int8 id, (i * 7919::int8) % 100000 + 1 parent, gen_random_uuid() token,
      now() - random() * interval '900 days' as at, md5(i::text) mail, (random() * 1e4)::numeric(12, 2) price,
      repeat(md5(random()::text), 12) note from generate_series(1, $table_rows) i;
    alter table t$n add primary key (id), add unique (token); alter table t$n add foreign key (parent) references t1;
    create index on t$n (parent); create index on t$n (at); create index on t$n (mail); vacuum freeze analyze t$n"
done
objects="select count(*) from pg_indexes where schemaname = 'public'; select count(*) from pg_stats where schemaname = 'public';
  select count(*) from pg_constraint where contype = 'f' and connamespace = 'public'::regnamespace"
rows="select count(*), sum(price), sum(hashtext(note)) from (table t1 union all table t2 union all table t3 union all table t4) t"
wanted_objects=$(sql $source "$objects") wanted_rows=$(sql $source "$rows; checkpoint")
cat >clone.yaml <<EOF
name: move
state_dir: $folder/scratch
src: { type: postgresql, conn_string: "$source", layout: raw, tables: ["public.*"] }
dst: { type: postgresql, conn_string: "$replica", layout: raw }
EOF

by_driftless() {
  "$program" run -c clone.yaml &
  until grep -q 'the replica is consistent' log && [ "$(sql $replica "$objects")" = "$wanted_objects" ]; do
    kill -0 $! || return
    sleep 0.2
  done
  kill $! && wait $! && "$program" forget --slot-only -c clone.yaml -p move
}
by_pgcopydb() { pgcopydb clone --source $source --target $replica --dir scratch --table-jobs 4 --index-jobs 4; }
# pg_restore cannot run several jobs from a pipe.
by_pg_restore() { pg_dump -Fd -Z0 -j4 --no-sync -f scratch $source && pg_restore -j4 -d $replica scratch && vacuumdb -Zj4 $replica; }

# record PROGRAM MILLISECONDS: adds a line to the results of scripts/bench.sh, as crates/testkit/src/bench.rs does.
record() {
  local case='"bench":"peers","setup":"postgresql","work":"the move of a database"'
  printf '{%s,"items":%d,"program":"%s","seconds":%de-3}\n' "$case" "$((4 * table_rows))" "$1" "$2" >>"${DRIFTLESS_BENCH_RESULTS:-/dev/null}"
}

for round in $(seq "${ROUNDS:-3}"); do
  line="move round $round, $(sql $source "select pg_size_pretty(4 * pg_table_size('t1'))") of rows:"
  for tool in driftless pgcopydb pg_restore; do
    rm -rf scratch
    sql $admin "create database replica; checkpoint"
    begun=$(date +%s%3N)
    "by_$tool" >log 2>&1 || { tail log >&2; exit 1; }
    took=$(($(date +%s%3N) - begun))
    line+=" $tool $took ms"
    record "$tool" "$took"
    [ "$(sql $replica "$objects; $rows")" = "$wanted_objects"$'\n'"$wanted_rows" ] || { echo "$tool: the replica differs" >&2; exit 1; }
    sql $admin "drop database replica (force)"
  done
  echo "$line"
done
