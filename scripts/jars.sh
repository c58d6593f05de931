#!/usr/bin/env bash
# Fetches a program from Maven for the tests once: jars.sh FIXTURE NAME. The first dependency in crates/testkit/fixtures/FIXTURE/pom.xml
# is the program. Its jars go to target/fixtures/NAME-VERSION, and are fetched again when that file changes.
set -euo pipefail
cd "$(dirname "$0")/.."

pom=crates/testkit/fixtures/$1/pom.xml
name=$2-$(sed -n '/<dependency>/ { s,.*<version>\([^<]*\)<.*,\1,p; q }' "$pom")
kept=${CARGO_TARGET_DIR:-target}/fixtures
cmp -s "$pom" "$kept/$name/pom.xml" && exit 0
mkdir -p "$kept"
kept=$(cd "$kept" && pwd)

echo "fetching $name for the tests, once, under its own licence"
work=$(mktemp -d "$kept/jars-XXXXXX")
trap 'rm -rf "$work"' EXIT
cp "$pom" "$work/"
if ! mvn -q -B -f "$work/pom.xml" -Dout="$work/lib" package >"$work/log" 2>&1; then
  tail -n 20 "$work/log" >&2
  echo "$name could not be fetched" >&2
  exit 1
fi
cp "$pom" "$work/lib/"
rm -rf "${kept:?}/$name"
mv "$work/lib" "$kept/$name"
