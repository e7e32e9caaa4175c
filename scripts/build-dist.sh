#!/usr/bin/env bash
# Builds everything that a release gives out, into dist/.
#
#   scripts/build-dist.sh [--only PART,...] [--target TARGET]... [--binary FILE] [--output DIR] [--release]
#
#   --only      only these parts: program deb image python npm bill sums
#   --target    only for this kind of machine, as rustc names it. Without it: Linux on x86-64 and arm64
#   --binary    packs this program instead of building one
#   --output    puts everything there, and not into dist/
#   --release   refuses what must not be published: sources without a licence
#
# The packages are made of the programs in dist/, so that one from another machine can lie there
# before, which is how a program for macOS gets into them. What cannot be made here is left out, and
# named. Needs what the program is built with, python3 with venv, binutils, and for npm's packages
# node; for Debian's packages and the image a Debian or Ubuntu. docs/releasing.md has the rest.
set -euo pipefail

# What builds for an old glibc, on machines with a new one.
ziglang=0.17.1
zigbuild=0.24.1
# What writes the bill of materials.
cyclonedx=11.14.0
# With this one and every later one the programs run: that of 2012.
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
wants() { [[ ",$only," = *",$1,"* ]]; }

[[ $dist = dist ]] || dist=$(mkdir -p "$dist" && cd "$dist" && pwd)
cd "$(dirname "$0")/.."
version=$(scripts/dist/version.sh)
# What an unchanged source makes does not depend on the day.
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
        echo "nothing can be published yet: nobody has said under which licence. Write it in" \
            "Cargo.toml, at \`license\` under [workspace.package]; docs/releasing.md says more" >&2
        exit 1
    fi
    license=
fi

# The programs that make packages, in a folder of their own.
tools() {
    local venv=$PWD/target/dist-tools
    [[ -e $venv/bin/pip ]] || python3 -m venv "$venv"
    export PATH=$venv/bin:$PATH PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
    pip install --quiet "$@"
}

# What a program for Linux says of itself.
machine_of() {
    case $(LC_ALL=C readelf --file-header "$1" | sed -n 's/^ *Machine: *//p') in
        *X86-64*) echo x86_64-unknown-linux-gnu ;;
        *AArch64*) echo aarch64-unknown-linux-gnu ;;
        *) echo "$1 is no program for Linux on x86-64 or arm64" >&2 && return 1 ;;
    esac
}
oldest_glibc() {
    readelf --version-info --wide "$1" | grep -o 'GLIBC_[0-9.]*' | sed 's/.*_//' | sort --version-sort | tail -n 1
}

# --- The program, for each kind of machine ---

# compile TARGET: builds the program, and says in `program` where it is.
compile() {
    local target=$1 command=build suffix='' compiler=${RUSTC:-rustc}
    if [[ ! -d $("$compiler" --print target-libdir --target "$target") ]] && ! rustup target add "$target" >&2; then
        [[ $target = aarch64-unknown-linux-gnu ]] || return 1
        compiler=$(scripts/dist/rust-for-arm64.sh) || return 1
    fi
    if [[ $target = *-linux-gnu ]]; then
        tools "ziglang==$ziglang" "cargo-zigbuild==$zigbuild"
        command=zigbuild suffix=.$glibc
    fi
    RUSTC=$compiler cargo "$command" --locked --profile dist --features jemalloc --bin kinfold \
        --target "$target$suffix" >&2
    program=${CARGO_TARGET_DIR:-target}/$target/dist/kinfold
}

# pack TARGET PROGRAM: an archive that is unpacked into /usr/local or ~/.local, and works.
pack() {
    local name=kinfold-$version-$1 said tar
    local folder=$work/$name
    mkdir -p "$folder/bin" "$folder/share/bash-completion/completions" \
        "$folder/share/zsh/site-functions" "$folder/share/fish/vendor_completions.d"
    cp "$2" "$folder/bin/kinfold"
    chmod 755 "$folder/bin/kinfold"
    if said=$(speaker "$2"); then
        "$said" man "$folder/share/man/man1"
        "$said" completions bash >"$folder/share/bash-completion/completions/kinfold"
        "$said" completions zsh >"$folder/share/zsh/site-functions/_kinfold"
        "$said" completions fish >"$folder/share/fish/vendor_completions.d/kinfold.fish"
    else
        skip "no program of this release runs here: $name has no manual and no completions"
    fi
    # macOS has GNU's under another name.
    tar=$(command -v gtar || command -v tar)
    "$tar" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
        --directory "$work" --create "$name" | gzip --no-name ${quick:+--fast} >"$dist/$name.tar.gz"
    rm -r "$folder"
}

# speaker PROGRAM: it, or one of the same release for this machine, which says the same of itself.
speaker() {
    local other
    for other in "$1" "${native:-}"; do
        if [[ $other && $("$other" --version 2>/dev/null) = "kinfold $version" ]]; then
            echo "$other"
            return
        fi
    done
    return 1
}

native=
# A program that was built already is packed for a try, and soon.
quick=${binary:+yes}
[[ ! $quick ]] || export DPKG_DEB_COMPRESSOR_TYPE=gzip DPKG_DEB_COMPRESSOR_LEVEL=1
if wants program; then
    if [[ $binary ]]; then
        targets=$(machine_of "$binary")
        step "the program for $targets, which is $binary"
        strip -o "$work/stripped" "$binary"
        pack "$targets" "$work/stripped"
    else
        # The one for this machine comes first: it tells what the others would say of themselves.
        for target in ${targets:-x86_64-unknown-linux-gnu aarch64-unknown-linux-gnu}; do
            step "the program for $target"
            if compile "$target"; then
                pack "$target" "$program"
                [[ $native ]] || native=$(realpath "$program")
            else
                skip "no standard library of Rust for $target can be had here"
            fi
        done
    fi
fi

# --- The packages, of the programs that are there ---

unpacked=$work/programs
mkdir "$unpacked"
there=()
for archive in "$dist/kinfold-$version-"*.tar.gz; do
    target=${archive##*/kinfold-"$version"-}
    target=${target%.tar.gz}
    if [[ -e $archive && (! $targets || " $targets " = *" $target "*) ]]; then
        mkdir "$unpacked/$target"
        tar --extract --gzip --file "$archive" --directory "$unpacked/$target" --strip-components=1
        there+=("$target")
        [[ $native ]] || native=$(speaker "$unpacked/$target/bin/kinfold") || true
    fi
done
of() { echo "$unpacked/$1/bin/kinfold"; }
linux=()
for target in "${there[@]}"; do
    [[ $target != *-linux-gnu ]] || linux+=("$target")
done
for part in deb image; do
    if wants $part && ! command -v apt-get >/dev/null; then
        skip "$part: only a Debian or Ubuntu has the tools"
        only=${only//$part/}
    fi
done

if wants deb; then
    for target in "${linux[@]}"; do
        step "Debian package for $target"
        scripts/build-deb.sh --binary "$(of "$target")" --speaker "$native" --output "$dist" >&2
    done
fi

if wants image && ((${#linux[@]})); then
    step "container image"
    folders=()
    for target in "${linux[@]}"; do
        arch=$(scripts/dist/root.sh "$(of "$target")" "$work/image/$target")
        folders+=("$arch=$work/image/$target")
    done
    scripts/dist/image.py --output "$dist/kinfold-$version.oci.tar" --name kinfold --version "$version" \
        --date "$SOURCE_DATE_EPOCH" --license "$license" --source "${REPOSITORY:-}" ${quick:+--quick} "${folders[@]}"
fi

if wants python; then
    step "Python packages"
    tools build hatchling
    # Filled in here, so that it is said in one place.
    cp -r clients/python "$work/client"
    cp -r deploy/python "$work/server"
    [[ ! $license ]] || sed -i "/^readme = /a license = \"$license\"" "$work"/{client,server}/pyproject.toml
    sed -i "s/^version = \"0\"$/version = \"$version\"/" "$work/server/pyproject.toml"
    python -m build --no-isolation --outdir "$dist" "$work/client" >"$work/build.log" || { cat "$work/build.log" >&2; exit 1; }
    for target in "${there[@]}"; do
        case $target in
            *-linux-gnu)
                oldest=$(oldest_glibc "$(of "$target")")
                platform=manylinux_${oldest//./_}_${target%%-*}
                ;;
            aarch64-apple-darwin) platform=macosx_11_0_arm64 ;;
            x86_64-apple-darwin) platform=macosx_10_12_x86_64 ;;
        esac
        KINFOLD_PROGRAM=$(of "$target") KINFOLD_PLATFORM=$platform \
            python -m build --no-isolation --wheel --outdir "$dist" "$work/server" >"$work/build.log" ||
            { cat "$work/build.log" >&2; exit 1; }
    done
fi

if wants npm; then
    if command -v npm >/dev/null; then
        step "npm packages"
        scripts/dist/npm.sh "$version" "$license" "$unpacked" "$dist"
    else
        skip "npm's packages: there is no npm"
    fi
fi

if wants bill; then
    step "bill of materials"
    tools "cyclonedx-python-lib==$cyclonedx"
    python scripts/dist/bill.py >"$dist/kinfold-$version.cdx.json"
fi

if wants sums; then
    step "checksums"
    (cd "$dist" && find . -maxdepth 1 -type f ! -name 'SHA256SUMS*' -printf '%P\0' | sort --zero-terminated |
        xargs --null sha256sum >SHA256SUMS)
    cat "$dist/SHA256SUMS" >&2
fi
