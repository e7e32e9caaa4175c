#!/usr/bin/env bash
# Checks that the committed WebAssembly modules match their sources.
#
#   scripts/check-reconcilers.sh             fails if the modules are stale
#   scripts/check-reconcilers.sh --rebuild   also rebuilds them in a temporary
#                                            directory and compares the bytes;
#                                            a difference is not a failure, since
#                                            the output depends on the compiler
#   scripts/check-reconcilers.sh --print     prints the expected SOURCES.sha256
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
prebuilt=$root/reconcilers/prebuilt

# Prints a checksum for each build input: manifests, lock file, Rust, C and WIT sources, the encoder
# tool and the build script. Excludes the law checker and the test histories and sessions, which are
# not compiled into any module.
sources() {
    cd "$root"
    find wit reconcilers scripts/build-reconcilers.sh \
        \( -path reconcilers/target -o -path reconcilers/prebuilt -o -path reconcilers/laws \
        -o -path reconcilers/histories -o -path reconcilers/sessions \) -prune -o -type f \
        \( -name '*.rs' -o -name '*.c' -o -name '*.wit' -o -name Cargo.toml -o -name Cargo.lock \
        -o -path '*/.cargo/*' -o -name build-reconcilers.sh \) -print0 |
        LC_ALL=C sort --zero-terminated |
        xargs --null sha256sum
}

case ${1:-} in
--print)
    sources
    exit
    ;;
--rebuild | '') ;;
*)
    sed -n '2,9s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" >&2
    exit 2
    ;;
esac

if ! difference=$(diff "$prebuilt/SOURCES.sha256" <(sources)); then
    echo "reconcilers/prebuilt is stale: these files changed since it was built" >&2
    sed -n 's/^[<>] [0-9a-f]* [ *]/    /p' <<<"$difference" | LC_ALL=C sort --unique >&2
    echo "run scripts/build-reconcilers.sh and commit reconcilers/prebuilt" >&2
    exit 1
fi
missing=0
built_ins=("$root"/reconcilers/built-in/*)
for module in "${built_ins[@]##*/}" test/misbehave.core test/misbehave test/unsorted test/imports test/c-bitmap; do
    if [[ ! -s $prebuilt/$module.wasm ]]; then
        echo "reconcilers/prebuilt/$module.wasm is missing: run scripts/build-reconcilers.sh" >&2
        missing=1
    fi
done
for source in "$root"/reconcilers/{accounts,bad/mistakes}/examples/*.rs; do
    module=test/$(basename "${source%/examples/*}")/$(basename "$source" .rs)
    if [[ ! -s $prebuilt/$module.wasm ]]; then
        echo "reconcilers/prebuilt/$module.wasm is missing: run scripts/build-reconcilers.sh" >&2
        missing=1
    fi
done
[[ $missing = 0 ]] || exit 1
echo "reconcilers/prebuilt is up to date, built by $(cat "$prebuilt/COMPILER")"

if [[ ${1:-} = --rebuild ]]; then
    fresh=$(mktemp -d)
    trap 'rm -rf "$fresh"' EXIT
    # Use an empty target directory so that cargo cannot reuse earlier output.
    CARGO_TARGET_DIR=$fresh/target "$root/scripts/build-reconcilers.sh" "$fresh/prebuilt" >/dev/null
    cd "$fresh/prebuilt"
    for module in *.wasm test/*.wasm test/*/*.wasm; do
        if cmp --silent "$module" "$prebuilt/$module"; then
            echo "identical  $module"
        else
            echo "different  $module (built by $(cat COMPILER))"
        fi
    done
fi
