"""Tests `kinfold.testing` with a project's config file."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster import BINARY, REPOSITORY

from kinfold.testing import Node


def write_config(directory: Path, module: str) -> Path:
    file = directory / "tables.toml"
    file.write_text(f"""
        reconcilers.mine.path = "{REPOSITORY}/reconcilers/prebuilt/{module}.wasm"
        tables.bags = {{ reconciler = "mine", w = 3, deletion_protection = true }}
    """)
    return file


def test_node_has_the_tables_and_modules_of_a_file(tmp_path: Path) -> None:
    node = Node({"more": {}}, str(BINARY), config=write_config(tmp_path, "cart-union"))
    try:
        bags = node.client.table("bags")
        for fruit in ("fig", "nut"):
            bags.put("ann", {fruit: 1})
        assert bags.get("ann").value == {"fig": 1, "nut": 1}
        node.reset()
        assert bags.get("ann").value is None
        assert set(node.client.tables()) == {"bags", "more"}
    finally:
        node.stop()


def test_rejected_module_fails_the_start(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="idempotent"):
        Node(program=str(BINARY), config=write_config(tmp_path, "test/mistakes/sum"))
