# Runs the proofs with a real Teleport each week, with the vendor's published releases.
name: teleport

on:
  schedule:
    - cron: "41 3 * * 3"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  prove:
    name: Teleport ${{ matrix.major }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        include:
          - major: 18
            proofs: >-
              Sqlite DynamoDb ToEtcd PostgreSql Backup RestoreEtcd RestoreDynamoDb
              LostSqlite LostPostgreSql Rotation Brake Undo EveryKind StandbySettings TestCluster
          - major: 17
            proofs: Sqlite Backup
    container:
      image: rust:1.100.1-bookworm
      # The proofs make network namespaces of their own.
      options: --privileged --init
    env:
      MAJOR: ${{ matrix.major }}
      PROOFS: ${{ matrix.proofs }}
      TELEPORT: /opt/teleport/teleport
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: { persist-credentials: false }
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install --yes iproute2 jq nftables sqlite3
      - name: Download the newest release of this major version
        shell: bash
        run: |
          version=$(git ls-remote --tags --refs https://github.com/gravitational/teleport "v$MAJOR.*" |
            grep -oE "v$MAJOR\.[0-9]+\.[0-9]+$" | sort -V | tail -n 1)
          archive=teleport-$version-linux-amd64-bin.tar.gz
          cd /opt
          curl --fail --silent --show-error --remote-name-all "https://cdn.teleport.dev/$archive" "https://cdn.teleport.dev/$archive.sha256"
          sha256sum --check "$archive.sha256"
          tar --extract --file "$archive"
          "$TELEPORT" version
      - run: scripts/needs.sh build && echo "$PROOFS" | xargs tests/teleport/run.sh
