#!/usr/bin/env bash
# Cargo's RUSTC_WRAPPER for scripts/fuzz.sh: adds the counters that guide libFuzzer to our crates, and to the parsers of
# YAML and of age. RUSTFLAGS would compile every dependency again. Each crate here must differ from the gate's build, by
# its path or by its profile in fuzz/Cargo.toml: Cargo does not see these flags, and would take one for the other.
counters=(
  -C passes=sancov-module
  -C llvm-args=-sanitizer-coverage-level=3
  -C llvm-args=-sanitizer-coverage-inline-8bit-counters
  -C llvm-args=-sanitizer-coverage-pc-table
  -C llvm-args=-sanitizer-coverage-trace-compares
)

case ${CARGO_CRATE_NAME:-} in
  driftless*) exec "$@" "${counters[@]}" -C debug-assertions=on ;;
  age | granit_parser | serde_saphyr) exec "$@" "${counters[@]}" ;;
  *) exec "$@" ;;
esac
