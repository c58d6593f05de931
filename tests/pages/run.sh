#!/usr/bin/env bash
# Runs the commands of the tutorials and runbooks. Arguments choose among the classes of pages.py.
# Takes driftless and the simulator from the build of the long tier, unless DRIFTLESS and DYNAMODB_SIMULATOR name them.
set -euo pipefail
cd "$(dirname "$0")/../.."

scripts/needs.sh servers
[ -n "${DRIFTLESS:-}" ] || "${CARGO:-cargo}" test --quiet --locked --workspace --profile long --no-run
built=${CARGO_TARGET_DIR:-target}/long
export DRIFTLESS=${DRIFTLESS:-$built/driftless} DYNAMODB_SIMULATOR=${DYNAMODB_SIMULATOR:-$built/dynamodb-simulator}
python=$(realpath "${CARGO_TARGET_DIR:-target}")/fixtures/boto3/bin/python
PATH=$PATH:/usr/sbin PYTHONPATH=tests/teleport exec "$python" -B tests/pages/pages.py --verbose "$@"
