#!/usr/bin/env bash
# Assembles the container's root file system as layers for image.sh: the binary, and shared
# libraries and CA certificates from the host's Debian or Ubuntu release. Prints the OCI
# architecture name.
#
#   scripts/dist/root.sh BINARY DIR
#
# Does not require root, and supports cross-compiled binaries.
set -euo pipefail
(($# == 2)) || { sed -n '6s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
binary=$1 dir=$2

case $(LC_ALL=C readelf --file-header "$binary" | sed -n 's/^ *Machine: *//p') in
    *X86-64*) arch=amd64 ;;
    *AArch64*) arch=arm64 ;;
    *) echo "$binary is not a Linux binary for x86-64 or arm64" >&2 && exit 1 ;;
esac

# Use a private apt state, so that the host's package lists and architectures are unchanged.
state=$PWD/target/dist-packages/$arch
mkdir -p "$state"/{lists,archives}/partial
apt=(-qq -o APT::Architecture="$arch" -o APT::Architectures::="$arch" -o Dir::State::lists="$state/lists"
    -o Dir::State::status=/dev/null -o Dir::Cache="$state" -o APT::Sandbox::User=root)
packages=(libc6 ca-certificates)
needed=$(readelf --dynamic --wide "$binary" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p')
[[ $needed != *libgcc_s* ]] || packages+=(libgcc-s1)
if ! ls "$state"/libc6_*.deb >/dev/null 2>&1; then
    apt-get "${apt[@]}" update >&2
    (cd "$state" && apt-get "${apt[@]}" download "${packages[@]}" >&2)
fi
unpacked=$state/unpacked
rm -rf "$unpacked"
for package in "${packages[@]}"; do
    dpkg-deb --extract "$state/$package"_*.deb "$unpacked"
done

# The base layer rarely changes, so keep it separate from the binary.
base=$dir/1-base
mkdir -p "$base"/{etc/ssl/certs,tmp,var/lib/kinfold} "$dir/2-program/usr/bin"
chmod 1777 "$base/tmp"
chmod 700 "$base/var/lib/kinfold"
cat "$unpacked"/usr/share/ca-certificates/mozilla/*.crt >"$base/etc/ssl/certs/ca-certificates.crt"
interpreter=$(readelf --program-headers --wide "$binary" | sed -n 's/.*interpreter: \(.*\)\]/\1/p')
for library in $needed "${interpreter##*/}"; do
    library_path=$(find "$unpacked" -name "$library" -type f | head -n 1)
    [[ $library_path ]] || library_path=$(find "$unpacked" -name "$library" | head -n 1)
    [[ $library_path ]] || { echo "no downloaded package provides $library" >&2; exit 1; }
    mkdir -p "$base/$(dirname "${library_path#"$unpacked"/}")"
    cp --dereference "$library_path" "$base/${library_path#"$unpacked"/}"
done
# Link the dynamic loader at the path that the binary expects.
if [[ ! -e $base$interpreter ]]; then
    mkdir -p "$base$(dirname "$interpreter")"
    ln -s "/${library_path#"$unpacked"/}" "$base$interpreter"
fi
# Resolve host names through /etc/hosts first, then DNS.
echo "hosts: files dns" >"$base/etc/nsswitch.conf"
for package in "${packages[@]}"; do
    # In some packages, the copyright file is a link into a package that was not downloaded.
    copyright=$unpacked/usr/share/doc/$package/copyright
    [[ ! -e $copyright ]] || install -D --mode=644 "$copyright" "$base/usr/share/doc/$package/copyright"
done
install --mode=755 "$binary" "$dir/2-program/usr/bin/kinfold"
echo "$arch"
