"""Tests the client that openapi-python-client generates from a node's OpenAPI document."""

import io
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import httpx
import pytest

PROFILE = {"name": "Zoë", "age": 41, "tags": ["a", None, 1.5], "address": {"verified": True}}


@pytest.fixture(scope="module")
def client(endpoint: str, directory: Path) -> Any:
    """Generates the package `generated` and returns its client for the node."""
    command = (
        "openapi-python-client generate --path openapi.json --meta none --output-path generated"
    )
    subprocess.run(command.split(), cwd=directory, check=True)
    sys.path.insert(0, str(directory))
    return import_module("generated").Client(endpoint, raise_on_unexpected_status=True)


def call(client: Any, operation: str, *path: str, **arguments: Any) -> Any:
    """Calls a generated item operation and returns its detailed response."""
    module = import_module(f"generated.api.items.{operation}")
    return module.sync_detailed(*path, client=client, **arguments)


def json_body(value: dict[str, Any]) -> Any:
    """Wraps a JSON object in the generated model."""
    return import_module("generated.models").JsonValue.from_dict(value)


@pytest.mark.parametrize(
    ("kind", "path"),
    [
        ("item", ("profiles", "zoë/1")),
        ("item", ("accounts", "zoë")),
        ("sorted_item", ("events", "zoë", "first")),
    ],
)
def test_json_round_trip(client: Any, kind: str, path: tuple[str, ...]) -> None:
    assert call(client, f"put_{kind}", *path, body=json_body(PROFILE)).status_code == 204
    response = call(client, f"get_{kind}", *path)
    assert response.headers["content-type"] == "application/json"
    assert response.parsed == PROFILE


def test_file_is_stored_verbatim(client: Any) -> None:
    value = b"[1,  2]"
    body = import_module("generated.types").File(io.BytesIO(value))
    assert call(client, "put_item", "raw", "file", body=body).status_code == 204
    response = call(client, "get_item", "raw", "file")
    assert response.headers["content-type"] == "application/octet-stream"
    assert response.content == value


def test_json_operation(client: Any) -> None:
    response = call(client, "operate_on_item", "carts", "zoë", body=json_body({"add": "apple"}))
    assert response.parsed == {"apple": 1}


def test_partition_is_listed(client: Any) -> None:
    call(client, "put_sorted_item", "events", "listed", "first", body=json_body(PROFILE))
    page = call(client, "get_item", "events", "listed").parsed
    assert [item["value"] for item in page["items"]] == [PROFILE]


def test_patch_of_a_table_changes_only_the_given_setting(client: Any, endpoint: str) -> None:
    tables = {
        name: import_module(f"generated.api.tables.{name}_table") for name in ("put", "patch")
    }
    table = import_module("generated.models").Table
    settings = table(n=1, reconciler="json", max_value_bytes=4 << 20, deletion_protection=True)
    assert tables["put"].sync_detailed("first", client=client, body=settings).status_code == 201
    before = httpx.get(f"{endpoint}/v1/tables/first").json()
    tables["patch"].sync_detailed("first", client=client, body=table(expire_after="30d"))
    assert httpx.get(f"{endpoint}/v1/tables/first").json() == before | {"expire_after": "30d"}

    assert call(client, "put_item", "first", "ada", body=json_body({"a": 1})).status_code == 204
    call(client, "patch_item", "first", "ada", body=json_body({"b": 2}))
    assert call(client, "get_item", "first", "ada").parsed == {"a": 1, "b": 2}
