#!/usr/bin/env bash
# Runs benchmarks, and names the machine, because a figure means nothing without it.
# Arguments choose benchmarks by name, and make one run. --list prints the names, and --list-limits those with a limit.
# The comparisons of a run go to target/bench/results.jsonl, and their medians to results.md. It ends with each ratio
# beside its goal. A missed goal is only printed, but an exceeded limit fails the run. docs/how-to/develop.md says what
# each benchmark measures.
set -euo pipefail
cd "$(dirname "$0")/.."

names=()
limits=()
declare -A commands

# benchmark NAME COMMAND…: declares a benchmark that only measures.
benchmark() {
  names+=("$1")
  commands[$1]=${*:2}
}

# limit NAME COMMAND…: declares a benchmark that fails if a time, a count or memory exceeds its limit.
limit() {
  benchmark "$@"
  limits+=("$1")
}

# With this feature, servers run with their usual settings, not with those for short tests.
bench() { for name; do cargo bench --locked --features prove --bench "$name"; done; }

# Measures the program as it is shipped, or the one in DRIFTLESS_BENCH_PROGRAM. The harness only waits for it.
shipped() {
  [ -n "${DRIFTLESS_BENCH_PROGRAM:-}" ] || cargo build --locked --release
  DRIFTLESS_BENCH_PROGRAM=${DRIFTLESS_BENCH_PROGRAM:-$folder/../release/driftless} cargo test --locked --workspace "$@"
}
scenario() { shipped --test it -- "$1" --include-ignored --nocapture --test-threads=1; }
# tests TEXT [TARGET]: runs tests of the program, or of a backend, at full size. The tests themselves are optimised too.
tests() { cargo test --locked --release --features prove --test "${2:-it}" -- "$1" --include-ignored --nocapture --test-threads=1; }

peers() {
  shipped --bench peers
  bench etcd dynamodb
}

# The counts need no optimised build, and the budgets are for the configuration of the tests.
round_trips() {
  env -u DRIFTLESS_BENCH_PROGRAM cargo test --locked --workspace --test it -- \
    performance::latency:: --skip seconds_beside_the_peers --include-ignored --nocapture
}

figures() {
  DRIFTLESS_BENCH_ONLY=postgresql,etcd DRIFTLESS_BENCH_DELAYS=100 scenario performance::latency::seconds
  DRIFTLESS_BENCH_ONLY="random keys" shipped --bench peers
  DRIFTLESS_BENCH_SIZES=10000,100000,1000000 scenario performance::scaling::
  DRIFTLESS_BENCH_SIZES=10000000 DRIFTLESS_BENCH_REPEAT=1 scenario performance::scaling::
  DRIFTLESS_BENCH_ONLY=postgresql DRIFTLESS_BENCH_DELAYS=100 DRIFTLESS_BENCH_ROWS=1000000 scenario performance::latency::seconds

  cp "$DRIFTLESS_BENCH_RESULTS" benches/results.jsonl
  scripts/figures.py
}

benchmark own bench pipeline delay journal
benchmark journal bench journal
benchmark peers peers
benchmark postgresql shipped --bench peers
benchmark etcd bench etcd
benchmark dynamodb bench dynamodb
benchmark kafka tests backends::kafka::rates::
benchmark recordings scenario replication::recordings_at_scale::rate
benchmark move scripts/bench_move.sh
benchmark far scenario performance::latency::seconds
benchmark figures figures

limit round-trips round_trips
limit scaling scenario performance::scaling::
limit soak scenario performance::soak::
limit promotion tests recovery::failover_under_load::a_million_items
limit silent-source tests recovery::source_lost::promote_takes_under_ten_seconds
limit old-installation tests backup::old_installation::
limit announced-recordings tests replication::recordings_at_scale::announced
limit snapshot-delay tests performance::snapshot_delay::
limit postgresql-delay tests stream::a_commit_arrives postgres
limit sqlite-delay tests following::half_of_all sqlite
limit sqlite-idle tests following::following_an_idle sqlite
limit dynamodb-resync tests backends::dynamodb::stream::a_resync_of_many
limit dynamodb-new-shard tests tail::data_prepper_7041 dynamodb

case "${1:-}" in
  --list) printf '%s\n' "${names[@]}"; exit ;;
  --list-limits) printf '%s\n' "${limits[@]}"; exit ;;
  "") echo "usage: bench.sh NAME... | --list | --list-limits" >&2; exit 2 ;;
esac
for wanted; do
  [ -n "${commands[$wanted]:-}" ] || { echo "there is no benchmark $wanted: scripts/bench.sh --list names them" >&2; exit 2; }
done

machine="$(nproc) cores, $(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n 1), load $(cut -d' ' -f1 /proc/loadavg)"
echo "machine: $machine"
folder=$(realpath -m "${CARGO_TARGET_DIR:-target}/bench")
export DRIFTLESS_BENCH_RESULTS=$folder/results.jsonl
mkdir -p "$folder"
printf '{"machine":"%s"}\n' "$machine" >"$DRIFTLESS_BENCH_RESULTS"

for wanted; do
  case "$wanted" in
    own | journal) ;;
    round-trips) scripts/needs.sh build servers ;;
    *) scripts/needs.sh build servers long ;;
  esac
  ${commands[$wanted]}
done

scripts/figures.py "$DRIFTLESS_BENCH_RESULTS"
grep '^|' "$folder/results.md" || true
