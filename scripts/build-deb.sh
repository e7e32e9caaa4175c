#!/usr/bin/env bash
# Builds the Debian package kinfold_VERSION_ARCH.deb from the files in deploy/.
#
#   scripts/build-deb.sh [--binary FILE] [--host-binary FILE] [--output DIR]
#
# --binary packages an existing binary instead of building one. If it is cross-compiled,
# --host-binary names a native binary of the same version, which generates the man pages and shell
# completions. DIR defaults to target/debian. Requires dpkg-deb and binutils.
set -euo pipefail

usage() {
    echo "usage: scripts/build-deb.sh [--binary FILE] [--host-binary FILE] [--output DIR]" >&2
    exit 2
}

binary=
speaker=
output=
while (($#)); do
    [[ ${2:-} ]] || usage
    case $1 in
        --binary) binary=$(realpath -- "$2") ;;
        --host-binary) speaker=$(realpath -- "$2") ;;
        --output) output=$(realpath -m -- "$2") ;;
        *) usage ;;
    esac
    shift 2
done

cd "$(dirname "$0")/.."
output=${output:-$PWD/target/debian}
if [[ ! $binary ]]; then
    cargo build --release --locked --features jemalloc
    binary=${CARGO_TARGET_DIR:-target}/release/kinfold
fi

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
umask 022

put() { install -D --mode="$1" -- "${@:2}"; }

# The binary, man pages and shell completions.
put 755 "$binary" "$root/usr/bin/kinfold"
kinfold=$root/usr/bin/kinfold
case $(LC_ALL=C readelf --file-header "$kinfold" | sed -n 's/^ *Machine: *//p') in
    *X86-64*) arch=amd64 ;;
    *AArch64*) arch=arm64 ;;
    *) arch=$(dpkg --print-architecture) ;;
esac
# Cross-compiled binaries are already stripped.
[[ $arch != "$(dpkg --print-architecture)" ]] || strip --remove-section=.comment --remove-section=.note "$kinfold"
speaker=${speaker:-$kinfold}
version=$("$speaker" --version)
version=${version#kinfold }
"$speaker" man "$root/usr/share/man/man1"
gzip --best --no-name "$root"/usr/share/man/man1/*
completions() { install_file 644 <("$speaker" completions "$1") "$root/usr/share/$2"; }
completions bash bash-completion/completions/kinfold
completions zsh zsh/vendor-completions/_kinfold
completions fish fish/vendor_completions.d/kinfold.fish

# Configuration, systemd units and documentation.
put 644 deploy/debian/kinfold.toml "$root/etc/kinfold/kinfold.toml"
for unit in deploy/systemd/*; do
    put 644 "$unit" "$root/usr/lib/systemd/system/${unit##*/}"
done
doc=$root/usr/share/doc/kinfold
# Keep the "none-stated" notice until Cargo.toml specifies a licence.
license=$(sed -n '/^\[workspace.package\]/,/^\[/s/^license = "\(.*\)"$/\1/p' Cargo.toml)
if [[ $license = LicenseRef-not-chosen ]]; then
    put 644 deploy/debian/copyright "$doc/copyright"
else
    put 644 <(sed "s/^License: none-stated$/License: $license/; /^ The sources do not state/d" deploy/debian/copyright) \
        "$doc/copyright"
fi
install --mode=644 docs/* "$doc"
newest=$(sed -n '1s/.*(\(.*\)).*/\1/p' deploy/debian/changelog)
if [[ $newest != "$version" ]]; then
    echo "deploy/debian/changelog is at $newest, but the binary is $version: add a changelog entry" >&2
    exit 1
fi
gzip --best --no-name <deploy/debian/changelog >"$doc/changelog.gz"

# Derive the dependencies and their minimum versions from the binary's versioned symbols.
needed=$(readelf --dynamic --version-info --wide "$kinfold")
oldest() { grep -o "${1}_[0-9.]*" <<<"$needed" | sed 's/.*_//' | sort --version-sort | tail -n 1; }
others=$(sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p' <<<"$needed" |
    grep -Ev '^(libc|libm|libdl|librt|libpthread|libutil|libgcc_s|ld-linux.*)\.so' || true)
if [[ $others ]]; then
    echo "the binary links libraries that this script cannot map to a package:" "$others" >&2
    exit 1
fi

depends="adduser, libc6 (>= $(oldest GLIBC))"
[[ $needed != *'[libgcc_s.so'* ]] || depends="$depends, libgcc-s1 (>= $(oldest GCC))"

mkdir "$root/DEBIAN"
cat >"$root/DEBIAN/control" <<END
Package: kinfold
Version: $version
Architecture: $arch
Maintainer: $(sed -n 's/^ -- \(.*>\)  .*/\1/p;T;q' deploy/debian/changelog)
Installed-Size: $(du --summarize --apparent-size --block-size=1K "$root" | cut -f 1)
Depends: $depends
Section: database
Priority: optional
Description: distributed key-value store with programmable conflict resolution
 kinfold is a Dynamo-style store with an HTTP API. Eventual tables stay writable
 during node failures and merge concurrent writes with WebAssembly modules.
 Strict tables are linearizable and replicated with Raft.
END
echo /etc/kinfold/kinfold.toml >"$root/DEBIAN/conffiles"
for script in postinst prerm postrm; do
    put 755 "deploy/debian/$script" "$root/DEBIAN/$script"
done
(cd "$root" && find usr -type f -print0 | sort --zero-terminated | xargs --null md5sum) >"$root/DEBIAN/md5sums"

mkdir -p "$output"
# A fixed timestamp makes the package reproducible.
SOURCE_DATE_EPOCH=$(date --date="$(sed -n 's/^ -- .*>  //p;T;q' deploy/debian/changelog)" +%s)
export SOURCE_DATE_EPOCH
package=$output/kinfold_${version}_$arch.deb
dpkg-deb --root-owner-group --build "$root" "$package" >&2
echo "$package"
