#!/usr/bin/env bash
# Fails if a Linux binary of this host requires a function that the oldest supported glibc lacks, in
# which case scripts/build-dist.sh could not link it. Any build profile works.
#
#   scripts/dist/check-imports.sh BINARY
#
# The versions that the binary imports say little: they also rise when a function changes or moves
# between libraries. But glibc keeps every earlier version of a function, so the oldest one in the
# host's libraries shows when it was added.
set -euo pipefail
export LC_ALL=C

binary=${1:?usage: scripts/dist/check-imports.sh BINARY}
oldest=$(sed -n 's/^glibc=2\.//p' "$(dirname "$0")/../build-dist.sh")
# New names for old functions. Only the headers and libraries of a newer glibc select them.
renamed='^(fcntl64|[fl]?stat(at)?(64)?|__isoc23_.*)$'

symbols() { readelf --wide --dyn-syms "$@"; }
required=$(symbols "$binary" | sed -n 's/.* GLOBAL .* UND \([^@]*\)@GLIBC_.*/\1/p' | sort -u)
[[ $required ]] || { echo "$binary imports nothing from glibc" >&2; exit 1; }
mapfile -t libraries < <(ldd "$binary" | grep -o '/[^ ]*')
available=$(symbols "${libraries[@]}" | awk -v oldest="$oldest" '
    $7 != "UND" && split($8, parts, /@+GLIBC_2\./) == 2 && int(parts[2]) <= oldest { print parts[1] }' | sort -u)

if missing=$(comm -23 <(echo "$required") <(echo "$available") | grep -vE "$renamed"); then
    echo "$binary requires functions that glibc 2.$oldest lacks: $(xargs <<<"$missing")" >&2
    echo "Look them up at run time with dlsym, or make the system call directly." >&2
    exit 1
fi
echo "glibc 2.$oldest has all $(wc -l <<<"$required") required functions"
