#!/usr/bin/env python3
"""Builds a container image as an OCI archive, without a container daemon.

    scripts/dist/image.py --output FILE --name NAME --version VERSION --date SECONDS \
        [--license LICENSE] [--source URL] [--quick] ARCH=DIR...

ARCH is an OCI architecture: amd64 or arm64. Each subdirectory of DIR becomes a layer rooted at `/`,
in name order. The output is reproducible.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import io
import json
import tarfile
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

USER_ID = 65532
"""The numeric user and group ID that runs the node and owns its data."""

DATA_DIR = "var/lib/kinfold"
"""The data directory, which is the only path besides `/tmp` that the node can write to."""

CONFIG = {
    "User": f"{USER_ID}:{USER_ID}",
    "ExposedPorts": {"8101/tcp": {}},
    "Env": [
        "PATH=/usr/bin",
        f"KINFOLD_DATA_DIR=/{DATA_DIR}",
        "KINFOLD_LISTEN=0.0.0.0:8101",
    ],
    "Entrypoint": ["kinfold"],
    "Cmd": ["serve"],
    "Volumes": {f"/{DATA_DIR}": {}},
    "StopSignal": "SIGTERM",
}
"""The runtime configuration. Keep it in sync with deploy/container/Containerfile."""

INDEX = "application/vnd.oci.image.index.v1+json"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
IMAGE_CONFIG = "application/vnd.oci.image.config.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar+gzip"


class OciArchive:
    """Writes a tar archive in the OCI image layout, with content-addressed blobs."""

    def __init__(self, output: Path, date: int) -> None:
        self._tar = tarfile.open(output, "w", format=tarfile.USTAR_FORMAT)
        self._date = date
        self._digests: set[str] = set()

    def add(self, name: str, data: bytes) -> None:
        entry = tarfile.TarInfo(name)
        entry.size, entry.mtime, entry.mode = len(data), self._date, 0o644
        self._tar.addfile(entry, io.BytesIO(data))

    def blob(self, media_type: str, data: bytes) -> dict[str, Any]:
        """Stores a blob and returns its OCI descriptor."""
        digest = hashlib.sha256(data).hexdigest()
        if digest not in self._digests:
            self._digests.add(digest)
            self.add(f"blobs/sha256/{digest}", data)
        return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": len(data)}

    def document(self, media_type: str, document: dict[str, Any]) -> dict[str, Any]:
        return self.blob(media_type, json.dumps(document, sort_keys=True).encode())

    def close(self) -> None:
        self._tar.close()


def build_layer(directory: Path, date: int) -> bytes:
    """Returns a directory as a tar archive with normalized ownership and timestamps."""

    def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        owner = USER_ID if entry.name == DATA_DIR else 0
        entry.uid = entry.gid = owner
        entry.uname = entry.gname = ""
        entry.mtime = date
        return entry

    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for path in sorted(directory.rglob("*")):
            name = path.relative_to(directory).as_posix()
            tar.add(path, name, recursive=False, filter=normalize)
    return data.getvalue()


def add_image(
    archive: OciArchive, arch: str, directory: Path, date: int, labels: dict[str, str], level: int
) -> dict[str, Any]:
    """Stores the image for one architecture and returns its manifest descriptor."""
    created = datetime.fromtimestamp(date, timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
    layers, diff_ids, history = [], [], []
    for layer_dir in sorted(path for path in directory.iterdir() if path.is_dir()):
        tar = build_layer(layer_dir, date)
        diff_ids.append(f"sha256:{hashlib.sha256(tar).hexdigest()}")
        layers.append(archive.blob(LAYER, gzip.compress(tar, level, mtime=0)))
        history.append({"created": created, "created_by": f"scripts/build-dist.sh: {layer_dir.name}"})
    config = {
        "created": created,
        "architecture": arch,
        "os": "linux",
        "config": {**CONFIG, "Labels": labels},
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
        "history": history,
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": archive.document(IMAGE_CONFIG, config),
        "layers": layers,
        "annotations": labels,
    }
    platform = {"architecture": arch, "os": "linux"}
    return {**archive.document(MANIFEST, manifest), "platform": platform}


def main() -> None:
    parser = argparse.ArgumentParser(description="Build an OCI image archive without a container daemon")
    parser.add_argument("--output", type=Path, required=True)
    parser.add_argument("--name", required=True)
    parser.add_argument("--version", required=True)
    parser.add_argument("--date", type=int, required=True, help="creation time, as a Unix timestamp")
    parser.add_argument("--license", default="")
    parser.add_argument("--source", default="")
    parser.add_argument("--quick", action="store_true", help="use faster compression")
    parser.add_argument("roots", nargs="+", metavar="ARCH=DIR")
    args = parser.parse_args()

    metadata = {
        "title": args.name,
        "version": args.version,
        "licenses": args.license,
        "source": args.source,
    }
    labels = {f"org.opencontainers.image.{key}": value for key, value in metadata.items() if value}
    archive = OciArchive(args.output, args.date)
    archive.add("oci-layout", b'{"imageLayoutVersion":"1.0.0"}')
    images, level = [], 1 if args.quick else 9
    for arch, _, directory in (pair.partition("=") for pair in args.roots):
        images.append(add_image(archive, arch, Path(directory), args.date, labels, level))
    # Tools that copy from an archive expect one reference, so nest a multi-architecture index.
    multi_arch = archive.document(INDEX, {"schemaVersion": 2, "mediaType": INDEX, "manifests": images})
    multi_arch["annotations"] = {"org.opencontainers.image.ref.name": args.version}
    index = {"schemaVersion": 2, "mediaType": INDEX, "manifests": [multi_arch]}
    archive.add("index.json", json.dumps(index, sort_keys=True).encode())
    archive.close()


if __name__ == "__main__":
    main()
