#!/usr/bin/env bash
# Runs the proofs with a real Teleport. Arguments choose some: Sqlite, DynamoDb, Rotation, Brake, Undo, Kafka, Chart.
# Builds driftless and the simulator, unless DRIFTLESS and DYNAMODB_SIMULATOR name them.
set -euo pipefail
cd "$(dirname "$0")/../.."

[ -n "${DRIFTLESS:-}" ] || cargo build --locked --release --package driftless
[ -n "${DYNAMODB_SIMULATOR:-}" ] || cargo build --locked --release --package dynamodb-simulator
python=python3
python3 -c 'import boto3' 2>/dev/null || python=/usr/bin/python3
PATH=$PATH:/usr/sbin exec "$python" -B tests/teleport "$@"
