#!/usr/bin/env bash
# Tests the Debian package: installs it, runs a node as systemd would, upgrades and removes it.
#
#   scripts/check-package.sh
#
# The package is built from KINFOLD_BIN (default: target/debug/kinfold). It is only installed when
# running as root on a disposable machine (CI=true) without an existing kinfold installation. The
# package and its data are removed afterwards.
set -euo pipefail
cd "$(dirname "$0")/.."

step() { printf '\n== %s   (after %s s)\n' "$*" "$SECONDS"; }
fail() {
    echo "failed: $*" >&2
    exit 1
}

binary=$(realpath -- "${KINFOLD_BIN:-target/debug/kinfold}")
[[ -x $binary ]] || fail "binary not found at $binary: build it, or set KINFOLD_BIN"
# kinfold would read these variables as configuration.
unset "${!KINFOLD_@}"

skip_reason=
if ! command -v dpkg-deb >/dev/null || ! command -v apt-get >/dev/null; then
    echo "SKIPPED: building the package requires dpkg-deb and apt-get"
    exit 0
elif ((EUID)); then
    skip_reason="not running as root"
elif [[ ${CI:-} != true ]]; then
    skip_reason="CI=true does not say that this machine may be thrown away"
elif [[ -e /usr/bin/kinfold || -e /etc/kinfold || -e /var/lib/kinfold || -e /var/lib/kinfold-backup ]]; then
    skip_reason="kinfold is already installed"
fi

work=$(mktemp -d)
chmod 711 "$work"
node_pid=
needs_purge=
new_users=()
clean_up() {
    [[ ! $node_pid ]] || kill -KILL "$node_pid" 2>/dev/null || true
    if [[ $needs_purge ]]; then
        quietly dpkg --purge kinfold || echo "failed to purge the package"
        rm -rf /var/lib/kinfold /var/lib/kinfold-backup
        for user in "${new_users[@]}"; do
            userdel "$user" 2>/dev/null || true
        done
    fi
    rm -rf "$work"
}
trap clean_up EXIT

export DEBIAN_FRONTEND=noninteractive
quietly() {
    "$@" >"$work/quiet.log" 2>&1 || {
        cat "$work/quiet.log"
        return 1
    }
}
apt() { quietly apt-get -o DPkg::Lock::Timeout=60 --yes "$@"; }

step "build"
export DPKG_DEB_COMPRESSOR_TYPE=gzip DPKG_DEB_COMPRESSOR_LEVEL=1
package=$(scripts/build-deb.sh --binary "$binary" --output "$work")

if ! command -v lintian >/dev/null && [[ ! $skip_reason ]]; then
    apt install --no-install-recommends lintian || { apt update && apt install --no-install-recommends lintian; } || true
fi
lint() {
    if command -v lintian >/dev/null; then
        lintian --allow-root "$package"
    else
        echo "SKIPPED: lintian is not installed"
    fi
}
lint >"$work/lint.log" 2>&1 &
lint=$!
lint_result() {
    step "lintian"
    wait "$lint" || {
        cat "$work/lint.log"
        fail "lintian reported errors"
    }
    cat "$work/lint.log"
}

if [[ $skip_reason ]]; then
    lint_result
    echo "SKIPPED: $skip_reason: the package was built but not installed"
    exit 0
fi

step "install"
for user in kinfold kinfold-backup; do
    id "$user" >/dev/null 2>&1 || new_users+=("$user")
done
needs_purge=yes
apt install "$package"

step "units"
if command -v systemd-analyze >/dev/null; then
    systemd-analyze verify --man=no kinfold.service kinfold-backup.service kinfold-backup.timer 2>&1 |
        tee "$work/units.log"
    ! grep --quiet kinfold "$work/units.log" || fail "systemd-analyze reported problems in the units"
else
    echo "SKIPPED: systemd-analyze is not installed"
fi

# Approximate how systemd starts the unit, including the readiness notification.
unit=/usr/lib/systemd/system/kinfold.service
unit_setting() { sed -n "s/^$1=//p" "$unit"; }
start() {
    local socket=$work/notify user variables command
    rm -f "$socket"
    user=$(unit_setting User)
    mapfile -t variables < <(unit_setting Environment)
    read -ra command < <(unit_setting ExecStart)
    python3 - "$socket" <<'END' &
import os, socket, sys

os.umask(0)
listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
listener.bind(sys.argv[1])
listener.settimeout(60)
while b"READY=1" not in listener.recv(4096).split(b"\n"):
    pass
END
    local supervisor=$!
    until [[ -S $socket ]]; do sleep 0.05; done
    (
        cd "$(unit_setting WorkingDirectory)"
        exec env --ignore-environment PATH="$PATH" NOTIFY_SOCKET="$socket" "${variables[@]}" \
            setpriv --reuid "$user" --regid "$(id -g "$user")" --init-groups \
            --no-new-privs --inh-caps=-all --bounding-set=-all "${command[@]}"
    ) 2>"$work/node.log" &
    node_pid=$!
    wait "$supervisor" || {
        cat "$work/node.log"
        fail "the node did not report readiness"
    }
}
stop() {
    local code=0
    kill -TERM "$node_pid"
    wait "$node_pid" || code=$?
    node_pid=
    ((code == 0)) || fail "the node exited with code $code"
}

step "run a node, write and read"
port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
sed -i "s/^listen = .*/listen = \"127.0.0.1:$port\"/" /etc/kinfold/kinfold.toml
export KINFOLD_ENDPOINT=http://127.0.0.1:$port
start
cd /
curl --silent --show-error --fail --request PUT --data '"by HTTP"' "$KINFOLD_ENDPOINT/v1/tables/notes/items/first"
/usr/bin/kinfold put notes second '"by command"'
check_items() {
    [[ $(/usr/bin/kinfold get notes first) == '"by HTTP"' ]] || fail "the first item is missing"
    [[ $(curl --silent --fail "$KINFOLD_ENDPOINT/v1/tables/notes/items/second") == '"by command"' ]] ||
        fail "the second item is missing"
}
check_items
stop

step "upgrade, and read again"
quietly dpkg --install "$package"
start
check_items
stop

step "remove"
quietly dpkg --remove kinfold
[[ ! -e /usr/bin/kinfold ]] || fail "the binary was not removed"
quietly dpkg --purge kinfold
[[ ! -e /etc/kinfold ]] || fail "the config was not removed"
[[ -s /var/lib/kinfold/items-00.db ]] || fail "purging the package deleted the data"

lint_result
step "done: the package installs, serves requests, upgrades and preserves data"
