#!/usr/bin/env bash
# Runs every test, and prints the ten slowest. Every second here is paid by everybody, every day.
set -euo pipefail
cd "$(dirname "$0")/.."

# `make prove` runs these.
skip=(--skip at_full_size)
if [ "${DYNAMODB_LOCAL:-}" = off ]; then
  echo "DYNAMODB_LOCAL=off: the simulator is not compared with DynamoDB Local, and replaces it in other tests"
  skip+=(--skip dynamodb::simulator::local --skip in_dynamodb_local)
fi

# Most tests wait for servers or timeouts most of the time, so four more than there are cores can run at once.
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-$(($(nproc) + 4))}"

log=$(mktemp)
trap 'rm -f "$log"' EXIT
status=0
# The test harness reports times only to a compiler that allows unstable options. This allows them to the tests alone.
timed=(--config 'target."cfg(unix)".runner = ["env", "RUSTC_BOOTSTRAP=1"]')
"${CARGO:-cargo}" test --locked --workspace --no-fail-fast --lib --bins --tests "${timed[@]}" -- \
  -Zunstable-options --report-time "${skip[@]}" 2>&1 | tee "$log" || status=$?
"${CARGO:-cargo}" test --locked --workspace --doc || status=$?

echo "the ten slowest tests:"
sed -nE 's/^test (.*) \.\.\. .* <([0-9.]+)s>$/\2 \1/p' "$log" | sort -rn |
  awk 'NR <= 10 { printf "%8.1f s  %s\n", $1, $2 }'
exit "$status"
