#!/usr/bin/env bash
# Proves every promise at full size, each with a command of its own. This is the code of the tests in a release build,
# with larger sizes (the feature `prove`, see crates/testkit/src/test_size.rs). Prints one line per figure, and one per proof.
# After a failure it continues with the next proof, and fails at the end. Arguments choose proofs by name; --list
# prints the names. Tests of times and round trips are not proofs: scripts/bench.sh runs them.
set -uo pipefail
cd "$(dirname "$0")/.."

names=()
declare -A commands

# prove NAME COMMAND…: declares a proof. Its figures are the lines of the command's output that begin with FIGURE.
prove() {
  names+=("$1")
  commands[$1]=${*:2}
}

# tests TEXT [TARGET [OPTION…]]: runs the tests of the program, or of a backend, whose names contain the text. Runs one
# at a time, and shows their output.
tests() {
  cargo test --locked --release --features prove --test "${2:-it}" -- "$1" --include-ignored --nocapture --test-threads=1 "${@:3}"
}

page() { scripts/needs.sh browser && tests cli::browser::; }
package() { scripts/needs.sh build packages && scripts/dist.sh && scripts/package_test.sh; }
chart() { scripts/needs.sh monitoring && scripts/chart.sh && tests/teleport/run.sh Release; }
other_clouds() { scripts/needs.sh azure && tests replication::recordings_at_scale::other_clouds; }
dynamodb_types() { tests backends::dynamodb::attribute_types:: && tests types:: dynamodb; }
kafka_connect() { scripts/jars.sh connect connect && tests backends::kafka::connect::; }
lab() { scripts/needs.sh monitoring && tests/teleport/run.sh Lab; }

# Uses the auth server in TELEPORT, or else the stand-in of the tests.
drill() (
  if [ -n "${TELEPORT:-}" ]; then TELEPORT=$(realpath --no-symlinks --canonicalize-missing "$TELEPORT"); else unset TELEPORT; fi
  cargo test --locked --workspace --test it -- recovery::drill:: --include-ignored --nocapture &&
    echo "FIGURE drill: passed with ${TELEPORT:-the stand-in for an auth server}"
)

# The tree, and what is built from it
prove fresh-clone scripts/fresh.sh
prove secrets scripts/secrets.sh
prove page page
prove package package
prove chart chart

# Replication
prove routes tests replication::routes::
prove crashes tests replication::crashes::
prove takeover tests replication::takeover::
prove fanout tests replication::fanout::
prove damaged-journal tests replication::damaged_journal::
prove full-disk tests replication::full_disk::
prove audit-events tests replication::audit_crashes::
prove recordings tests replication::recordings_at_scale::recordings_survive
prove forged-recordings tests replication::recordings::forged
prove other-clouds other_clouds

# Recovery
prove failover tests recovery::failover_under_load:: it --skip a_million_items
prove whole-cluster tests recovery::whole_cluster::
prove point-in-time-recovery tests recovery::random_moments::restore
prove test-cluster tests recovery::random_moments::test_cluster
prove drill drill
prove teleport tests/teleport/run.sh
prove lab lab

# Backups
prove backup-attacks tests backup::attacks::
prove backup-pruning tests backup::prune::

# Memory
prove memory-limit tests performance::memory_limit::

# PostgreSQL
prove pgbench tests backends::postgres::pgbench::pgbench
prove huge-transaction tests backends::postgres::pgbench::huge
prove new-tables tests backends::postgres::pgbench::table_made_later
prove migrations tests backends::postgres::migrations::

# etcd
prove etcd-chaos tests backends::etcd::chaos::
prove etcd-lease-expiry tests backends::etcd::lease_expiry::
prove etcd-atomicity tests backends::etcd::atomicity::
prove etcd-quiet-prefix tests backends::etcd::quiet_prefix::

# DynamoDB
prove dynamodb-streams tests backends::dynamodb::stream_seeds::
prove dynamodb-routes tests backends::dynamodb::routes::
prove dynamodb-long-snapshot tests backends::dynamodb::long_snapshot::
prove dynamodb-fencing tests backends::dynamodb::fencing::
prove dynamodb-types dynamodb_types
prove aws-cost tests/aws/run.sh Cost

# Kafka and Firestore
prove kafka-chaos tests backends::kafka::chaos::
prove kafka-connect kafka_connect
prove kafka-partitions tests backends::kafka::faults::more_partitions
prove firestore-routes tests backends::firestore::emulator::route
prove firestore-reconnects tests backends::firestore::emulator::a_listener_that_reconnects

if [ "${1:-}" = --list ]; then
  printf '%s\n' "${names[@]}"
  exit
fi
[ "$#" -gt 0 ] || set -- "${names[@]}"
for name; do
  [ -n "${commands[$name]:-}" ] || { echo "there is no proof $name: scripts/prove.sh --list names them" >&2; exit 2; }
done

logs="${CARGO_TARGET_DIR:-$PWD/target}/prove"
mkdir -p "$logs"
echo "driftless $(git rev-parse --short HEAD 2>/dev/null), $(rustc --version), $(nproc) cores, load $(cut -d' ' -f1 /proc/loadavg)"

failed=0
for name; do
  log=$logs/$name.log
  begun=$SECONDS
  ${commands[$name]} 2>&1 | tee "$log" | sed --unbuffered -n 's/^FIGURE /  /p'
  status=${PIPESTATUS[0]}

  verdict=ok
  if [ "$status" -ne 0 ]; then
    verdict="FAILED (exit $status), see $log"
  # Cargo also succeeds if no test has the wanted name.
  elif ! grep -q '^FIGURE ' "$log"; then
    verdict="FAILED: it printed no figure, see $log"
  fi
  [ "$verdict" = ok ] || failed=1
  echo "PROOF $name $verdict in $((SECONDS - begun)) s"
done
exit "$failed"
