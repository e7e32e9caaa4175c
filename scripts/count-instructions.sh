#!/usr/bin/env bash
# Prints the instruction counts of the components of a put and a get, and of requests that call a
# module. Needs valgrind. `scripts/test-all --long` runs it.
#
#   scripts/count-instructions.sh                all scenarios
#   scripts/count-instructions.sh --only TEXT    scenarios whose names contain TEXT
set -euo pipefail
cd "$(dirname "$0")/.."
exec cargo bench --features bench --locked --package kinfold --config benches/optimised.toml --profile dev \
  --bench instructions -- "$@"
