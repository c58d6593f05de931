#!/usr/bin/env bash
# Runs benchmarks, and names the machine, because a figure means nothing without it.
#   own                         the engine alone, the delay from commit to visible, and the journal beside the bare disk
#   journal                     the journal alone
#   peers                       driftless beside other programs, with each backend
#   postgresql, etcd, dynamodb  the same with one backend
#   kafka, recordings           beside bare clients of Kafka; beside rclone
#   move                        the move of a database, beside pgcopydb and pg_restore
#   far                         each command with one side far away
#   scaling                     time and memory by the number of items
#   soak                        an hour of a cluster's load
#   figures                     the parts of far, peers and scaling that the documents publish; writes them there
# Several arguments make one run. Its comparisons go to target/bench/results.jsonl, and their medians to results.md.
# It ends with each ratio beside its goal. A missed goal is printed, and is no failure.
set -euo pipefail
cd "$(dirname "$0")/.."

# With this feature, servers run with their usual settings, not with those for short tests.
bench() { for name; do cargo bench --locked --features prove --bench "$name"; done; }

# Measures the program as it is shipped, or the one in DRIFTLESS_BENCH_PROGRAM. The harness only waits for it.
shipped() {
  [ -n "${DRIFTLESS_BENCH_PROGRAM:-}" ] || cargo build --locked --release
  DRIFTLESS_BENCH_PROGRAM=${DRIFTLESS_BENCH_PROGRAM:-$folder/../release/driftless} cargo test --locked --workspace "$@"
}
scenario() { shipped --test it -- "$1" --include-ignored --nocapture --test-threads=1; }
# For a scenario that measures the library inside the test.
in_process() { cargo test --locked --release --features prove --test it -- "$1" --nocapture --test-threads=1; }

figures() {
  DRIFTLESS_BENCH_ONLY=postgresql,etcd DRIFTLESS_BENCH_DELAYS=100 scenario performance::latency::seconds
  DRIFTLESS_BENCH_ONLY="random keys" shipped --bench peers
  DRIFTLESS_BENCH_SIZES=10000,100000,1000000 scenario performance::scaling::
  DRIFTLESS_BENCH_SIZES=10000000 DRIFTLESS_BENCH_REPEAT=1 scenario performance::scaling::
  DRIFTLESS_BENCH_ONLY=postgresql DRIFTLESS_BENCH_DELAYS=100 DRIFTLESS_BENCH_ROWS=1000000 scenario performance::latency::seconds

  cp "$DRIFTLESS_BENCH_RESULTS" benches/results.jsonl
  scripts/figures.py
}

usage() { echo "usage: bench.sh own|journal|peers|postgresql|etcd|dynamodb|kafka|recordings|move|far|scaling|soak|figures..." >&2; exit 2; }
[ "$#" -gt 0 ] || usage

machine="$(nproc) cores, $(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n 1), load $(cut -d' ' -f1 /proc/loadavg)"
echo "machine: $machine"
folder=$(realpath -m "${CARGO_TARGET_DIR:-target}/bench")
export DRIFTLESS_BENCH_RESULTS=$folder/results.jsonl
mkdir -p "$folder"
printf '{"machine":"%s"}\n' "$machine" >"$DRIFTLESS_BENCH_RESULTS"

for wanted; do
  case "$wanted" in
    own | journal) ;;
    *) scripts/needs.sh build servers long ;;
  esac
  case "$wanted" in
    own) bench pipeline delay journal ;;
    journal) bench journal ;;
    peers) shipped --bench peers; bench etcd dynamodb ;;
    postgresql) shipped --bench peers ;;
    etcd) bench etcd ;;
    dynamodb) bench dynamodb ;;
    kafka) in_process backends::kafka::rates:: ;;
    recordings) scenario replication::recordings_at_scale::rate ;;
    move) scripts/bench_move.sh ;;
    far) scenario performance::latency::seconds ;;
    scaling) scenario performance::scaling:: ;;
    soak) scenario performance::soak:: ;;
    figures) figures ;;
    *) usage ;;
  esac
done

scripts/figures.py "$DRIFTLESS_BENCH_RESULTS"
grep '^|' "$folder/results.md" || true
