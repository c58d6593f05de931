# Checks the dependencies against deny.toml. It also runs each night, because advisories appear without a commit.
name: dependencies

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: 29 4 * * *
  workflow_dispatch:

permissions:
  contents: read

jobs:
  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: { persist-credentials: false }
      - run: cargo install --locked cargo-deny --version 0.22.3
      - run: cargo deny --locked check
