#!/usr/bin/env bash
# Proves every claim at full size, each with a command of its own. This is the code of `make test` in a release build,
# with larger sizes (DRIFTLESS_PROVE=1, see tests/it/support/scale.rs). Prints one line per figure, and one per proof.
# After a failure it continues with the next proof, and fails at the end. Arguments choose proofs by number (3.4 3.5).
set -uo pipefail
cd "$(dirname "$0")/.."

logs="${CARGO_TARGET_DIR:-$PWD/target}/prove"
mkdir -p "$logs"
wanted=("$@")
failed=0

# prove NUMBER NAME COMMAND…: runs the command. Its figures are the lines of output that begin with PROVE.
prove() {
  local number=$1 name=$2 log="$logs/$1-$2.log" begun=$SECONDS verdict=ok
  shift 2
  if [ "${#wanted[@]}" -gt 0 ] && [[ " ${wanted[*]} " != *" $number "* ]]; then
    return
  fi
  DRIFTLESS_PROVE=1 "$@" 2>&1 | tee "$log" | grep --line-buffered '^PROVE '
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

# Runs the tests whose names begin with `prove::` and this text, one at a time, and shows their output.
tests() { cargo test --locked --release --test it -- "prove::$1" --nocapture --test-threads=1; }

fresh_clone() { scripts/fresh.sh; }
routes() { tests routes::; }
kills() { tests kills::; }
pgbench() { tests raw::pgbench; }
huge() { tests raw::huge; }
later() { tests raw::table_made_later; }
damage() { tests damage::; }
fanout() { tests fanout::; }
full() { tests full::; }
standby() { tests standby::; }
restore() { tests past::restore; }
test_cluster() { tests past::test_cluster; }
peers() { scripts/bench.sh postgresql; }
etcd_peers() { scripts/bench.sh etcd; }
etcd_chaos() { tests etcd::chaos; }
expiry() { tests etcd::expiry; }
whole() { tests etcd::whole; }
quiet() { tests etcd::quiet; }
ddb_seeds() { tests dynamodb::seeds; }
ddb_routes() { tests dynamodb::routes; }
ddb_long() { tests dynamodb::long; }
dynamodb_peers() { scripts/bench.sh dynamodb; }
types() { cargo test --locked --release --test it -- dynamodb::types --nocapture --test-threads=1; }
two_replicators() { tests dynamodb::two; }
own() { scripts/bench.sh own; }
own_journal() { scripts/bench.sh journal; }
failover() { tests failover::; }
page() { scripts/needs.sh browser && tests page::; }
package() { scripts/needs.sh build packages && scripts/dist.sh && scripts/package_test.sh; }
cluster() { tests cluster::; }
recordings() { tests objects::recordings; }
announced() { tests objects::announced; }
forged() { cargo test --locked --release --test it -- objects::forged --nocapture; }
clouds() { scripts/needs.sh azure && tests objects::other_clouds; }
audit() { tests audit::; }
kafka_chaos() { tests kafka::chaos; }
kafka_connect() { scripts/jars.sh connect connect && tests kafka::connect; }
kafka_rates() { tests kafka::rates; }
kafka_partitions() { cargo test --locked --release --test it -- kafka::faults::more_partitions --nocapture; }
secrets() { scripts/secrets.sh; }

# Builds the commit UPGRADE_FROM without optimisation, which takes half of the time. The default is the last commit
# before the backends and the engine were restructured.
upgrade() {
  local from=${UPGRADE_FROM:-e14622c}
  local old="$logs/old-$from"
  mkdir -p "$old" && git archive "$from" | tar -x -C "$old" || return
  # Without a workspace of its own, the old package would belong to ours.
  grep -qxF '[workspace]' "$old/Cargo.toml" || echo '[workspace]' >>"$old/Cargo.toml"
  cargo build --locked --bin driftless --manifest-path "$old/Cargo.toml" --target-dir "$old/target" \
    --config 'profile.dev.package."*".opt-level=0' &&
    DRIFTLESS_OLD=$(realpath "$old/target/debug/driftless") tests upgrade::
}

echo "driftless $(git rev-parse --short HEAD 2>/dev/null), $(rustc --version), $(nproc) cores, load $(cut -d' ' -f1 /proc/loadavg)"
prove 3.1 fresh-clone fresh_clone
prove 3.2 routes routes
prove 3.3 kills kills
prove 3.4 pgbench pgbench
prove 3.5 huge-transaction huge
prove 3.6 peers peers
prove 3.7 engine-and-delay own
prove 3.8 secrets secrets
prove 3.9 standby standby
prove 3.10 later-tables later
prove 3.11 upgrade upgrade
prove 4.1 journal-rate own_journal
prove 4.2 fanout fanout
prove 4.3 damage damage
prove 4.4 restore restore
prove 4.5 test-cluster test_cluster
prove 4.6 full-disk full
prove 5.1 etcd-peers etcd_peers
prove 5.2 etcd-chaos etcd_chaos
prove 5.3 etcd-expiry expiry
prove 5.4 etcd-whole whole
prove 5.5 etcd-quiet quiet
prove 6.1 dynamodb-seeds ddb_seeds
prove 6.2 dynamodb-routes ddb_routes
prove 6.3 dynamodb-long ddb_long
prove 6.4 dynamodb-peers dynamodb_peers
prove 6.5 two-replicators two_replicators
prove 6.6 dynamodb-types types
prove 7.1 failover failover
prove 8.1 page page
prove 8.2 package package
prove 9.1 cluster cluster
prove 9.2 recordings recordings
prove 9.3 announced announced
prove 9.5 forged forged
prove 9.6 other-clouds clouds
prove 9.4 audit-events audit
prove 10.1 kafka-chaos kafka_chaos
prove 10.2 kafka-connect kafka_connect
prove 10.3 kafka-rates kafka_rates
prove 10.4 kafka-partitions kafka_partitions
exit "$failed"
