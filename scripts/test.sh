#!/usr/bin/env bash
# Runs the gate, or with the argument "long" the long tier. Installs what is missing, and prints where the time went.
set -euo pipefail
cd "$(dirname "$0")/.."

tests=("${CARGO:-cargo}" test --locked --workspace --no-fail-fast)
servers=(servers)
chosen=()
if [ "${1:-}" = long ]; then
  export DRIFTLESS_TEST_LONG=1
  tests+=(--profile long)
  servers+=(long)
  chosen+=(--include-ignored)
  if [ "${DYNAMODB_LOCAL:-}" = off ]; then
    echo "DYNAMODB_LOCAL=off: the simulator is not compared with DynamoDB Local, and replaces it in other tests"
    chosen+=(--skip local::)
  fi
elif ! scripts/firestore.sh >/dev/null; then
  echo "Google's emulator of Firestore is missing (see scripts/firestore.sh), so Firestore gets only scripted tests"
  chosen+=(--skip emulator::)
fi

scripts/needs.sh build
# Downloads leave the cores idle, and so do the last steps of the build.
scripts/needs.sh "${servers[@]}" &
"${tests[@]}" --no-run || { wait; exit 1; }
wait $!
built=$SECONDS

# A test spends most of its time waiting for a server.
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-$((3 * $(nproc)))}"

log=$(mktemp)
trap 'rm -f "$log"' EXIT
status=0
# The test harness reports times only to a compiler that allows unstable options. This allows them to the tests alone.
timed=(--config 'target."cfg(unix)".runner = ["env", "RUSTC_BOOTSTRAP=1"]' --config 'build.rustdoc = "scripts/rustdoc.sh"')
timed+=(-- -Zunstable-options --report-time)
"${tests[@]}" "${timed[@]}" "${chosen[@]}" 2>&1 | tee "$log" || status=$?

echo "the ten slowest tests:"
sed -nE 's/^test (.*) \.\.\. .* <([0-9.]+)s>$/\2 \1/p' "$log" | sort -rn |
  awk 'NR <= 10 { printf "%8.1f s  %s\n", $1, $2 }'
if [ "$status" -ne 0 ]; then
  echo "what failed:"
  # The reasons are thousands of lines up, and a CI service may keep only the end of a log.
  grep -E -A6 "^thread '.*panicked at " "$log" | cut -c1-400 | tail -n 40 || true
  grep -E '^test .* \.\.\. FAILED' "$log" || true
fi
echo "servers and build: $built s; tests: $((SECONDS - built)) s"
exit "$status"
