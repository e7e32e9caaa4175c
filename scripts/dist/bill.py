#!/usr/bin/env python3
"""Prints a CycloneDX software bill of materials (SBOM) for the Linux binary, with the licence and
checksum of every crate.

    scripts/dist/bill.py

Requires cargo and the packages `cyclonedx-python-lib` and `packageurl-python`.
"""

from __future__ import annotations

import json
import os
import subprocess
import tomllib
from datetime import datetime, timezone
from pathlib import Path
from typing import Any
from uuid import NAMESPACE_URL, uuid5

from cyclonedx.contrib.license.factories import LicenseFactory
from cyclonedx.model import HashAlgorithm, HashType
from cyclonedx.model.bom import Bom, BomMetaData
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.output.json import JsonV1Dot6
from packageurl import PackageURL

ROOT = Path(__file__).parents[2]
ROOT_CRATE = "kinfold"
TARGETS = ("x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu")


def metadata() -> dict[str, Any]:
    """Returns the `cargo metadata` of the workspace and its dependencies."""
    command = ["cargo", "metadata", "--locked", "--features", "jemalloc", "--format-version", "1"]
    for target in TARGETS:
        command += ["--filter-platform", target]
    output = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    document: dict[str, Any] = json.loads(output)
    return document


def release_crates() -> set[tuple[str, str]]:
    """Returns the name and version of each crate used to build the binary, excluding
    dev-dependencies and crates that only test features enable."""
    command = ["cargo", "tree", "--locked", "--package", ROOT_CRATE, "--edges", "normal,build"]
    command += ["--features", "jemalloc", "--prefix", "none", "--format", "{p}"]
    for target in TARGETS:
        command += ["--target", target]
    output = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    rows = (line.split() for line in output.splitlines() if line)
    return {(name, version.removeprefix("v")) for name, version, *_ in rows}


def component(package: dict[str, Any], checksum: str | None) -> Component:
    name, version = package["name"], package["version"]
    licenses = LicenseFactory()
    # Older manifests use `/` instead of the SPDX operator OR.
    license_ = (package["license"] or "").replace("/", " OR ")
    return Component(
        type=ComponentType.APPLICATION if name == ROOT_CRATE else ComponentType.LIBRARY,
        bom_ref=f"{name}@{version}",
        name=name,
        version=version,
        description=package["description"],
        purl=PackageURL("cargo", name=name, version=version),
        licenses=[licenses.make_from_string(license_)] if license_ else [],
        hashes=[HashType(alg=HashAlgorithm.SHA_256, content=checksum)] if checksum else [],
    )


def main() -> None:
    workspace = metadata()
    packages = {package["id"]: package for package in workspace["packages"]}
    nodes = {node["id"]: node for node in workspace["resolve"]["nodes"]}
    root = next(crate for crate, package in packages.items() if package["name"] == ROOT_CRATE)
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text(encoding="utf-8"))["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}

    components = {}
    for name, version in release_crates():
        crate = next(
            crate
            for crate, package in packages.items()
            if (package["name"], package["version"]) == (name, version)
        )
        components[crate] = component(packages[crate], checksums[name, version])

    date = datetime.fromtimestamp(int(os.environ.get("SOURCE_DATE_EPOCH", "0")), timezone.utc)
    # Derive the serial number from the crates so that the output is reproducible.
    serial = uuid5(NAMESPACE_URL, " ".join(sorted(components)))
    bom = Bom(serial_number=serial, metadata=BomMetaData(timestamp=date))
    bom.metadata.component = components[root]
    bom.components.update(entry for crate, entry in components.items() if crate != root)
    for crate, entry in components.items():
        dependencies = (dependency["pkg"] for dependency in nodes[crate]["deps"])
        bom.register_dependency(entry, [components[other] for other in dependencies if other in components])
    print(JsonV1Dot6(bom).output_as_string(indent=1))


if __name__ == "__main__":
    main()
