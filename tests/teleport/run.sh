#!/usr/bin/env bash
# Runs the proofs with a real Teleport. Arguments choose among those that __main__.py lists.
# Builds driftless and the simulator, unless DRIFTLESS and DYNAMODB_SIMULATOR name them.
set -euo pipefail
cd "$(dirname "$0")/../.."

scripts/needs.sh servers
[ -n "${DRIFTLESS:-}" ] || cargo build --locked --release --package driftless
[ -n "${DYNAMODB_SIMULATOR:-}" ] || cargo build --locked --release --package dynamodb-simulator
python=$(realpath "${CARGO_TARGET_DIR:-target}")/fixtures/boto3/bin/python
PATH=$PATH:/usr/sbin exec "$python" -B tests/teleport "$@"
