#!/usr/bin/env bash
# Smoke test: starts three nodes, writes the same key through two of them, and checks that the third
# returns the merged value.
#
#   scripts/dist/smoke-test.sh COMMAND...
#
# COMMAND invokes kinfold, possibly through a wrapper such as chroot.
set -euo pipefail
kinfold=("$@")

log=$(mktemp)
trap 'rm -f "$log"' EXIT
coproc NODES { exec "${kinfold[@]}" dev --port-base 0 --json 2>"$log"; }
cluster_pid=$NODES_PID
if ! read -r line <&"${NODES[0]}"; then
    cat "$log" >&2
    exit 1
fi
mapfile -t endpoints < <(grep --only-matching 'http://[0-9.:]*' <<<"$line")
"${kinfold[@]}" put --endpoint "${endpoints[0]}" baskets bob '{"apple":1}' >/dev/null
"${kinfold[@]}" put --endpoint "${endpoints[1]}" baskets bob '{"pear":2}' >/dev/null
basket=$("${kinfold[@]}" get --endpoint "${endpoints[2]}" baskets bob)
kill -TERM "$cluster_pid"
wait "$cluster_pid" || { cat "$log" >&2; exit 1; }
if [[ $basket != '{"apple":1,"pear":2}' ]]; then
    echo "unexpected value from the third node: $basket" >&2
    exit 1
fi
