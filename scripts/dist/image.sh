#!/usr/bin/env bash
# Builds a container image as an OCI archive, without a container daemon.
#
#   scripts/dist/image.sh FILE VERSION LICENSE SOURCE_URL ARCH=DIR...
#
# ARCH is an OCI architecture: amd64 or arm64. Each subdirectory of DIR becomes a layer rooted at `/`,
# in name order. LICENSE and SOURCE_URL may be empty. All timestamps are SOURCE_DATE_EPOCH, so the
# output is reproducible with the same version of umoci. Requires umoci and jq, but not root.
set -euo pipefail
(($# >= 5)) || { sed -n '4s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }
output=$1 version=$2 license=$3 source_url=$4
shift 4
export LC_ALL=C

# The numeric user and group ID that runs the node and owns its data.
user_id=65532
# The only path besides /tmp that the node can write to.
data_dir=var/lib/kinfold
# Keep this in sync with deploy/container/Containerfile.
config=(
    --config.user "$user_id:$user_id"
    --config.exposedports 8101/tcp
    --config.env PATH=/usr/bin
    --config.env "KINFOLD_DATA_DIR=/$data_dir"
    --config.env KINFOLD_LISTEN=0.0.0.0:8101
    --config.entrypoint kinfold
    --config.cmd serve
    --config.volume "/$data_dir"
    --config.stopsignal SIGTERM
)
for label in title=kinfold "version=$version" ${license:+"licenses=$license"} ${source_url:+"source=$source_url"}; do
    config+=(--config.label "org.opencontainers.image.$label" --manifest.annotation "org.opencontainers.image.$label")
done

created=$(date --utc --date="@$SOURCE_DATE_EPOCH" +%FT%TZ)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
layout=$work/layout

# append TAR DIR OWNER [TEST...]: appends the paths in DIR that pass find's tests, with a fixed order and time.
append() {
    find "$2" -mindepth 1 "${@:4}" -printf '%P\n' | sort |
        tar --append --file "$1" --format=ustar --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner \
            --owner="$3" --group="$3" --directory "$2" --no-recursion --files-from -
}

umoci init --layout "$layout"
for root; do
    arch=${root%%=*}
    umoci new --image "$layout:$arch"
    # `umoci insert` would take owners and times from the file system.
    for layer in "${root#*=}"/*/; do
        append "$work/layer.tar" "$layer" 0 ! -path "*/$data_dir"
        append "$work/layer.tar" "$layer" "$user_id" -path "*/$data_dir"
        umoci raw add-layer --image "$layout:$arch" --history.created "$created" \
            --history.created_by "scripts/build-dist.sh: $(basename "$layer")" "$work/layer.tar"
        rm "$work/layer.tar"
    done
    umoci config --image "$layout:$arch" --no-history --created "$created" --os linux --architecture "$arch" "${config[@]}"
done
umoci gc --layout "$layout"

# Tools that copy from an archive expect one reference, so nest a multi-architecture index, which
# umoci cannot create.
index_type=application/vnd.oci.image.index.v1+json
tag=org.opencontainers.image.ref.name
jq --arg mediaType "$index_type" --arg tag "$tag" '{schemaVersion: 2, $mediaType, manifests: [
    .manifests[] | {mediaType, digest, size, platform: {architecture: .annotations[$tag], os: "linux"}}
]}' "$layout/index.json" >"$work/index.json"
read -r digest _ < <(sha256sum "$work/index.json")
jq --null-input --arg mediaType "$index_type" --arg tag "$tag" --arg version "$version" \
    --arg digest "sha256:$digest" --argjson size "$(wc --bytes <"$work/index.json")" \
    '{schemaVersion: 2, $mediaType, manifests: [{$mediaType, $digest, $size, annotations: {($tag): $version}}]}' \
    >"$layout/index.json"
mv "$work/index.json" "$layout/blobs/sha256/$digest"
chmod --recursive u=rwX,go=rX "$layout"
rm -f "$output"
append "$output" "$layout" 0
