#!/usr/bin/env bash
# Tests the release artifacts: installs each on a minimal Debian system and runs a smoke test as an
# unprivileged user. Also validates the Kubernetes manifests, crates and GitHub workflows.
#
#   scripts/check-dist.sh [DIR]
#
# DIR contains the output of scripts/build-dist.sh. Without DIR, artifacts are built from
# KINFOLD_BIN (default: target/debug/kinfold); any build profile works. The chroot tests require
# root and are otherwise reported as skipped. The Debian base system is cached in
# ${XDG_CACHE_HOME:-~/.cache}/kinfold.
set -euo pipefail
cd "$(dirname "$0")/.."

step() { printf '\n== %s   (after %s s)\n' "$*" "$SECONDS"; }
skip() { echo "SKIPPED: $*"; }

dist=${1:+$(realpath -- "$1")}
binary=$(realpath -- "${KINFOLD_BIN:-target/debug/kinfold}")
if [[ ! $dist && ! -x $binary ]]; then
    echo "binary not found at $binary: build it, or set KINFOLD_BIN" >&2
    exit 1
fi
# kinfold would read these variables as configuration.
unset "${!KINFOLD_@}"
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore DEBIAN_FRONTEND=noninteractive

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"

# Installs missing commands from the Debian packages of the same name. Fails if it cannot.
ensure_installed() {
    local missing=() command
    for command; do
        command -v "$command" >/dev/null || missing+=("$command")
    done
    ((${#missing[@]})) || return 0
    ((EUID == 0)) && command -v apt-get >/dev/null || return 1
    apt-get install --yes -qq --no-install-recommends "${missing[@]}" >"$work/apt.log" 2>&1 ||
        { apt-get update -qq && apt-get install --yes -qq --no-install-recommends "${missing[@]}"; } >"$work/apt.log" 2>&1
}

step "crates contain all included files"
scripts/dist/crates.sh --check

step "workflows"
if ! command -v actionlint >/dev/null && command -v micromamba >/dev/null; then
    [[ -e target/actionlint/bin/actionlint ]] ||
        micromamba create --yes --quiet --prefix "$PWD/target/actionlint" --channel conda-forge actionlint >"$work/mamba.log" 2>&1 || true
    PATH=$PATH:$PWD/target/actionlint/bin
fi
if command -v actionlint >/dev/null; then
    actionlint
else
    skip "actionlint is not installed"
fi

step "Kubernetes manifests"
python3 -m venv target/kubernetes
target/kubernetes/bin/pip install --quiet kubernetes-validate==1.37.0
target/kubernetes/bin/kubernetes-validate --strict --no-warn deploy/kubernetes/*.yaml

step "artifacts"
if [[ ! $dist ]]; then
    dist=$work/dist
    # Without these, the build reports that it skipped the image.
    ensure_installed jq umoci || true
    scripts/build-dist.sh --binary "$binary" --output "$dist" 2>"$work/build.log" || { cat "$work/build.log"; exit 1; }
    grep SKIPPED "$work/build.log" || true
fi
# Map the host architecture to its npm name.
case $(uname -m) in
    x86_64) cpu=x64 ;;
    aarch64) cpu=arm64 ;;
esac
npm_packages="kinfold-server-[0-9]*.tgz kinfold-server-linux-$cpu-*.tgz"
(cd "$dist" && sha256sum --check --quiet SHA256SUMS && ls -sh1)

step "client test fixtures find the packaged binary"
python3 -m venv "$work/application"
"$work/application/bin/pip" install --quiet --find-links "$dist" pytest 'kinfold-client[server]'
cat >"$work/cart.py" <<'END'
from kinfold.testing import Node

node = Node({"carts": {"reconciler": "or-cart"}})
print(node.client.cart("carts").add("ada", "apple", 2))
node.stop()
END
PATH=/usr/bin:/bin "$work/application/bin/python" "$work/cart.py"
if command -v npm >/dev/null; then
    mkdir "$work/project"
    cat >"$work/project/cart.mjs" <<'END'
import { startNode } from "kinfold-client/testing";

const node = await startNode({ tables: { carts: { reconciler: "or-cart" } } });
console.log(await node.client.cart("carts").add("ada", "apple", 2));
await node.stop();
END
    (
        cd "$work/project"
        echo '{"private": true}' >package.json
        # shellcheck disable=SC2086  # The globs must expand.
        (cd "$dist" && cp kinfold-client-*.tgz $npm_packages "$work/project")
        npm install --offline --no-audit --no-fund --silent ./*.tgz
        PATH=$(dirname "$(command -v node)"):/usr/bin:/bin node cart.mjs
    )
fi

# --- Installation on a minimal system ---

if ((EUID)) || ! ensure_installed debootstrap; then
    step "installation"
    skip "installation tests require root on Debian or Ubuntu"
    exit 0
fi

base_system=${XDG_CACHE_HOME:-$HOME/.cache}/kinfold/bare-bookworm
if [[ ! -e $base_system/complete ]]; then
    step "minimal Debian system"
    rm -rf "$base_system"
    mkdir -p "$(dirname "$base_system")"
    # The wheel needs Python, and Node.js needs libatomic.
    if ! debootstrap --variant=minbase --include=python3-venv,libatomic1 bookworm "$base_system.new" >"$work/debootstrap.log" 2>&1; then
        tail -n 5 "$work/debootstrap.log"
        rm -rf "$base_system.new"
        skip "installation tests: debootstrap failed"
        exit 0
    fi
    rm -rf "$base_system.new"/var/cache/apt/archives/*.deb
    touch "$base_system.new/complete"
    mv "$base_system.new" "$base_system"
fi

root=$work/root
cp --archive "$base_system" "$root"
cp --recursive "$dist" "$root/dist"
chroot "$root" useradd --create-home ann
# as_user COMMAND...: runs a command in the chroot, unprivileged and with a clean environment.
cat >"$work/as_user" <<END
#!/bin/sh
exec unshare --mount sh -c '
    mount -t proc proc "\$0/proc" && mount --bind /dev "\$0/dev" &&
        exec env --ignore-environment HOME=/home/ann PATH=/usr/bin:/bin LANG=C.UTF-8 \
            $(command -v chroot) --userspec=ann --groups= "\$0" "\$@"' "$root" "\$@"
END
chmod +x "$work/as_user"
as_user() { "$work/as_user" "$@"; }

# test_artifact LABEL INSTALL COMMAND...: calls INSTALL, then runs the smoke test with COMMAND.
test_artifact() {
    local label=$1 install=$2 started=$SECONDS
    shift 2
    "$install"
    scripts/dist/smoke-test.sh "$@"
    echo "$label: installed and passed the smoke test in $((SECONDS - started)) s"
}

step "unprivileged user on a minimal system"
archive() {
    # shellcheck disable=SC2016  # Expanded by the shell in the chroot.
    as_user sh -c 'mkdir ~/.local && tar -xzf /dist/kinfold-*-$(uname -m)-unknown-linux-gnu.tar.gz -C ~/.local --strip-components=1'
}
test_artifact "archive" archive "$work/as_user" /home/ann/.local/bin/kinfold

wheel() { as_user sh -c 'python3 -m venv ~/venv && ~/venv/bin/pip install --quiet --no-index --find-links /dist kinfold-server'; }
test_artifact "Python package" wheel "$work/as_user" /home/ann/venv/bin/kinfold

if command -v npm >/dev/null; then
    # Copy the host's Node.js and npm, because Debian's are too old.
    cp "$(node --print process.execPath)" "$root/usr/bin/node"
    cp --recursive "$(npm root --global)/npm" "$root/npm"
    npm_package() {
        as_user sh -c "mkdir ~/app && cd ~/app && echo '{}' >package.json && cd /dist &&
            node /npm/bin/npm-cli.js install --prefix ~/app --offline --no-audit --no-fund --silent $npm_packages"
    }
    test_artifact "npm package" npm_package "$work/as_user" /home/ann/app/node_modules/.bin/kinfold
fi

debian() { chroot "$root" dpkg --install "/dist/$(basename "$dist"/kinfold_*_"$(dpkg --print-architecture)".deb)" >"$work/dpkg.log" || { cat "$work/dpkg.log"; return 1; }; }
test_artifact "Debian package" debian "$work/as_user" kinfold

if ensure_installed skopeo umoci; then
    image() {
        skopeo copy --quiet "oci-archive:$(ls "$dist"/*.oci.tar)" "oci:$work/image:kinfold"
        umoci unpack --image "$work/image:kinfold" "$work/container" >/dev/null
    }
    cat >"$work/in_image" <<END
#!/bin/sh
exec env --ignore-environment PATH=/usr/bin $(command -v chroot) --userspec=65532:65532 --groups= "$work/container/rootfs" "\$@"
END
    chmod +x "$work/in_image"
    test_artifact "container image" image "$work/in_image" kinfold

    step "Kubernetes pods, using the same image"
    target/kubernetes/bin/python scripts/dist/pods.py "$work/container"
else
    skip "container image tests require skopeo and umoci"
fi

step "done: all artifacts install and serve requests"
