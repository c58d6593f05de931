#!/usr/bin/env bash
# Checks formatting, then runs clippy with warnings as errors: on everything with all features. With the argument
# "features" it runs clippy on the product with no feature and with each one alone instead, and then `cargo doc`.
set -euo pipefail
cd "$(dirname "$0")/.."

for tool in fmt clippy; do
  if ! cargo "$tool" --version >/dev/null 2>&1; then
    echo "cargo $tool is missing: rustup component add rustfmt clippy" >&2
    exit 1
  fi
done

clippy() {
  echo "clippy $*"
  cargo clippy --locked --quiet "$@" -- -D warnings
}

if [ "${1:-}" != features ]; then
  cargo fmt --all --check
  clippy --workspace --all-targets --all-features
  # "All targets" leaves out one with `test = false`.
  clippy --workspace --test chaos --all-features
  exit
fi
clippy --package driftless --no-default-features
# Read the names from Cargo.toml, so that a new backend is also checked alone.
for feature in $(sed -n 's/^default = \[\(.*\)\]/\1/p' Cargo.toml | tr -d '",'); do
  clippy --package driftless --no-default-features --features "$feature"
done
echo "cargo doc"
RUSTDOCFLAGS="-D warnings" cargo doc --locked --quiet --workspace --no-deps --all-features
