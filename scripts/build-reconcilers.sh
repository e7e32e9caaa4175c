#!/usr/bin/env bash
# Rebuilds the committed modules (reconcilers/prebuilt/*.wasm and the test modules in
# reconcilers/prebuilt/test/) and the checksums of their sources.
#
#   scripts/build-reconcilers.sh [DIRECTORY]
#
# DIRECTORY defaults to reconcilers/prebuilt. Uses rustup's wasm32-unknown-unknown target if it is
# installed, and otherwise the toolchain from scripts/install-wasm-toolchain.sh (set
# KINFOLD_WASM_TOOLCHAIN for a non-default prefix). KINFOLD_BUILD_JOBS limits cargo's parallelism.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
output=${1:-$root/reconcilers/prebuilt}
prefix=${KINFOLD_WASM_TOOLCHAIN:-${XDG_CACHE_HOME:-$HOME/.cache}/kinfold/wasm-toolchain}
jobs=(${KINFOLD_BUILD_JOBS:+"-j$KINFOLD_BUILD_JOBS"})
target=wasm32-unknown-unknown
mkdir -p "$output"/test/{accounts,mistakes}
output=$(cd "$output" && pwd)
cd "$root/reconcilers"
built=${CARGO_TARGET_DIR:-$root/reconcilers/target}
export CARGO_TARGET_DIR=$built

# The encoder runs on the host, so build it before switching toolchains.
cargo build --quiet "${jobs[@]}" --locked --release --package kinfold-encode

cargo_home=${CARGO_HOME:-$HOME/.cargo}
sysroot=$(rustc --print sysroot)
if [[ -d $sysroot/lib/rustlib/$target/lib ]]; then
    build=(cargo)
    std=()
elif [[ -f $prefix/complete ]]; then
    # Use the prefix's rustc with the host's cargo, and build std from source, because Debian ships
    # no std for this target.
    sysroot=$prefix
    linker=("$prefix"/usr/bin/wasm-ld-*)
    export RUSTC_BOOTSTRAP=1 RUSTC=$prefix/usr/bin/rustc
    export LD_LIBRARY_PATH=$prefix/usr/lib/x86_64-linux-gnu
    export CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_LINKER=${linker[0]}
    # rustup's proxy would put its own compiler's libraries first.
    build=("$(rustup which cargo 2>/dev/null || command -v cargo)")
    std=(-Zbuild-std=std,panic_abort)
else
    cat >&2 <<TEXT
no toolchain found for $target; run
    rustup target add $target
or, if rustup cannot download the target,
    scripts/install-wasm-toolchain.sh
TEXT
    exit 1
fi

# Keep local paths out of the modules.
export RUSTFLAGS="--remap-path-prefix=$root=/kinfold --remap-path-prefix=$cargo_home=/cargo --remap-path-prefix=$sysroot=/rust"

# compile PACKAGE [RUSTC_FLAG...]: builds the package's core module in the target directory.
compile() {
    # Build only the cdylib, because also building an rlib disables LTO.
    "${build[@]}" rustc --quiet "${jobs[@]}" --locked --release --target "$target" "${std[@]}" \
        --package "$1" --lib --crate-type cdylib -- "${@:2}"
}
core() {
    echo "$built/$target/release/${1//-/_}.wasm"
}
encode() {
    # The encoder is a host binary and must not load the prefix's libraries.
    env -u LD_LIBRARY_PATH "$built/release/kinfold-encode" "$@"
}

for dir in built-in/*; do
    name=$(basename "$dir")
    case $name in
    json | list | text | yjs) compile "kinfold-$name" ;;
    # These recurse at most 64 levels deep. The rest of the default 1 MiB stack goes to their arena.
    *) compile "kinfold-$name" -Clink-arg=-zstack-size=65536 ;;
    esac
    encode "$(core "kinfold-$name")" "$output/$name.wasm"
done
compile kinfold-misbehave
cp "$(core kinfold-misbehave)" "$output/test/misbehave.core.wasm"
encode "$(core kinfold-misbehave)" "$output/test/misbehave.wasm"
compile kinfold-unsorted
encode "$(core kinfold-unsorted)" "$output/test/unsorted.wasm"
compile kinfold-imports
encode --allow-imports "$(core kinfold-imports)" "$output/test/imports.wasm"

# The C example stays a core module: the server infers the WIT types from the export names.
c_source=reconcilers/examples/c/bitmap.c
prebuilt=$root/reconcilers/prebuilt
if command -v clang >/dev/null && command -v wasm-ld >/dev/null; then
    clang --target=wasm32 -O2 -Wall -Wextra -Werror -nostdlib -Wl,--no-entry -Wl,--strip-all \
        -o "$output/test/c-bitmap.wasm" "$root/$c_source"
elif grep --quiet --fixed-strings "$(cd "$root" && sha256sum "$c_source")" "$prebuilt/SOURCES.sha256"; then
    echo "clang not found; $c_source is unchanged, so keeping its prebuilt module" >&2
    [[ $output = "$prebuilt" ]] || cp "$prebuilt/test/c-bitmap.wasm" "$output/test/"
else
    echo "$c_source has changed and needs clang and wasm-ld; on Debian: apt-get install clang lld" >&2
    exit 1
fi

# Each example of these packages is a separate test module.
for dir in accounts bad/mistakes; do
    package=$(basename "$dir")
    "${build[@]}" build --quiet "${jobs[@]}" --locked --release --target "$target" "${std[@]}" \
        --package "kinfold-$package" --examples
    for source in "$dir"/examples/*.rs; do
        name=$(basename "$source" .rs)
        encode "$built/$target/release/examples/$name.wasm" "$output/test/$package/$name.wasm"
    done
done

for module in "$output"/*.wasm "$output"/test/*.wasm "$output"/test/*/*.wasm; do
    for path in "$root" "$cargo_home" "$sysroot" "$HOME"; do
        # Skip a path of "/", which would match everywhere and reveals nothing.
        if [[ ${#path} -gt 1 ]] && grep --quiet --fixed-strings "$path/" "$module"; then
            echo "$module contains the local path $path" >&2
            exit 1
        fi
    done
done

"${RUSTC:-rustc}" --version >"$output/COMPILER"
"$root/scripts/check-reconcilers.sh" --print >"$output/SOURCES.sha256"
(cd "$output" && wc -c ./*.wasm test/*.wasm test/*/*.wasm)
