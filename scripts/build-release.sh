#!/usr/bin/env bash
# Builds the previous release from its commit, in the layout that the upgrade tests expect.
#
#   scripts/build-release.sh DIRECTORY
#   KINFOLD_RELEASES=DIRECTORY scripts/test-all processes
#
# Needs the git history, Linux on x86-64, and xz.
set -euo pipefail

(($# == 1)) || { sed -n '2,7s/^# \{0,1\}//p' "$0" >&2; exit 2; }
mkdir -p "$1"
releases=$(cd "$1" && pwd)
cd "$(dirname "$0")/.."
commit=$(sed -n 's/^const PREVIOUS_COMMIT: &str = "\(.*\)";$/\1/p' tests/upgrade/release.rs)
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}/previous-release
sources=$(mktemp -d)
trap 'rm -rf "$sources"' EXIT

git archive "$commit" | tar -xm -C "$sources"
(cd "$sources" && cargo build --release --locked --bin kinfold)
mkdir -p "$releases/$commit"
archive=$releases/$commit/kinfold-x86_64-linux.xz
strip -o "$sources/kinfold" "$CARGO_TARGET_DIR/release/kinfold"
xz -1 --stdout "$sources/kinfold" >"$archive.partial"
mv "$archive.partial" "$archive"
echo "built $archive"
