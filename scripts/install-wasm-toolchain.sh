#!/usr/bin/env bash
# Assembles a Rust toolchain for building WebAssembly modules from Debian packages. Use it only if
# `rustup target add wasm32-unknown-unknown` cannot download the target.
#
#   scripts/install-wasm-toolchain.sh [PREFIX]
#
# PREFIX defaults to ${XDG_CACHE_HOME:-$HOME/.cache}/kinfold/wasm-toolchain. The packages are
# extracted there, which needs no root; installing them would conflict with rustup. Requires Debian
# bookworm-security or newer on amd64, with current package lists (`apt-get update`).
set -euo pipefail

prefix=${1:-${XDG_CACHE_HOME:-$HOME/.cache}/kinfold/wasm-toolchain}

if [[ -f $prefix/complete ]]; then
    echo "already installed: $prefix ($(cat "$prefix/complete"))"
    exit 0
fi

command -v apt-get >/dev/null && command -v dpkg >/dev/null || {
    echo "apt-get or dpkg not found; use rustup target add wasm32-unknown-unknown" >&2
    exit 1
}

# The Rust library and LLVM packages have versioned names, so look them up instead of hard-coding
# them.
dependency() {
    apt-cache depends --no-recommends --no-suggests "$1" 2>/dev/null |
        sed -n "s/^ *Depends: \($2\)\$/\1/p" | head -n 1
}
std=$(dependency libstd-rust-web-dev 'libstd-rust-web-[0-9.]*')
[[ -n $std ]] || {
    echo "package libstd-rust-web-dev not found: run apt-get update (requires bookworm-security or newer)" >&2
    exit 1
}
llvm=$(dependency "$std" 'libllvm[0-9]*')
[[ -n $llvm ]] || {
    echo "$std does not depend on a libllvm package: update this script for the new packaging" >&2
    exit 1
}

if [[ -e $prefix ]]; then
    echo "$prefix exists but is not a complete toolchain: remove it, or choose another directory" >&2
    exit 1
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# apt downloads as an unprivileged user, which needs access to this directory.
chmod 755 "$work"
(
    cd "$work"
    apt-get download rustc-web "$std" libstd-rust-web-dev rust-web-src rust-web-llvm \
        "$llvm" "lld-${llvm#libllvm}"
)

for package in "$work"/*.deb; do
    dpkg -x "$package" "$work/prefix"
done
version=$(LD_LIBRARY_PATH=$work/prefix/usr/lib/x86_64-linux-gnu "$work/prefix/usr/bin/rustc" --version)
ls "$work"/prefix/usr/bin/wasm-ld-* >/dev/null
echo "$version" >"$work/prefix/complete"

# Move the toolchain last, so that an interrupted run leaves no partial installation.
mkdir -p "$(dirname "$prefix")"
mv "$work/prefix" "$prefix"
echo "installed $version in $prefix"
