"""Starts the node whose OpenAPI document the generators read."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest


@pytest.fixture(scope="session")
def endpoint() -> Iterator[str]:
    """Runs a node with the example tables and yields its URL."""
    command = [os.environ["KINFOLD_BIN"], "dev", "--nodes", "1", "--port-base", "0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout
            yield json.loads(node.stdout.readline())["nodes"][0]["endpoint"]
        finally:
            node.terminate()


@pytest.fixture(scope="module")
def directory(endpoint: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a new directory with the node's `openapi.json`."""
    directory = tmp_path_factory.mktemp("client")
    document = httpx.get(f"{endpoint}/openapi.json", timeout=None).raise_for_status().content
    (directory / "openapi.json").write_bytes(document)
    return directory
