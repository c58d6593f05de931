#!/usr/bin/env bash
# Breaks rules on purpose, one at a time, and expects a test of the gate to fail each time. Arguments choose rules by name.
# A rule is a patch in tests/mutants. Its line "Test:" has the arguments of `cargo test` for the test that must fail.
set -euo pipefail
cd "$(dirname "$0")/.."

patches=()
for name; do patches+=("$PWD/tests/mutants/$name.patch"); done
[ "$#" -gt 0 ] || patches=("$PWD"/tests/mutants/*.patch)

# Work on a copy of the tree and of its build, so that no other command ever meets a broken rule.
cargo test --locked --workspace --no-run
target=$(realpath "${CARGO_TARGET_DIR:-target}")
work=$target/mutants
rm -rf "$work"
mkdir -p "$work/tree" "$work/target" "$work/log"
git ls-files -z --cached --others --exclude-standard | xargs -0 cp -a --parents -t "$work/tree"
cp -a "$target/debug" "$work/target"
ln -s "$target/fixtures" "$work/target/fixtures"
cd "$work/tree"
git init --quiet
export CARGO_TARGET_DIR=$work/target

# run PATCH LOG [--no-run]: runs the test that the patch names.
run() {
  local test
  read -ra test < <(sed -n 's/^Test: //p' "$1")
  cargo test --locked --workspace "${test[@]}" "${@:3}" >"$2" 2>&1
}

survivors=0
failed() {
  echo "MUTANT $1 FAILED: $2, see $3"
  survivors=$((survivors + 1))
}

# A test that is red anyway proves nothing, and neither does one that the gate leaves out.
declare -A green
for patch in "${patches[@]}"; do
  name=$(basename "$patch" .patch) test=$(grep '^Test: ' "$patch")
  [ -z "${green[$test]:-}" ] || continue
  log=$work/log/$name.unbroken.log
  run "$patch" "$log" && grep -q '^test result: ok. [1-9]' "$log" || { failed "$name" "its test does not pass unbroken" "$log"; exit 1; }
  green[$test]=1
done

for patch in "${patches[@]}"; do
  name=$(basename "$patch" .patch)
  log=$work/log/$name.log
  git apply "$patch" 2>"$log" || { failed "$name" "it no longer applies" "$log"; continue; }
  if ! run "$patch" "$log" --no-run; then
    failed "$name" "it did not build" "$log"
  elif run "$patch" "$log"; then
    failed "$name" "it survived" "$log"
  elif ! grep -q '^test result: FAILED' "$log"; then
    failed "$name" "its test did not finish" "$log"
  else
    echo "MUTANT $name caught: $(grep -m1 -oE 'DRIFTLESS_SEED=.*|^test .* FAILED' "$log")" | cut -c1-160
  fi
  git apply --reverse "$patch"
done
rm -rf "$work/target"
echo "$((${#patches[@]} - survivors)) of ${#patches[@]} mutants caught in $SECONDS s"
exit "$((survivors > 0))"
