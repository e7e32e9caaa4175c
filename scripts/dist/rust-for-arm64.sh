#!/usr/bin/env bash
# Assembles a Rust cross toolchain for arm64 Linux from Debian packages, for hosts where `rustup
# target add` cannot download. Prints the compiler's path, for use as RUSTC.
#
#   scripts/dist/rust-for-arm64.sh
#
# Adds the arm64 standard library to the compiler from scripts/install-wasm-toolchain.sh. See that
# script for the requirements.
set -euo pipefail
cd "$(dirname "$0")/../.."

caches=${XDG_CACHE_HOME:-$HOME/.cache}/kinfold
prefix=$caches/arm64-toolchain
if [[ ! -e $prefix/rustc ]]; then
    scripts/install-wasm-toolchain.sh >&2
    rm -rf "$prefix.new"
    cp --archive "$caches/wasm-toolchain" "$prefix.new"
    # Keep the arm64 package lists separate from the host's.
    apt=(-qq -o APT::Architecture=arm64 -o APT::Architectures::=arm64 -o APT::Sandbox::User=root
        -o Dir::State::lists="$prefix.new/lists" -o Dir::State::status=/dev/null -o Dir::Cache="$prefix.new/cache")
    mkdir -p "$prefix.new"/{lists,cache/archives}/partial
    apt-get "${apt[@]}" update >&2
    (cd "$prefix.new" && apt-get "${apt[@]}" download libstd-rust-web-dev >&2)
    dpkg-deb --extract "$prefix.new"/libstd-rust-web-dev_*.deb "$prefix.new"
    rm -rf "$prefix.new"/{lists,cache,*.deb}
    # A wrapper sets the library path for rustc only, not for other tools that cargo runs.
    cat >"$prefix.new/rustc" <<END
#!/bin/sh
LD_LIBRARY_PATH=$prefix/usr/lib/x86_64-linux-gnu exec $prefix/usr/bin/rustc "\$@"
END
    chmod +x "$prefix.new/rustc"
    rm -rf "$prefix"
    mv "$prefix.new" "$prefix"
fi
# The arm64 library must match the compiler's version, and Debian may have updated it since.
"$prefix/rustc" --print target-libdir --target aarch64-unknown-linux-gnu | xargs test -d
echo "$prefix/rustc"
