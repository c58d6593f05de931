# What takes too long for each night: the proofs, the benchmarks that have a limit, chaos, the fuzzers and the mutants.
name: weekly

on:
  schedule:
    - cron: 43 3 * * 6
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: { persist-credentials: false }
      # Each proof gets a machine of its own, because it needs a quiet one. Three need programs that the project does
      # not install, such as Teleport and kube-apiserver. Of these, the lab runs each night in containers.
      - id: list
        run: |
          proofs=$(scripts/prove.sh --list | grep -vxE 'teleport|lab|chart' | sed 's/^/prove PROVE=/')
          limits=$(scripts/bench.sh --list-limits | sed 's/^/bench BENCH=/')
          commands=$(printf '%s\n' chaos fuzz mutants "$proofs" "$limits" | jq --raw-input . | jq --slurp --compact-output .)
          echo "commands=$commands" >>"$GITHUB_OUTPUT"

  make:
    needs: list
    name: make ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      max-parallel: 8
      matrix:
        command: ${{ fromJSON(needs.list.outputs.commands) }}
    container:
      image: rust:1.100.1-bookworm
      # See gate.yml.
      options: --privileged --init
    env:
      COMMAND: ${{ matrix.command }}
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: { persist-credentials: false }
      - run: git config --global --add safe.directory "$PWD"
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: target/fixtures
          key: long-servers-${{ hashFiles('crates/testkit/fixtures/**') }}
      - run: echo "$COMMAND" | xargs make
