#!/usr/bin/env bash
# Builds earlier releases from their commits, in the layout that the upgrade tests expect.
#
#   scripts/build-release.sh DIRECTORY COMMIT...
#   KINFOLD_RELEASES=DIRECTORY scripts/test-all processes
#
# tests/released/README.md lists the commits. The tests need all of them. Needs Linux on x86-64, and xz.
set -euo pipefail

(($# >= 2)) || { sed -n '2,7s/^# \{0,1\}//p' "$0" >&2; exit 2; }
mkdir -p "$1"
releases=$(cd "$1" && pwd)
shift
cd "$(dirname "$0")/.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}/earlier-releases
sources=$(mktemp -d)
trap 'rm -rf "$sources"' EXIT

for commit; do
    mkdir "$sources/$commit"
    git archive "$commit" | tar -xm -C "$sources/$commit"
    (cd "$sources/$commit" && cargo build --release --locked --bin kinfold)
    mkdir -p "$releases/$commit"
    archive=$releases/$commit/kinfold-x86_64-linux.xz
    strip -o "$sources/kinfold" "$CARGO_TARGET_DIR/release/kinfold"
    xz -1 --stdout "$sources/kinfold" >"$archive.partial"
    mv "$archive.partial" "$archive"
    echo "built $archive"
done
