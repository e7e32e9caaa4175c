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
host_binary=
output=
while (($#)); do
    [[ ${2:-} ]] || usage
    case $1 in
        --binary) binary=$(realpath -- "$2") ;;
        --host-binary) host_binary=$(realpath -- "$2") ;;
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

install_file() { install -D --mode="$1" -- "${@:2}"; }

# The binary, man pages and shell completions.
install_file 755 "$binary" "$root/usr/bin/kinfold"
kinfold=$root/usr/bin/kinfold
case $(LC_ALL=C readelf --file-header "$kinfold" | sed -n 's/^ *Machine: *//p') in
    *X86-64*) arch=amd64 ;;
    *AArch64*) arch=arm64 ;;
    *) arch=$(dpkg --print-architecture) ;;
esac
# Cross-compiled binaries are already stripped.
[[ $arch != "$(dpkg --print-architecture)" ]] || strip --remove-section=.comment --remove-section=.note "$kinfold"
host_binary=${host_binary:-$kinfold}
version=$("$host_binary" --version)
version=${version#kinfold }
"$host_binary" man "$root/usr/share/man/man1"
gzip --best --no-name "$root"/usr/share/man/man1/*
completions() { install_file 644 <("$host_binary" completions "$1") "$root/usr/share/$2"; }
completions bash bash-completion/completions/kinfold
completions zsh zsh/vendor-completions/_kinfold
completions fish fish/vendor_completions.d/kinfold.fish

# Configuration, systemd units and documentation.
install_file 644 deploy/debian/kinfold.toml "$root/etc/kinfold/kinfold.toml"
for unit in deploy/systemd/*; do
    install_file 644 "$unit" "$root/usr/lib/systemd/system/${unit##*/}"
done
doc=$root/usr/share/doc/kinfold
# Keep the "none-stated" notice until Cargo.toml specifies a licence.
license=$(sed -n '/^\[workspace.package\]/,/^\[/s/^license = "\(.*\)"$/\1/p' Cargo.toml)
if [[ $license = LicenseRef-not-chosen ]]; then
    install_file 644 deploy/debian/copyright "$doc/copyright"
else
    install_file 644 <(sed "s/^License: none-stated$/License: $license/; /^ The sources do not state/d" deploy/debian/copyright) \
        "$doc/copyright"
fi
install --mode=644 CHANGELOG.md docs/*.* "$doc"
install -D --mode=644 --target-directory="$doc/reference" docs/reference/*
changelog_version=$(sed -n '1s/.*(\(.*\)).*/\1/p' deploy/debian/changelog)
if [[ $changelog_version != "$version" ]]; then
    echo "deploy/debian/changelog is at $changelog_version, but the binary is $version: add a changelog entry" >&2
    exit 1
fi
gzip --best --no-name <deploy/debian/changelog >"$doc/changelog.gz"

# Derive the dependencies and their minimum versions from the binary's versioned symbols.
dynamic_info=$(readelf --dynamic --version-info --wide "$kinfold")
min_version() { grep -o "${1}_[0-9.]*" <<<"$dynamic_info" | sed 's/.*_//' | sort --version-sort | tail -n 1; }
unknown_libraries=$(sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p' <<<"$dynamic_info" |
    grep -Ev '^(libc|libm|libdl|librt|libpthread|libutil|libgcc_s|ld-linux.*)\.so' || true)
if [[ $unknown_libraries ]]; then
    echo "the binary links libraries that this script cannot map to a package:" "$unknown_libraries" >&2
    exit 1
fi

depends="adduser, libc6 (>= $(min_version GLIBC))"
[[ $dynamic_info != *'[libgcc_s.so'* ]] || depends="$depends, libgcc-s1 (>= $(min_version GCC))"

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
    install_file 755 "deploy/debian/$script" "$root/DEBIAN/$script"
done
(cd "$root" && find usr -type f -print0 | sort --zero-terminated | xargs --null md5sum) >"$root/DEBIAN/md5sums"

mkdir -p "$output"
# A fixed timestamp makes the package reproducible.
SOURCE_DATE_EPOCH=$(date --date="$(sed -n 's/^ -- .*>  //p;T;q' deploy/debian/changelog)" +%s)
export SOURCE_DATE_EPOCH
package=$output/kinfold_${version}_$arch.deb
dpkg-deb --root-owner-group --build "$root" "$package" >&2
echo "$package"
