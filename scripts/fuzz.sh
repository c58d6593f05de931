#!/usr/bin/env bash
# Runs each target of fuzz/ with libFuzzer, for SECONDS_EACH seconds or until its first finding: a panic, a hang, or too
# much memory. Arguments choose targets by name. New inputs, findings and logs go to target/fuzz, and the next run
# continues from those inputs.
set -euo pipefail
cd "$(dirname "$0")/.."

seconds=${SECONDS_EACH:-600}
# LIMIT: bytes of an input, and the seconds and the MiB that it may take.
input_bytes=8192
input_seconds=25
memory=768

names=("$@")
[ "$#" -gt 0 ] || mapfile -t names < <(basename -s .rs fuzz/fuzz_targets/*.rs)
programs=()
for name in "${names[@]}"; do
  if [ ! -e "fuzz/fuzz_targets/$name.rs" ]; then
    echo "there is no target $name; choose from: $(basename -s .rs fuzz/fuzz_targets/*.rs | xargs)" >&2
    exit 2
  fi
  programs+=(--bin "$name")
done

# Fuzz the versions that are shipped. They are also those that the gate has already compiled.
target=${CARGO_TARGET_DIR:-target}
cp Cargo.lock fuzz/Cargo.lock
RUSTC_WRAPPER=$PWD/scripts/fuzz_rustc.sh \
  "${CARGO:-cargo}" build --manifest-path fuzz/Cargo.toml --target-dir "$target" "${programs[@]}"

# last PATTERN LOG: prints the number after the last match of the pattern.
last() { { grep -aoE "$1 +[0-9]+" "$2" || echo 0; } | tail -n 1 | grep -oE '[0-9]+$'; }

findings=0
for name in "${names[@]}"; do
  work=$target/fuzz/$name
  mkdir -p "$work/corpus" "$work/findings"
  begun=$SECONDS
  found="no finding"

  # libFuzzer's -malloc_limit_mb needs a sanitizer. Under `ulimit -d` the allocation fails instead, and Rust aborts.
  if ! (
    ulimit -d "$((memory * 1024))"
    exec "$target/debug/$name" "$work/corpus" "fuzz/corpus/$name" -artifact_prefix="$work/findings/" \
      -max_total_time="$seconds" -max_len="$input_bytes" -timeout="$input_seconds" -rss_limit_mb="$memory" \
      -print_final_stats=1 -print_funcs=0
  ) >"$work/log" 2>&1; then
    findings=$((findings + 1))
    input=$(sed -n 's/.*Test unit written to //p' "$work/log" | tail -n 1)
    found="FINDING ${input:-without an input}, see $work/log"
  fi

  tried=$(last 'number_of_executed_units:' "$work/log")
  echo "FUZZ $name: $tried inputs in $((SECONDS - begun)) s, $(last 'cov:' "$work/log") edges covered, $found"
done
exit "$((findings > 0))"
