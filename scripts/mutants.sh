#!/usr/bin/env bash
# Breaks rules on purpose, one at a time, and expects a test to fail each time.
#   The engine's rules (`cfg(mutate = "…")`): the simulation must fail.
#   The rules of a DynamoDB stream (`breaks("…")`): one test must fail. Its name cites a program that broke this rule.
# Prints one line per rule, and fails if the tests pass without a rule. Arguments choose rules by name.
set -uo pipefail
cd "$(dirname "$0")/.."

engine=(
  late_twin_accepted
  piece_without_position
  repair_without_window
  child_before_parents
  release_before_commit
  keepalive_to_slot
  wrong_head_of_empty
  sweep_not_durable
  forget_in_one_step
  forget_before_children
)
# Each rule, and the beginning of its test's name.
stream=(
  first_record_of_a_child=redpanda_4687
  last_page_of_a_shard=kinesumer_26
  every_page_of_a_listing=camel_24861_every_page
  renewed_behind_the_last_record=redpanda_4545
  empty_is_no_end=data_prepper_6260_an_empty_page
  runs_of_empty_pages=data_prepper_6260_a_run
  children_before_the_end=data_prepper_3614
  parents_first=flink_151
  children_are_looked_for_again=kcl_164
  trimmed_is_a_gap=spanner_migration_tool_347
  what_is_followed_is_over=kinesis_adapter_1_5
  streams_of_their_own=redpanda_4529
  trouble_passes=spiceai_10755
)
picked() { [ "$#" -eq 1 ] || [[ " ${*:2} " == *" $1 "* ]]; }

# Build in a separate target folder, so that `make demo` never runs a mutated `driftless`.
target="${CARGO_TARGET_DIR:-$PWD/target}/mutants"
mkdir -p "$target/rustc" "$target/log"
# LIMIT: the simulation catches each mutation within dozens of seeds; the rest is margin.
seeds=${SEEDS:-300}
survivors=0

# Cargo runs the compiler through this wrapper, but only for the code of this repository. For each mutation the wrapper has another
# path, so Cargo builds our code again, but not the dependencies. With RUSTFLAGS it would build these again, too.
wrapper() {
  printf '#!/bin/sh\nexec "$@" --cfg '"'mutate=\"%s\"'"'\n' "$1" >"$target/rustc/$1"
  chmod +x "$target/rustc/$1"
  echo "$target/rustc/$1"
}

failed() {
  echo "MUTANT $1 FAILED: $2"
  survivors=$((survivors + 1))
}

caught() { echo "MUTANT $1 caught: $(grep -m1 -oE 'DRIFTLESS_SEED=[0-9]+.*' "$2" || grep -m1 -E 'panicked|FAILED' "$2")" | cut -c1-160; }

break_engine() {
  # The simulation needs no backend, and each mutation is a build of its own.
  local sim=(cargo test --locked --no-default-features --test sim)
  # If the simulation fails without any mutation, it proves nothing.
  if ! DRIFTLESS_SEEDS=$seeds CARGO_TARGET_DIR="$target" "${sim[@]}" >"$target/log/none.log" 2>&1; then
    failed none "the simulation is red without any mutation, see $target/log/none.log"
    return
  fi
  for name; do
    grep -rqE "mutate *= *\"$name\"" src || { failed "$name" "the code has no such mutation"; continue; }
    log="$target/log/$name.log"
    simulate=(env RUSTC_WORKSPACE_WRAPPER="$(wrapper "$name")" CARGO_TARGET_DIR="$target" "${sim[@]}")
    if ! "${simulate[@]}" --no-run >"$log" 2>&1; then
      failed "$name" "it did not build, see $log"
    elif DRIFTLESS_SEEDS=$seeds "${simulate[@]}" >>"$log" 2>&1; then
      failed "$name" "it survived $seeds seeds"
    else
      caught "$name" "$log"
    fi
  done
}

# One build serves all rules: a variable tells the test which rule to break.
break_stream() {
  tests=(env RUSTC_WORKSPACE_WRAPPER="$(wrapper stream)" CARGO_TARGET_DIR="$target" cargo test --locked --test it --)
  log="$target/log/stream.log"
  if ! "${tests[@]}" "${@/#*=/dynamodb::tail::}" >"$log" 2>&1; then
    failed stream "its tests are red, or did not build, without any rule broken, see $log"
    return
  fi
  for rule; do
    name=${rule%=*} log="$target/log/${rule%=*}.log"
    grep -rqF "breaks(\"$name\")" src || { failed "$name" "the code has no such rule"; continue; }
    if DRIFTLESS_BREAKS=$name "${tests[@]}" "dynamodb::tail::${rule#*=}" >"$log" 2>&1; then
      failed "$name" "${rule#*=} is green without it"
    else
      caught "$name" "$log"
    fi
  done
}

for name; do
  [[ " ${engine[*]} ${stream[*]} " =~ " $name"[\ =] ]] || failed "$name" "there is no such rule"
done
rules=()
for name in "${engine[@]}"; do picked "$name" "$@" && rules+=("$name"); done
[ "${#rules[@]}" -gt 0 ] && break_engine "${rules[@]}"
rules=()
for rule in "${stream[@]}"; do picked "${rule%=*}" "$@" && rules+=("$rule"); done
[ "${#rules[@]}" -gt 0 ] && break_stream "${rules[@]}"
exit "$((survivors > 0))"
