#!/usr/bin/env bash
# Runs driftless against moto, and holds each call against its policies. Arguments choose among the classes of __main__.py.
# Takes driftless and the simulator from the build of the long tier, unless DRIFTLESS and DYNAMODB_SIMULATOR name them.
set -euo pipefail
cd "$(dirname "$0")/../.."

scripts/needs.sh aws
[ -n "${DRIFTLESS:-}" ] || "${CARGO:-cargo}" test --quiet --locked --workspace --profile long --no-run
target=$(realpath "${CARGO_TARGET_DIR:-target}")
export DRIFTLESS=${DRIFTLESS:-$target/long/driftless} DYNAMODB_SIMULATOR=${DYNAMODB_SIMULATOR:-$target/long/dynamodb-simulator}
PATH=$PATH:/usr/sbin PYTHONPATH=tests/teleport exec "$target/fixtures/moto/bin/python" -B tests/aws "$@"
