#!/usr/bin/env bash
# Clones the last commit to an empty folder, and runs the README's `make demo` and `make test` there.
set -euo pipefail
cd "$(dirname "$0")/.."

here=$PWD
clone=$(mktemp -d)
trap 'rm -rf "$clone"' EXIT
git clone --quiet "$here" "$clone/driftless"
cd "$clone/driftless"
# The clone must build everything itself, and the caller's settings must not change the size of the tests.
unset CARGO_TARGET_DIR DRIFTLESS_TEST_LONG
for target in demo test; do
  begun=$SECONDS
  make --no-print-directory "$target"
  echo "FIGURE make $target from a fresh clone: $((SECONDS - begun)) s, build included"
done
