#!/usr/bin/env bash
# Counts the instructions of the parts of a put and of a get, and compares them with the baseline in
# benches/instructions.toml. Needs valgrind. `scripts/test-all --long` runs it.
#
#   scripts/count-instructions.sh             compares
#   scripts/count-instructions.sh --accept    rewrites the baseline
set -euo pipefail
cd "$(dirname "$0")/.."
exec cargo bench --features bench --locked --package kinfold --config benches/optimised.toml --profile dev \
  --bench instructions -- "$@"
