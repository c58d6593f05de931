#!/usr/bin/env bash
# Runs the gate, or with the argument "long" the long tier. Installs what is missing, and prints where the time went.
set -euo pipefail
cd "$(dirname "$0")/.."

tests=("${CARGO:-cargo}" test --locked --workspace --no-fail-fast)
servers=(servers)
chosen=()
if [ "${1:-}" = long ]; then
  export DRIFTLESS_TEST_LONG=1
  tests+=(--profile long)
  servers+=(long)
  chosen+=(--include-ignored)
  if [ "${DYNAMODB_LOCAL:-}" = off ]; then
    echo "DYNAMODB_LOCAL=off: the simulator is not compared with DynamoDB Local, and replaces it in other tests"
    chosen+=(--skip local::)
  fi
elif ! scripts/firestore.sh >/dev/null; then
  echo "Google's emulator of Firestore is missing (see scripts/firestore.sh), so Firestore gets only scripted tests"
  chosen+=(--skip emulator::)
fi

scripts/needs.sh build
# Downloads leave the cores idle, and so do the last steps of the build.
scripts/needs.sh "${servers[@]}" &
"${tests[@]}" --no-run || { wait; exit 1; }
wait $!
built=$SECONDS

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
log=$scratch/log

# run THREADS SKIPPED OPTION…: runs the test programs that Cargo's options select, except those whose path matches the
# pattern SKIPPED. A test spends most of its time waiting for a server, so each core gets THREADS tests at a time.
run() {
  # The test harness reports times only to a compiler that allows unstable options. This allows them to the tests alone.
  local runner="['sh', '-c', 'case \$0 in $2) ;; *) RUSTC_BOOTSTRAP=1 exec \"\$0\" \"\$@\" ;; esac']"
  RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($1 * $(nproc)))} "${tests[@]}" "${@:3}" \
    --config "target.'cfg(unix)'.runner = $runner" --config 'build.rustdoc = "scripts/rustdoc.sh"' \
    -- -Zunstable-options --report-time "${chosen[@]}" 2>&1
}

# Removes costs that come from the machine and that no test is about. The long tier runs without this.
simplify_environment() {
  # Each start of a TLS client would parse all CAs of the system. The tests trust only CAs that they create.
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=unused -keyout /dev/null \
    -out "$scratch/ca.crt" 2>/dev/null
  chmod a+rx "$scratch"
  export SSL_CERT_FILE=$scratch/ca.crt
  unset SSL_CERT_DIR AWS_CA_BUNDLE
  # Debian's pg_dump and pg_restore are Perl wrappers, which take longer than the programs.
  PATH=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1):$PATH
  # Temporary databases go to memory if 8 GiB are free there, and if programs may run from it.
  if [ -z "${TMPDIR:-}" ] && ! findmnt --options +noexec /dev/shm >/dev/null &&
    [ "$(df --output=avail /dev/shm | tail -n 1)" -gt $((8 << 20)) ]; then
    export TMPDIR=/dev/shm
  fi
}

status=0
if [ "${1:-}" = long ]; then
  run 3 none | tee "$log" || status=$?
else
  simplify_environment
  # Cargo runs one test program at a time, and each leaves the cores idle at its end. So the others run beside the
  # largest, and their output follows. Unlike a background job, both sides of a pipe end with Ctrl-C.
  run 2 '*/it-????????????????' >"$scratch/others" | run 4 none --test it | tee "$log" || status=$?
  tee --append "$log" <"$scratch/others"
fi

echo "the ten slowest tests:"
sed -nE 's/^test (.*) \.\.\. .* <([0-9.]+)s>$/\2 \1/p' "$log" | sort -rn |
  awk 'NR <= 10 { printf "%8.1f s  %s\n", $1, $2 }'
if [ "$status" -ne 0 ]; then
  echo "what failed:"
  # The reasons are thousands of lines up, and a CI service may keep only the end of a log.
  grep -E -A6 "^thread '.*panicked at " "$log" | cut -c1-400 | tail -n 40 || true
  grep -E '^test .* \.\.\. FAILED' "$log" || true
fi
echo "servers and build: $built s; tests: $((SECONDS - built)) s"
exit "$status"
