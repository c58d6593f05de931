#!/usr/bin/env bash
# Runs every test, and prints the ten slowest. Every second here is paid by everybody, every day.
# With --no-run it only builds the tests.
set -euo pipefail
cd "$(dirname "$0")/.."

# The program and the simulation compute enough to repay the optimiser's time. The unit tests do not.
plain=("${CARGO:-cargo}" test --locked --workspace --no-fail-fast)
optimised=("${plain[@]}" --config profile.dev.package.driftless.opt-level=1)
"${plain[@]}" --lib --no-run
"${optimised[@]}" --bins --test '*' --no-run
[ "${1:-}" = --no-run ] && exit 0

# `make prove` runs these.
skip=(--skip at_full_size)
if [ "${DYNAMODB_LOCAL:-}" = off ]; then
  echo "DYNAMODB_LOCAL=off: the simulator is not compared with DynamoDB Local, and replaces it in other tests"
  skip+=(--skip dynamodb::simulator::local --skip in_dynamodb_local)
fi

# Most tests wait for servers or timeouts most of the time, so six more than there are cores can run at once.
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-$(($(nproc) + 6))}"

log=$(mktemp)
trap 'rm -f "$log"' EXIT
status=0
# The test harness reports times only to a compiler that allows unstable options. This allows them to the tests alone.
timed=(--config 'target."cfg(unix)".runner = ["env", "RUSTC_BOOTSTRAP=1"]' -- -Zunstable-options --report-time)
"${optimised[@]}" --doc || status=$?
"${plain[@]}" --lib "${timed[@]}" "${skip[@]}" 2>&1 | tee "$log" || status=$?
"${optimised[@]}" --bins --test '*' "${timed[@]}" "${skip[@]}" 2>&1 | tee -a "$log" || status=$?

echo "the ten slowest tests:"
sed -nE 's/^test (.*) \.\.\. .* <([0-9.]+)s>$/\2 \1/p' "$log" | sort -rn |
  awk 'NR <= 10 { printf "%8.1f s  %s\n", $1, $2 }'
exit "$status"
