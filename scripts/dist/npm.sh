#!/usr/bin/env bash
# Builds the npm packages: the client, kinfold-server, and one binary package per platform. npm
# installs only the binary package that matches the host.
#
#   scripts/dist/npm.sh VERSION LICENSE BINARIES OUTPUT
#
# BINARIES has one directory per Rust target triple, each containing bin/kinfold.
# LICENSE may be empty.
set -euo pipefail
(($# == 4)) || { sed -n '5s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
version=$1 license=$2 binaries=$3 output=$4

cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# set_fields DIR KEY=JSON...: sets fields in DIR/package.json.
set_fields() {
    node --input-type=module - "$@" <<'END'
import { readFileSync, writeFileSync } from "node:fs";

const [directory, ...pairs] = process.argv.slice(2);
const file = `${directory}/package.json`;
const manifest = JSON.parse(readFileSync(file, "utf8"));
for (const pair of pairs) {
  const [key] = pair.split("=", 1);
  manifest[key] = JSON.parse(pair.slice(key.length + 1));
}
writeFileSync(file, `${JSON.stringify(manifest, null, 2)}\n`);
END
}
pack() { npm pack --silent --ignore-scripts --pack-destination "$output" "$1" >/dev/null; }

common=("version=\"$version\"")
[[ ! $license ]] || common+=("license=\"$license\"")
# The registry checks the repository URL against the build provenance.
[[ ! ${REPOSITORY:-} ]] || common+=("repository={\"type\":\"git\",\"url\":\"git+$REPOSITORY.git\"}")

optional=
for binary in "$binaries"/*/bin/kinfold; do
    target=${binary%/bin/kinfold}
    target=${target##*/}
    case $target in
        x86_64-*) cpu=x64 ;;
        aarch64-*) cpu=arm64 ;;
    esac
    case $target in
        *-linux-gnu) os=linux libc='libc=["glibc"]' ;;
        *-apple-darwin) os=darwin libc= ;;
    esac
    name=kinfold-server-$os-$cpu
    mkdir "$work/$name"
    install -m 755 "$binary" "$work/$name/kinfold"
    echo "{\"name\": \"$name\", \"description\": \"The kinfold-server binary for $os on $cpu\"}" \
        >"$work/$name/package.json"
    set_fields "$work/$name" "${common[@]}" 'files=["kinfold"]' "os=[\"$os\"]" "cpu=[\"$cpu\"]" ${libc:+"$libc"}
    pack "$work/$name"
    optional="$optional${optional:+,}\"$name\":\"$version\""
done
if [[ $optional ]]; then
    cp -r deploy/npm "$work/kinfold-server"
    set_fields "$work/kinfold-server" "${common[@]}" "optionalDependencies={$optional}"
    pack "$work/kinfold-server"
fi

# Build the client in its source directory, then package a copy.
cd clients/typescript
[[ -d node_modules ]] || npm ci --ignore-scripts --no-audit --no-fund --silent
node build.js >&2
mkdir "$work/kinfold-client"
cp -r package.json README.md dist testing.js testing.d.ts "$work/kinfold-client"
set_fields "$work/kinfold-client" "${common[@]}" private=false
pack "$work/kinfold-client"
