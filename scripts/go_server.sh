#!/usr/bin/env bash
# Builds a server of the tests once, from its Go module: go_server.sh NAME MODULE PACKAGE. crates/testkit/fixtures/NAME/go.sum pins
# all of its parts.
# If the machine's Go is too old, this script fetches a newer one, and removes it after the build.
set -euo pipefail
cd "$(dirname "$0")/.."

name=$1 fixture=crates/testkit/fixtures/$1 package=$3
version=$(sed -n "s,^require $2 v,,p" "$fixture/go.mod")
kept=${CARGO_TARGET_DIR:-target}/fixtures
server=$kept/$name-$version
[ -x "$server" ] && exit 0
mkdir -p "$kept"
kept=$(cd "$kept" && pwd)
server=$kept/$name-$version

work=$(mktemp -d "$kept/go-XXXXXX")
trap 'chmod -R u+w "$work"; rm -rf "$work"' EXIT

enough() { [ "$(printf '%s\n' "$1" "$2" | sort -V | head -n 1)" = "$2" ]; }
found=$(GOTOOLCHAIN=local go env GOVERSION | sed 's/^go//')
wanted=$(sed -n 's/^go //p' "$fixture/go.mod")
go=go
if enough "$found" "$wanted"; then
  export GOTOOLCHAIN=local
elif enough "$found" 1.21; then
  # From 1.21 on, Go fetches the toolchain that a module requires.
  export GOTOOLCHAIN=auto
else
  # An older Go can fetch the same toolchain as an ordinary module, from wherever it fetches modules.
  echo "fetching Go $wanted for the tests' $name server, for this build only (70 MB)"
  module=golang.org/toolchain@v0.0.1-go$wanted.$(go env GOOS)-$(go env GOARCH)
  GOPATH=$work/path go mod download -json "$module" >"$work/toolchain" || { cat "$work/toolchain" >&2; exit 1; }
  GOROOT=$(sed -n 's/.*"Dir": "\(.*\)".*/\1/p' "$work/toolchain")
  chmod -R u+w "$GOROOT"
  chmod +x "$GOROOT"/bin/* "$GOROOT"/pkg/tool/*/*
  go=$GOROOT/bin/go
  export GOROOT GOTOOLCHAIN=local GOCACHE=$work/cache GOPATH=$work/path
fi

echo "building the $name server $version for the tests (a minute or two, once)"
# Debug information and frequent garbage collection would only slow the compiler down.
options=(-mod=readonly -buildvcs=false -trimpath -gcflags all=-dwarf=false -ldflags "-s -w")
if ! (cd "$fixture" && GOGC=400 "$go" build "${options[@]}" -o "$server.new" "$package") >"$work/log" 2>&1; then
  tail -n 20 "$work/log" >&2
  echo "the $name server $version could not be built from $fixture" >&2
  exit 1
fi
mv "$server.new" "$server"
