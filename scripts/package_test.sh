#!/usr/bin/env bash
# Installs, runs, upgrades, removes and purges the Debian package in a fresh Debian 12, and checks each step. Takes the
# package as its argument, or the newest one in target/dist. Needs Debian 12, root and `apt-get install mmdebstrap`.
set -euo pipefail
fail() { echo "package_test.sh: $*" >&2; exit 1; }

# The script calls itself in new namespaces. When that call ends, its processes and mounts end with it.
if [ -z "${PACKAGE_TEST_DIR:-}" ]; then
  dist=${CARGO_TARGET_DIR:-$(dirname "$0")/../target}/dist
  package=$(realpath -e "${1:-$(ls -t "$dist"/*.deb | head -n 1)}")
  PACKAGE_TEST_DIR=$(mktemp -d)
  export PACKAGE_TEST_DIR
  trap 'kill -KILL "$!" 2>/dev/null || true; wait; rm -rf --one-file-system "$PACKAGE_TEST_DIR"' EXIT
  unshare --mount --pid --fork --kill-child --mount-proc timeout 600 "$0" "$package" &
  wait "$!"
  exit
fi

cd "$PACKAGE_TEST_DIR"
chmod 755 .
package=$1 root=$PWD/root log=$PWD/log data=/var/lib/driftless
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8 PATH=/usr/sbin:/usr/bin:/sbin:/bin
trap '[ "$?" -eq 0 ] || tail -n 20 "$log" >&2' EXIT
step() { echo "FIGURE after $SECONDS s: $*"; }
apt() { chroot "$root" apt-get -qq -y "$@" >>"$log" 2>&1 || fail "apt-get $* failed"; }
driftless() { chroot "$root" driftless "$@" -c /etc/driftless/clone.yaml 2>>"$log"; }
equal() { [[ $(driftless verify) == *"equal: $1 compared"* ]] || fail "the replica does not equal the $1 items"; }
# Writes an item into the source, as Teleport does.
put() {
  chroot --userspec="$user:" "$root" sqlite3 "$data/source/sqlite.db" "
    create table if not exists kv (key TEXT PRIMARY KEY, modified INTEGER, expires DATETIME, value BLOB, revision TEXT);
    create table if not exists events (id INTEGER PRIMARY KEY, type TEXT, created INTEGER, kv_key TEXT,
      kv_modified INTEGER, kv_expires DATETIME, kv_value BLOB, kv_revision TEXT);
    begin; insert into kv values ('$1', 1, null, '{}', ''); insert into events values
      (null, 1, strftime('%Y-%m-%d %H:%M:%f+00:00'), '$1', 1, null, '{}', ''); commit"
}
# Starts the service as its unit says, and waits until the replica is consistent.
start() {
  chroot --userspec="$user:" "$root" "${command[@]}" >>"$log" 2>&1 &
  service=$!
  until [[ $(driftless status --json) == *'"consistent":true'* ]]; do
    kill -0 "$service" || fail "the service has ended"
    sleep 0.2
  done
}
stop() { kill "$service" && wait "$service" || fail "the service did not exit with 0"; }
# Fails if the files differ from the first call by more than the new files in $1. Ignores the data, the backups of
# /etc/passwd, and what apt and dpkg write for themselves.
only_new() {
  find "$root" -xdev -printf '/%P %M %U:%G\n' | sort |
    grep -vE '^/(run|var/(cache|log|lib/(apt|dpkg|driftless))|etc/g?(passwd|shadow|group)-)[/ ]' >now
  [ -e before ] || cp now before
  comm -3 before now >changes
  [ "$(awk '{ print $1 }' changes | xargs)" = "$1" ] || fail "unexpected changes: $(head -n 20 changes)"
}

# The new system uses the package archives of this machine.
apt-get indextargets --format 'deb $(REPO_URI) $(RELEASE) $(COMPONENT)' 'Created-By: Packages' 'Origin: Debian' |
  mmdebstrap --variant=apt --include=sqlite3 --dpkgopt=force-unsafe-io --skip=cleanup/apt/lists bookworm "$root" - \
    >"$log" 2>&1 || fail "mmdebstrap failed; if apt has no package lists here, run apt-get update"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
step "created Debian $(cat "$root/etc/debian_version")"

# A purge keeps the dependencies, so install them before the first list of files.
apt satisfy "$(dpkg-deb -f "$package" Depends)"
only_new ""
cp "$package" "$root/run/driftless.deb"
apt install /run/driftless.deb
cd "$root/usr/share"
bash -n bash-completion/completions/driftless
! command -v zsh >/dev/null || zsh -n zsh/vendor-completions/_driftless
! command -v fish >/dev/null || fish -n fish/vendor_completions.d/driftless.fish
! command -v man >/dev/null || man --warnings -l man/man1/driftless*.gz 2>&1 >/dev/null | (! grep .)
cd "$PACKAGE_TEST_DIR"
ls "$root"/usr/lib/systemd/system/driftless-drill.{service,timer} >>"$log" || fail "the units of the drill are missing"
[ -z "$(find "$root/etc" -name 'driftless-drill.*')" ] || fail "the package has enabled the drill"
step "installed $(driftless --version)"

unit=$root/usr/lib/systemd/system/driftless.service
user=$(sed -n 's/^User=//p' "$unit")
read -ra command < <(sed -n 's/^ExecStart=//p' "$unit")
printf '%s\n' "src: { type: sqlite, path: $data/source }" "dst: { type: sqlite, path: $data/copy }" \
  "state_dir: $data" >"$root/etc/driftless/clone.yaml"
chroot --userspec="$user:" "$root" mkdir "$data/source"
put /first
# As `init -o` leaves the file. The service starts only if the remedy of `check` works.
chmod 600 "$root/etc/driftless/clone.yaml"
remedy=$(driftless check | grep -o 'chgrp .*') || fail "check does not say how the service can read the file"
chroot "$root" sh -c "$remedy"
start
equal 1
step "ran ${command[*]} as $user: the replica is consistent"

dpkg-deb -R "$package" next
sed -i 's/^Version: .*/&+next/' next/DEBIAN/control
dpkg-deb -Znone --root-owner-group -b next "$root/run/next.deb" >>"$log"
apt install /run/next.deb
put /during-the-upgrade
equal 2
stop
put /while-stopped
start
equal 3
[ "$(grep -c 'the initial snapshot is complete' "$log")" -eq 1 ] || fail "the restart made a new copy"
stop
step "upgraded: the process went on, and a restart continued without a new copy"

apt remove driftless
only_new "/etc/driftless /etc/driftless/clone.yaml"
step "removed: only the configuration and the data stay"
apt purge driftless
only_new "/etc/driftless /etc/driftless/clone.yaml"
[ -f "$root$data/copy/sqlite.db" ] || fail "the data is gone"
step "purged: the data stays, and so does the folder that holds the journal's key"

# apt ends its lines as a terminal does.
remedy=$(grep -o 'rm -r [[:print:]]*' "$log") || fail "the purge does not say how to remove the rest"
chroot "$root" sh -c "$remedy"
only_new ""
[ ! -e "$root$data" ] && ! grep -q "^$user:" "$root/etc/passwd" || fail "the data or the user is still there"
step "ran the command that the purge printed: nothing stays"
