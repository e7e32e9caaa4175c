#!/usr/bin/env bash
# Builds all release artifacts into dist/.
#
#   scripts/build-dist.sh [--only PART,...] [--target TARGET]... [--binary FILE] [--output DIR] [--release]
#
#   --only      build only these parts: program deb image python npm bill sums
#   --target    build for this Rust target triple (default: Linux on x86-64 and arm64)
#   --binary    package this binary instead of building one
#   --output    write to DIR instead of dist/
#   --release   fail unless Cargo.toml specifies a licence
#
# Packages are built from the binary archives in dist/. To include a binary from another host, such
# as macOS, copy its archive there first. Parts that cannot be built are reported as skipped.
# Requires the Rust toolchain, a C compiler, python3 with venv, and binutils. The npm packages also
# need node; the Debian packages and the image need Debian or Ubuntu, and the image needs umoci and
# jq. See CONTRIBUTING.md.
set -euo pipefail

# Zig links against an older glibc than the build host's.
ziglang=0.17.1
zigbuild=0.24.1
# CycloneDX generates the software bill of materials.
cyclonedx=11.14.0
# The oldest supported glibc, released in 2012.
glibc=2.17

usage() {
    sed -n '2,10s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" >&2
    exit 2
}

only=program,deb,image,python,npm,bill,sums
targets=
binary=
dist=dist
is_release=
while (($#)); do
    case $1 in
        --release) is_release=yes ;;
        --only | --target | --binary | --output)
            [[ ${2:-} ]] || usage
            case $1 in
                --only) only=$2 ;;
                --target) targets="$targets $2" ;;
                --binary) binary=$(realpath -- "$2") ;;
                --output) dist=$2 ;;
            esac
            shift
            ;;
        *) usage ;;
    esac
    shift
done
for part in ${only//,/ }; do
    [[ " program deb image python npm bill sums " = *" $part "* ]] || usage
done
is_selected() { [[ ",$only," = *",$1,"* ]]; }

[[ $dist = dist ]] || dist=$(mkdir -p "$dist" && cd "$dist" && pwd)
cd "$(dirname "$0")/.."
version=$(scripts/dist/version.sh)
# Use the changelog's timestamp so that builds are reproducible.
SOURCE_DATE_EPOCH=$(python3 - deploy/debian/changelog <<'END'
import email.utils, re, sys
newest = re.search(r"^ -- .*>  (.*)$", open(sys.argv[1], encoding="utf-8").read(), re.MULTILINE)
print(int(email.utils.parsedate_to_datetime(newest[1]).timestamp()))
END
)
export SOURCE_DATE_EPOCH
mkdir -p "$dist"
dist=$(cd "$dist" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
umask 022

step() { printf '\n== %s   (after %s s)\n' "$*" "$SECONDS" >&2; }
skip() { echo "SKIPPED: $*" >&2; }

license=$(sed -n '/^\[workspace.package\]/,/^\[/s/^license = "\(.*\)"$/\1/p' Cargo.toml)
if [[ $license = LicenseRef-not-chosen ]]; then
    if [[ $is_release ]]; then
        echo "cannot publish without a licence: set" \
            "\`license\` under [workspace.package] in Cargo.toml; see CONTRIBUTING.md" >&2
        exit 1
    fi
    license=
fi

# Installs Python packaging tools into a dedicated virtual environment.
install_tools() {
    local venv=$PWD/target/dist-tools
    [[ -e $venv/bin/pip ]] || python3 -m venv "$venv"
    export PATH=$venv/bin:$PATH PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
    pip install --quiet "$@"
}

# Prints the target triple of a Linux binary, based on its ELF header.
detect_target() {
    case $(LC_ALL=C readelf --file-header "$1" | sed -n 's/^ *Machine: *//p') in
        *X86-64*) echo x86_64-unknown-linux-gnu ;;
        *AArch64*) echo aarch64-unknown-linux-gnu ;;
        *) echo "$1 is not a Linux binary for x86-64 or arm64" >&2 && return 1 ;;
    esac
}
min_glibc() {
    readelf --version-info --wide "$1" | grep -o 'GLIBC_[0-9.]*' | sed 's/.*_//' | sort --version-sort | tail -n 1
}

# --- Binary archives, one per target ---

# compile TARGET: builds the binary and stores its path in `built_binary`.
compile() {
    local target=$1 command=build suffix='' compiler=${RUSTC:-rustc}
    if [[ ! -d $("$compiler" --print target-libdir --target "$target") ]] && ! rustup target add "$target" >&2; then
        [[ $target = aarch64-unknown-linux-gnu ]] || return 1
        compiler=$(scripts/dist/rust-for-arm64.sh) || return 1
    fi
    if [[ $target = *-linux-gnu ]]; then
        install_tools "ziglang==$ziglang" "cargo-zigbuild==$zigbuild"
        command=zigbuild suffix=.$glibc
    fi
    RUSTC=$compiler cargo "$command" --locked --profile dist --features jemalloc --bin kinfold \
        --target "$target$suffix" >&2
    built_binary=${CARGO_TARGET_DIR:-target}/$target/dist/kinfold
}

# pack TARGET BINARY: creates an archive to be extracted into /usr/local or ~/.local.
pack() {
    local name=kinfold-$version-$1 host_binary tar
    local dir=$work/$name
    mkdir -p "$dir/bin" "$dir/share/bash-completion/completions" \
        "$dir/share/zsh/site-functions" "$dir/share/fish/vendor_completions.d"
    cp "$2" "$dir/bin/kinfold"
    chmod 755 "$dir/bin/kinfold"
    if host_binary=$(find_host_binary "$2"); then
        "$host_binary" man "$dir/share/man/man1"
        "$host_binary" completions bash >"$dir/share/bash-completion/completions/kinfold"
        "$host_binary" completions zsh >"$dir/share/zsh/site-functions/_kinfold"
        "$host_binary" completions fish >"$dir/share/fish/vendor_completions.d/kinfold.fish"
    else
        skip "no binary of this version runs on this host, so $name has no man pages or completions"
    fi
    # GNU tar is called gtar on macOS.
    tar=$(command -v gtar || command -v tar)
    "$tar" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
        --directory "$work" --create "$name" | gzip --no-name ${quick:+--fast} >"$dist/$name.tar.gz"
    rm -r "$dir"
}

# find_host_binary BINARY: prints BINARY if it runs on this host, or else a native binary of the
# same version. Fails if there is neither.
find_host_binary() {
    local candidate
    for candidate in "$1" "${native:-}"; do
        if [[ $candidate && $("$candidate" --version 2>/dev/null) = "kinfold $version" ]]; then
            echo "$candidate"
            return
        fi
    done
    return 1
}

native=
# Prebuilt binaries are packaged for testing, so use fast compression.
quick=${binary:+yes}
[[ ! $quick ]] || export DPKG_DEB_COMPRESSOR_TYPE=gzip DPKG_DEB_COMPRESSOR_LEVEL=1
if is_selected program; then
    if [[ $binary ]]; then
        targets=$(detect_target "$binary")
        step "archive for $targets, from $binary"
        strip -o "$work/stripped" "$binary"
        pack "$targets" "$work/stripped"
    else
        # The native target must come first: its binary generates the man pages for the others.
        for target in ${targets:-x86_64-unknown-linux-gnu aarch64-unknown-linux-gnu}; do
            step "binary for $target"
            if compile "$target"; then
                pack "$target" "$built_binary"
                [[ $native ]] || native=$(realpath "$built_binary")
            else
                skip "the Rust standard library for $target is not available"
            fi
        done
    fi
fi

# --- Packages, built from the available archives ---

unpacked=$work/programs
mkdir "$unpacked"
available_targets=()
for archive in "$dist/kinfold-$version-"*.tar.gz; do
    target=${archive##*/kinfold-"$version"-}
    target=${target%.tar.gz}
    if [[ -e $archive && (! $targets || " $targets " = *" $target "*) ]]; then
        mkdir "$unpacked/$target"
        tar --extract --gzip --file "$archive" --directory "$unpacked/$target" --strip-components=1
        available_targets+=("$target")
        [[ $native ]] || native=$(find_host_binary "$unpacked/$target/bin/kinfold") || true
    fi
done
binary_for() { echo "$unpacked/$1/bin/kinfold"; }
linux=()
for target in "${available_targets[@]}"; do
    [[ $target != *-linux-gnu ]] || linux+=("$target")
done
for part in deb image; do
    if is_selected $part && ! command -v apt-get >/dev/null; then
        skip "$part: requires Debian or Ubuntu"
        only=${only//$part/}
    fi
done
if is_selected image && ! { command -v umoci && command -v jq; } >/dev/null; then
    skip "image: requires umoci and jq"
    only=${only//image/}
fi

if is_selected deb; then
    for target in "${linux[@]}"; do
        step "Debian package for $target"
        scripts/build-deb.sh --binary "$(binary_for "$target")" --host-binary "$native" --output "$dist" >&2
    done
fi

if is_selected image && ((${#linux[@]})); then
    step "container image"
    image_roots=()
    for target in "${linux[@]}"; do
        arch=$(scripts/dist/root.sh "$(binary_for "$target")" "$work/image/$target")
        image_roots+=("$arch=$work/image/$target")
    done
    scripts/dist/image.sh "$dist/kinfold-$version.oci.tar" "$version" "$license" "${REPOSITORY:-}" "${image_roots[@]}"
fi

if is_selected python; then
    step "Python packages"
    install_tools build hatchling
    # Set the licence and version in temporary copies, so that Cargo.toml remains their source.
    cp -r clients/python "$work/client"
    cp -r deploy/python "$work/server"
    [[ ! $license ]] || sed -i "/^readme = /a license = \"$license\"" "$work"/{client,server}/pyproject.toml
    sed -i "s/^version = \"0\"$/version = \"$version\"/" "$work/server/pyproject.toml"
    python -m build --no-isolation --outdir "$dist" "$work/client" >"$work/build.log" || { cat "$work/build.log" >&2; exit 1; }
    for target in "${available_targets[@]}"; do
        case $target in
            *-linux-gnu)
                glibc_version=$(min_glibc "$(binary_for "$target")")
                platform=manylinux_${glibc_version//./_}_${target%%-*}
                ;;
            aarch64-apple-darwin) platform=macosx_11_0_arm64 ;;
            x86_64-apple-darwin) platform=macosx_10_12_x86_64 ;;
        esac
        KINFOLD_PROGRAM=$(binary_for "$target") KINFOLD_PLATFORM=$platform \
            python -m build --no-isolation --wheel --outdir "$dist" "$work/server" >"$work/build.log" ||
            { cat "$work/build.log" >&2; exit 1; }
    done
fi

if is_selected npm; then
    if command -v npm >/dev/null; then
        step "npm packages"
        scripts/dist/npm.sh "$version" "$license" "$unpacked" "$dist"
    else
        skip "npm packages: npm is not installed"
    fi
fi

if is_selected bill; then
    step "bill of materials"
    install_tools "cyclonedx-python-lib==$cyclonedx"
    python scripts/dist/bill.py >"$dist/kinfold-$version.cdx.json"
fi

if is_selected sums; then
    step "checksums"
    (cd "$dist" && find . -maxdepth 1 -type f ! -name 'SHA256SUMS*' -printf '%P\0' | sort --zero-terminated |
        xargs --null sha256sum >SHA256SUMS)
    cat "$dist/SHA256SUMS" >&2
fi
