#!/usr/bin/env bash
# Packages and publishes the workspace crates that `cargo install kinfold` needs.
#
#   scripts/dist/crates.sh --check      checks that each package contains the files it includes
#   scripts/dist/crates.sh --compile    checks that the packages compile outside the workspace
#   scripts/dist/crates.sh --publish    publishes unpublished crates, waiting out rate limits
#
# After a failure, run --publish again to resume.
set -euo pipefail
cd "$(dirname "$0")/../.."

# Prints the names of the packaged crates in dependency order.
crate_names() { sed -n 's/^ *Packaging \(kinfold[^ ]*\) .*/\1/p' "$log"; }

log=$(mktemp)
unpacked=target/packed-crates
trap 'rm -rf "$log"' EXIT
pack() {
    rm -rf target/package "$unpacked"
    # Only tests use the excluded crates, which must not be published.
    local command=(cargo package --workspace --exclude kinfold-simulated-host --exclude kinfold-test-support
        --no-verify --allow-dirty --locked)
    # Try offline first: it is faster, and works if the workspace has been built before.
    "${command[@]}" --offline 2>"$log" || "${command[@]}" 2>"$log" || { cat "$log" >&2; exit 1; }
    mkdir -p "$unpacked"
    for crate in target/package/*.crate; do
        tar --extract --gzip --file "$crate" --directory "$unpacked"
    done
}

case ${1:-} in
    --check)
        pack
        python3 - "$unpacked" <<'END'
import re, sys
from pathlib import Path

ROOT = Path(sys.argv[1]).resolve()
# Files that only tests include need not be packaged.
TEST_PATH = re.compile(r"(^|/|_)tests?(/|\.rs$)")
# Captures the included path, or its prefix if the path is built with concat!.
INCLUDED = re.compile(r'include_(?:str|bytes)!\(\s*(?:concat!\(\s*)?"([^"]+)"')
missing = []
for crate in ROOT.iterdir():
    for file in crate.rglob("*.rs"):
        if TEST_PATH.search(file.relative_to(crate).as_posix()):
            continue
        text = file.read_text(encoding="utf-8").split("#[cfg(test)]\nmod tests {")[0]
        for name in INCLUDED.findall(text):
            path = (file.parent / name).resolve()
            if not path.exists() or not path.is_relative_to(crate):
                missing.append(f"{file.relative_to(ROOT)} includes {name}, which is missing from its package")
sys.exit("\n".join(missing) or None)
END
        echo "$(crate_names | wc -l) crates packaged"
        ;;
    --compile)
        pack
        # Copy the workspace's profiles so that cargo can reuse compiled dependencies.
        {
            printf '[workspace]\nresolver = "3"\nmembers = ["kinfold*"]\n\n[patch.crates-io]\n'
            for dir in "$unpacked"/kinfold*; do
                name=${dir##*/}
                printf '%s = { path = "%s" }\n' "${name%-[0-9]*}" "$name"
            done
            sed -n '/^\[profile.dev\]/,/^\[profile.release\]/{/^\[profile.release\]/d;p}' Cargo.toml
        } >"$unpacked/Cargo.toml"
        cp Cargo.lock "$unpacked"
        CARGO_TARGET_DIR=$PWD/target cargo check --manifest-path "$unpacked/Cargo.toml" --package kinfold
        ;;
    --publish)
        if grep -q '^license = "LicenseRef-not-chosen"' Cargo.toml; then
            echo "cannot publish without a licence: set it in Cargo.toml; see CONTRIBUTING.md" >&2
            exit 1
        fi
        pack
        order=$(crate_names)
        for name in $order; do
            echo "== $name"
            # Skip verification, because --compile has already checked all crates together.
            until cargo publish --locked --no-verify --package "$name" 2>&1 | tee "$log"; do
                if grep -qE 'already (exists|uploaded)' "$log"; then
                    break
                elif grep -qE '429|Too Many Requests' "$log"; then
                    echo "rate-limited by the registry; retrying in ten minutes"
                    sleep 610
                else
                    exit 1
                fi
            done
        done
        ;;
    *)
        sed -n '4,6s/^#  *//p' "${BASH_SOURCE[0]}" >&2
        exit 2
        ;;
esac
