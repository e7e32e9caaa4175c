#!/usr/bin/env bash
# Prints the workspace version from Cargo.toml. Fails and lists the files if any other file has a
# different version.
#
#   scripts/dist/version.sh
set -euo pipefail
cd "$(dirname "$0")/../.."

version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' Cargo.toml)
[[ $version ]] || { echo "Cargo.toml has no version under [workspace.package]" >&2; exit 1; }

mismatch=
# check_version FILE LABEL VERSION...: reports each VERSION that differs from the workspace's.
check_version() {
    local file=$1 label=$2 found
    shift 2
    (($#)) || set -- none
    for found; do
        [[ $found = "$version" ]] || {
            echo "$file: $label is $found, but the workspace version is $version" >&2
            mismatch=yes
        }
    done
}
# matches FILE PATTERN: prints the first capture group of each matching line.
matches() { sed -n "s/$2/\1/p" "$1"; }

# shellcheck disable=SC2046  # Versions contain no whitespace.
{
    check_version Cargo.toml "a workspace crate" \
        $(matches Cargo.toml '^kinfold-.*version = "=\([^"]*\)".*')
    check_version clients/python/pyproject.toml "the client" \
        $(matches clients/python/pyproject.toml '^version = "\(.*\)"$')
    check_version clients/typescript/package.json "the client" \
        $(matches clients/typescript/package.json '^  "version": "\(.*\)",$')
    check_version deploy/debian/changelog "the newest entry" \
        $(matches deploy/debian/changelog '^kinfold (\(.*\)) .*' | head -n 1)
    check_version CHANGELOG.md "the newest release" \
        $(matches CHANGELOG.md '^## \([0-9][^ ]*\).*' | head -n 1)
    check_version deploy/kubernetes/kinfold.yaml "the image" \
        $(matches deploy/kubernetes/kinfold.yaml '^ *image: .*:\([^:]*\)$')
    check_version deploy/kubernetes/offsite.yaml "an image" \
        $(matches deploy/kubernetes/offsite.yaml '^ *image: kinfold[a-z-]*:\(.*\)$')
    check_version deploy/offsite/Containerfile "the image" \
        $(matches deploy/offsite/Containerfile '.* --tag kinfold-offsite:\([^ ]*\) .*')
}
[[ ! $mismatch ]] || exit 1
echo "$version"
