#!/usr/bin/env bash
# Builds the packages in target/dist: an archive with the program, and a Debian package with its service.
set -euo pipefail
cd "$(dirname "$0")/.."

"${CARGO:-cargo}" build --release --locked --package driftless
program=${CARGO_TARGET_DIR:-target}/release/driftless
dist=${CARGO_TARGET_DIR:-target}/dist
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
# With the time of the commit in all files, the same commit gives the same packages.
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || date +%s)
export SOURCE_DATE_EPOCH
# Before a release, a newer build must have a higher version, or apt would not install it.
if ! git tag --points-at HEAD 2>/dev/null | grep -qx "v$version"; then
  version+=~$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M)
fi

rm -rf "$dist"
root=$dist/root
doc=$root/usr/share/doc/driftless
mkdir -p "$root"/usr/share/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d,man/man1}
install -D "$program" "$root/usr/bin/driftless"
install -D -m 0644 -t "$root/usr/lib/systemd/system" packaging/driftless.service packaging/driftless-drill.{service,timer}
"$program" completions bash >"$root/usr/share/bash-completion/completions/driftless"
"$program" completions zsh >"$root/usr/share/zsh/vendor-completions/_driftless"
"$program" completions fish >"$root/usr/share/fish/vendor_completions.d/driftless.fish"
"$program" man "$root/usr/share/man/man1"
# The generated pages have no date, and stretch and hyphenate their examples.
day=$(date -u -d "@$SOURCE_DATE_EPOCH" +%F)
sed -i -e "s/^\.TH \([^ ]*\) 1 .*/.TH \1 1 $day \"driftless $version\"\n.ad l\n.nh/" -e 's/^\.SH EXTRA/.SH NOTES/' \
  "$root"/usr/share/man/man1/*
gzip -9n "$root"/usr/share/man/man1/*
# An operator may need these pages when the internet is unreachable.
mkdir -p "$doc"
cp -r --parents -t "$doc" README.md SECURITY.md docs examples monitoring/{rules.yaml,dashboard.json} packaging/chart/README.md
rm "$doc"/docs/{SUMMARY.md,book.toml}
chmod -R u=rwX,go=rX "$doc"
# Links to files that the package lacks become plain text.
find "$doc" -name '*.md' -exec perl -MFile::Basename -0777 -pi \
  -e '$folder = dirname $ARGV; s/\[([^]]+)\]\((?!https?:|#)([^)#]+)(#[^)]*)?\)/-e "$folder\/$2" ? $& : $1/ge' {} +
install -m 0644 LICENSE "$doc/copyright"
gzip -9nc CHANGELOG.md >"$doc/changelog.gz"

archive=driftless-$version-$(uname -m)-linux
tar --create --gzip --file "$dist/$archive.tar.gz" --directory "$root" --transform "s,^usr,$archive," \
  --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" usr

# Debian already has the text of the license.
cat >"$doc/copyright" <<END
Copyright ${day%%-*} The driftless authors
License: Apache-2.0, whose text is in /usr/share/common-licenses/Apache-2.0
END
mkdir "$root/DEBIAN"
install -t "$root/DEBIAN" packaging/deb/*
glibc=$(objdump -T "$program" | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1)
cat >"$root/DEBIAN/control" <<END
Package: driftless
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: The driftless authors <driftless@localhost>
Section: database
Priority: optional
Installed-Size: $(du -sk "$root" | cut -f 1)
Depends: adduser, ca-certificates, libc6 (>= ${glibc#GLIBC_}), libgcc-s1, libssl3, zlib1g
Description: continuous replica of a Teleport cluster's backend
 driftless keeps a replica of a Teleport cluster's backend, or of any
 DynamoDB table, etcd keys or PostgreSQL tables, in another region or another
 database. If the first region is lost, one command makes the replica the cluster.
END
dpkg-deb --build --root-owner-group "$root" "$dist" >/dev/null
rm -rf "$root"
(cd "$dist" && sha256sum -- * >SHA256SUMS && ls -sh)
