#!/usr/bin/env bash
# Installs what is missing for a build ("build"), for the gate ("servers"), for the long tier beside those ("long"), or
# for the tests of the status page ("browser"), the alert rules ("monitoring"), the Debian package ("packages") and Azure
# ("azure"), AWS ("aws") and the Terraform module ("terraform"), or for the benchmark of a move ("peers") or the fuzzers
# ("fuzz"), or for the linters of the scripts ("lint"). Changes nothing if nothing is missing.
set -euo pipefail
cd "$(dirname "$0")/.."

missing=()
need() { command -v "$1" >/dev/null 2>&1 || missing+=("${@:2}"); }

# Any PostgreSQL from 13 on is enough. Tests use the newest one, or the one in DRIFTLESS_TEST_PG_BIN.
has_postgresql() {
  [ -n "${DRIFTLESS_TEST_PG_BIN:-}" ] && [ -x "$DRIFTLESS_TEST_PG_BIN/postgres" ] && return 0
  local bin
  for bin in /usr/lib/postgresql/*/bin/postgres; do
    [ -x "$bin" ] || continue
    local major=${bin#/usr/lib/postgresql/}
    [ "${major%%/*}" -ge 13 ] && return 0
  done
  return 1
}

# Teleport's change feed needs wal2json. The package's name has the server's version, so the server comes first.
need_wal2json() {
  local bin=${DRIFTLESS_TEST_PG_BIN:-$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)}
  [[ $bin =~ ^/usr/lib/postgresql/([0-9]+)/ ]] || return 0
  [ -e "$bin/../lib/wal2json.so" ] || missing+=("postgresql-${BASH_REMATCH[1]}-wal2json")
}

need_venv() { python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3 python3-venv); }

fixtures=${CARGO_TARGET_DIR:-target}/fixtures

# Succeeds if the fixture $1 was completely installed from the packages that follow, in those versions.
is_installed() { grep -qsxF -e "${*:2}" "$fixtures/$1/installed"; }

# Makes the fixture $1 a virtual environment with the Python packages that follow.
python_fixture() {
  ! is_installed "$@" || return 0
  python3 -m venv --clear "$fixtures/$1"
  "$fixtures/$1/bin/pip" install --quiet --disable-pip-version-check "${@:2}"
  echo "${*:2}" >"$fixtures/$1/installed"
}

# Installs the npm package $2 into the fixture $1.
node_fixture() {
  ! is_installed "$@" || return 0
  npm install --prefix "$fixtures/$1" --no-audit --no-fund --ignore-scripts "$2"
  echo "$2" >"$fixtures/$1/installed"
}

for part in "$@"; do
  case "$part" in
    build)
      need cc build-essential
      need make build-essential
      need cmake cmake
      need perl perl
      need pkg-config pkg-config
      # librdkafka uses the system's TLS and zlib. It builds its login with OAUTHBEARER only if it finds libcurl.
      pkg-config --exists libcurl 2>/dev/null || missing+=(libcurl4-openssl-dev)
      [ -e /usr/include/openssl/ssl.h ] || missing+=(libssl-dev)
      [ -e /usr/include/zlib.h ] || missing+=(zlib1g-dev)
      # The build generates the code for etcd's messages from its .proto files.
      need protoc protobuf-compiler
      [ -e /usr/include/google/protobuf/descriptor.proto ] || [ -n "${PROTOC_INCLUDE:-}" ] || missing+=(libprotobuf-dev)
      ;;
    servers)
      has_postgresql || missing+=(postgresql)
      need psql postgresql-client
      need sqlite3 sqlite3
      need setpriv util-linux
      need strings binutils
      need git git
      # The oldest supported etcd, and the client with which the tests read every etcd server.
      need etcd etcd-server
      need etcdctl etcd-client
      need openssl openssl
      need_venv
      # Kafka and Amazon's emulator of DynamoDB are Java programs. kcat is an independent client of Kafka.
      need java default-jre-headless
      need mvn maven
      need kcat kcat
      # An independent client of buckets.
      need rclone rclone
      # An independent reader of backups.
      need age age
      need zstd zstd
      need jq jq
      # Debian has no small S3 server with conditional writes, so scripts/go_server.sh builds one.
      need go golang-go
      ;;
    wal2json) need_wal2json ;;
    long)
      [ -x /usr/sbin/pgbouncer ] || missing+=(pgbouncer)
      # They unpack the newer PostgreSQL.
      need unzip unzip
      need xz xz-utils
      need faketime faketime
      need ip iproute2
      ;;
    aws)
      need npm nodejs npm
      need ip iproute2
      need_venv
      ;;
    lint)
      need git git
      need_venv
      # Debian's shellcheck is older than conda-forge's.
      command -v micromamba >/dev/null 2>&1 || need shellcheck shellcheck
      ;;
    terraform) need jq jq ;;
    fuzz) need c++ g++ ;;
    browser)
      need chromedriver chromium chromium-driver
      need_venv
      need curl curl
      ;;
    peers) need pgcopydb pgcopydb ;;
    monitoring) need promtool prometheus ;;
    azure) need npm nodejs npm ;;
    packages) need mmdebstrap mmdebstrap ;;
    *) echo "usage: needs.sh [build] [lint] [servers] [long] [browser] [monitoring] [packages] [azure] [aws] [terraform] [peers]" >&2; exit 2 ;;
  esac
done

if [ "${#missing[@]}" -gt 0 ]; then
  mapfile -t missing < <(printf '%s\n' "${missing[@]}" | sort -u)
  as_root=()
  if [ "$(id -u)" -ne 0 ]; then
    if ! command -v sudo >/dev/null 2>&1; then
      echo "root or sudo is needed once, for: apt-get install ${missing[*]}" >&2
      exit 1
    fi
    as_root=(sudo)
  fi
  if ! command -v apt-get >/dev/null 2>&1; then
    echo "this system has no apt-get: install by hand what Debian calls ${missing[*]}, then try again" >&2
    exit 1
  fi
  echo "installing with apt, which needs root or sudo: ${missing[*]}"
  log=$(mktemp)
  install() { "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${missing[@]}"; }
  # Always fetch the package lists first: a new image has none, and an old one may have old lists.
  if ! { "${as_root[@]}" apt-get update && install; } >"$log" 2>&1; then
    tail -n 20 "$log" >&2
    echo "apt could not install ${missing[*]}; the whole log is in $log" >&2
    exit 1
  fi
  rm -f "$log"
fi

if ! command -v cargo >/dev/null 2>&1; then
  echo "cargo is neither in PATH nor in ~/.cargo/bin: install Rust from https://rustup.rs" >&2
  exit 1
fi

if [[ " $* " == *" servers "* ]]; then
  scripts/needs.sh wal2json
  scripts/go_server.sh s3 github.com/versity/versitygw github.com/versity/versitygw/cmd/versitygw
  scripts/jars.sh kafka kafka
  # An independent client of DynamoDB and S3. The tests of tests/teleport run in the same environment, and read YAML.
  python_fixture boto3 boto3==1.45.14 PyYAML==6.0.5
  if emulator=$(scripts/firestore.sh); then
    python_fixture firestore --no-compile --only-binary :all: google-cloud-firestore==2.34.3
    [ "$fixtures/firestore/emulator.jar" -ef "$emulator" ] || ln -sf "$emulator" "$fixtures/firestore/emulator.jar"
  fi
fi

if [[ " $* " == *" lint "* ]]; then
  python_fixture lint ruff==0.17.9 mypy==2.5.0
  shellcheck=shellcheck=0.11.0
  if command -v micromamba >/dev/null 2>&1 && ! is_installed shellcheck "$shellcheck"; then
    micromamba create --quiet --yes --prefix "$(realpath -m "$fixtures/shellcheck")" -c conda-forge "$shellcheck"
    echo "$shellcheck" >"$fixtures/shellcheck/installed"
  fi
fi

if [[ " $* " == *" browser "* ]]; then
  python_fixture selenium selenium==4.51.0
fi

if [[ " $* " == *" long "* ]]; then
  scripts/go_server.sh etcd go.etcd.io/etcd/server/v3 .
  scripts/go_server.sh etcdutl go.etcd.io/etcd/etcdutl/v3 go.etcd.io/etcd/etcdutl/v3
  # Debian 12's PostgreSQL cannot copy slots to a standby.
  scripts/jars.sh postgresql postgresql
  python_fixture patroni 'patroni[etcd3,psycopg2-binary]==4.1.6'
  # Amazon's licence allows the use of DynamoDB Local, but not its redistribution. DYNAMODB_LOCAL=off does without it.
  [ "${DYNAMODB_LOCAL:-}" = off ] || scripts/jars.sh dynamodb dynamodb-local
fi

if [[ " $* " == *" azure "* ]]; then
  # Microsoft's emulator of Azure Blob Storage.
  node_fixture azurite azurite@3.38.0
fi

if [[ " $* " == *" aws "* ]]; then
  # An emulator of AWS, and an evaluator of IAM policies.
  python_fixture moto 'moto[server]==5.2.7'
  node_fixture iam-simulate @cloud-copilot/iam-simulate@0.1.173
fi

if [[ " $* " == *" terraform "* ]] && [ ! -x "$fixtures/tofu/bin/tofu" ]; then
  if ! command -v micromamba >/dev/null 2>&1; then
    echo "Debian has neither OpenTofu nor its provider for AWS (1.3 GB): install micromamba, then try again" >&2
    exit 1
  fi
  micromamba create --quiet --yes --prefix "$(realpath -m "$fixtures/tofu")" -c conda-forge opentofu=1.11 terraform-provider-aws=6.46
fi
