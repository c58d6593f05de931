#!/usr/bin/env bash
# Proves every claim at full size, each with a command of its own. This is the code of the tests in a release build,
# with larger sizes (the feature `prove`, see crates/testkit/src/test_size.rs). Prints one line per figure, and one per proof.
# After a failure it continues with the next proof, and fails at the end. Arguments choose proofs by number (3.4 3.5).
set -uo pipefail
cd "$(dirname "$0")/.."

logs="${CARGO_TARGET_DIR:-$PWD/target}/prove"
mkdir -p "$logs"
wanted=("$@")
failed=0
known=()

# prove NUMBER NAME COMMAND…: runs the command. Its figures are the lines of output that begin with PROVE.
prove() {
  local number=$1 name=$2 log="$logs/$1-$2.log" begun=$SECONDS verdict=ok
  shift 2
  if [ "${#wanted[@]}" -gt 0 ] && [[ " ${wanted[*]} " != *" $number "* ]]; then
    return
  fi
  known+=("$number")
  "$@" 2>&1 | tee "$log" | grep --line-buffered '^PROVE '
  local status=${PIPESTATUS[0]}
  # Cargo also succeeds if no test has the wanted name.
  if [ "$status" -ne 0 ]; then
    verdict="FAILED (exit $status), see $log"
  elif ! grep -q '^PROVE ' "$log"; then
    verdict="FAILED: it printed no figure, see $log"
  fi
  [ "$verdict" = ok ] || failed=1
  echo "PROVE $number $name $verdict in $((SECONDS - begun)) s"
}

# tests TEXT [BACKEND]: runs the tests of the program, or of a backend, whose names contain the text. Runs one at a time,
# and shows their output.
tests() { cargo test --locked --release --features prove --test "${2:-it}" -- "$1" --include-ignored --nocapture --test-threads=1; }

page() { scripts/needs.sh browser && tests prove::page::; }
package() { scripts/needs.sh build packages && scripts/dist.sh && scripts/package_test.sh; }
chart() { scripts/needs.sh monitoring && scripts/chart.sh && tests/teleport/run.sh Release; }
clouds() { scripts/needs.sh azure && tests prove::objects::other_clouds; }
types() { tests dynamodb::types && tests types:: dynamodb; }
kafka_connect() { scripts/jars.sh connect connect && tests prove::kafka::connect; }
lab() { scripts/needs.sh monitoring && tests/teleport/run.sh Lab; }

echo "driftless $(git rev-parse --short HEAD 2>/dev/null), $(rustc --version), $(nproc) cores, load $(cut -d' ' -f1 /proc/loadavg)"
prove 3.1 fresh-clone scripts/fresh.sh
prove 3.2 routes tests prove::routes::
prove 3.3 kills tests prove::kills::
prove 3.4 pgbench tests prove::raw::pgbench
prove 3.5 huge-transaction tests prove::raw::huge
prove 3.6 peers scripts/bench.sh postgresql
prove 3.7 engine-and-delay scripts/bench.sh own
prove 3.8 secrets scripts/secrets.sh
prove 3.9 standby tests prove::standby::
prove 3.10 later-tables tests prove::raw::table_made_later
prove 3.11 sqlite-delay tests following::half_of_all sqlite
prove 3.12 sqlite-idle tests following::following_an_idle sqlite
prove 3.13 postgresql-delay tests stream::a_commit_arrives postgres
prove 4.1 journal-rate scripts/bench.sh journal
prove 4.2 fanout tests prove::fanout::
prove 4.3 damage tests prove::damage::
prove 4.4 restore tests prove::past::restore
prove 4.5 test-cluster tests prove::past::test_cluster
prove 4.6 full-disk tests prove::full::
prove 5.1 etcd-peers scripts/bench.sh etcd
prove 5.2 etcd-chaos tests prove::etcd::chaos
prove 5.3 etcd-expiry tests prove::etcd::expiry
prove 5.4 etcd-whole tests prove::etcd::whole
prove 5.5 etcd-quiet tests prove::etcd::quiet
prove 6.1 dynamodb-seeds tests prove::dynamodb::seeds
prove 6.2 dynamodb-routes tests prove::dynamodb::routes
prove 6.3 dynamodb-long tests prove::dynamodb::long
prove 6.4 dynamodb-peers scripts/bench.sh dynamodb
prove 6.5 two-replicators tests prove::dynamodb::two
prove 6.6 dynamodb-types types
prove 6.7 dynamodb-resync tests dynamodb::stream::a_resync_of_many
prove 6.8 dynamodb-new-shard tests tail::data_prepper_7041 dynamodb
prove 7.1 failover tests prove::failover::
prove 7.2 silent-source tests gone::promote_takes_under_ten_seconds
prove 7.3 teleport tests/teleport/run.sh
prove 7.4 lab lab
prove 7.5 cost tests/aws/run.sh Cost
prove 8.1 page page
prove 8.2 package package
prove 8.3 chart chart
prove 9.1 cluster tests prove::cluster::
prove 9.2 recordings tests prove::objects::recordings
prove 9.3 announced tests prove::objects::announced
prove 9.5 forged tests objects::forged
prove 9.6 other-clouds clouds
prove 9.4 audit-events tests prove::audit::
prove 10.1 kafka-chaos tests prove::kafka::chaos
prove 10.2 kafka-connect kafka_connect
prove 10.3 kafka-rates tests prove::kafka::rates
prove 10.4 kafka-partitions tests kafka::faults::more_partitions
prove 11.1 backup-attacks tests backup::attacks::
prove 11.3 age tests backup::age::
prove 11.4 history-kills tests backup::prune::
prove 12.1 far tests far::seconds
prove 12.2 scaling tests scaling::
prove 12.3 soak tests soak::
prove 12.4 memory tests memory_limit::
prove 13.1 firestore-routes tests firestore::emulator::route
prove 13.2 firestore-reconnects tests firestore::emulator::a_listener_that_reconnects
prove 14.1 move scripts/bench_move.sh
for number in "${wanted[@]}"; do
  [[ " ${known[*]} " == *" $number "* ]] || { echo "there is no proof $number: scripts/prove.sh lists them" >&2; failed=1; }
done
exit "$failed"
