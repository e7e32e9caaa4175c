"""Tests the clients that OpenAPI Generator generates from a node's OpenAPI document."""

import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import httpx
import pytest


def generate(directory: Path, generator: str) -> Path:
    """Runs a generator, and returns the directory of its output."""
    command = f"openapi-generator-cli generate -i openapi.json -g {generator} -o {generator}"
    subprocess.run(command.split(), cwd=directory, check=True, stdout=subprocess.DEVNULL)
    return directory / generator


@pytest.fixture(scope="module")
def generated(directory: Path) -> Any:
    """Generates and imports the Python package."""
    sys.path.insert(0, str(generate(directory, "python")))
    return import_module("openapi_client")


def test_python_client_changes_one_setting_and_edits_an_item(generated: Any, endpoint: str) -> None:
    client = generated.ApiClient(generated.Configuration(host=endpoint))
    tables, items = generated.TablesApi(client), generated.ItemsApi(client)
    settings = generated.Table(n=1, reconciler="json", quorum="strict", deletion_protection=True)
    settings.json_schema = generated.TableJsonSchema({"type": "object"})
    tables.put_table("second", settings)
    before = httpx.get(f"{endpoint}/v1/tables/second").json()
    tables.patch_table("second", generated.Table(expire_after="30d"))
    with pytest.raises(generated.ApiException, match="send only the settings to change"):
        tables.patch_table("second", generated.Table.from_dict({"read_only": False}))
    assert httpx.get(f"{endpoint}/v1/tables/second").json() == before | {"expire_after": "30d"}

    items.put_item("second", "ada", body={"city": "Rome", "tags": ["a"]})
    items.patch_item("second", "ada", {"city": "Oslo"})
    items.patch_item("second", "ada", [{"op": "add", "path": "/tags/-", "value": "b"}])
    assert json.loads(items.get_item("second", "ada")) == {"city": "Oslo", "tags": ["a", "b"]}

    items.put_item("raw", "bytes", body=b"[1,  2]", _content_type="application/octet-stream")
    assert httpx.get(f"{endpoint}/v1/tables/raw/items/bytes").content == b"[1,  2]"


def test_typescript_client_compiles(directory: Path) -> None:
    compiler = Path(__file__).parents[2] / "clients/typescript/node_modules/.bin/tsc"
    options = ["--noEmit", "--strict", "--target", "es2022", "--module", "preserve", "index.ts"]
    subprocess.run([compiler, *options], cwd=generate(directory, "typescript-fetch"), check=True)
