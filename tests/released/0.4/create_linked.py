#!/usr/bin/env python3
"""Creates `linked.tar.gz` in the current directory: `create_linked.py PATH_OF_KINFOLD_0_4`.

The archive has two single-node clusters. West replicates the eventual table `notes` and the strict
table `accounts` from east, with an access key. Both tables use the validator module `rules`.
"""

import base64
import json
import secrets
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

BINARY = Path(sys.argv[1]).resolve()
VALIDATOR = Path(__file__).parents[3] / "reconcilers/prebuilt/test/accounts/validator.wasm"
# Below the ports that other tests use.
EAST, WEST = "127.0.0.1:11801", "127.0.0.1:11802"
TABLES = {"notes": {"changes": "30d"}, "accounts": {"consistency": "strict", "history": "30d"}}


def send(address: str, method: str, path: str, body: object = None) -> Any:
    """Sends a request and returns the response. Raises OSError unless it succeeds."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"content-type": "application/wasm" if data is body else "application/json"}
    request = urllib.request.Request(f"http://{address}{path}", data, headers, method=method)
    return urllib.request.urlopen(request)


def wait_until(condition: Callable[[], object]) -> None:
    """Polls until the condition is true, and retries failed requests."""
    for _ in range(600):
        with suppress(OSError):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError


@contextmanager
def running_site(directory: Path, address: str) -> Iterator[None]:
    """Runs a single-node cluster."""
    directory.mkdir()
    (directory / "kinfold.secret").touch(0o600)
    (directory / "kinfold.secret").write_bytes(base64.b64encode(secrets.token_bytes(32)))
    (directory / "a.toml").write_text(
        f'[node]\nname = "a"\nlisten = "{address}"\ndata_dir = "data/a"\nseeds = ["{address}"]\n'
        '[cluster]\npartitions = 4\n[access]\nsecret_file = "kinfold.secret"\nmode = "warn"\n'
    )
    with subprocess.Popen([BINARY, "serve", "--config", "a.toml"], cwd=directory) as node:
        try:
            wait_until(lambda: send(address, "GET", "/readyz"))
            yield
        finally:
            node.terminate()


def write_items(key: str, balance: int) -> dict[str, object]:
    """Writes an item to each table at east. Returns the values and ETags by path."""
    items: dict[str, object] = {}
    for table in TABLES:
        path = f"/v1/tables/{table}/items/{key}"
        send(EAST, "PUT", path, {"balance": balance})
        response = send(EAST, "GET", path)
        items[path] = {"value": json.load(response), "etag": response.headers["etag"]}
    return items


def wait_for_replication(items: dict[str, object]) -> None:
    """Waits until west has finished the initial copy and has the items."""
    wait_until(lambda: all(send(WEST, "GET", path) for path in items))
    wait_until(
        lambda: json.load(send(WEST, "GET", "/v1/replications/east"))["state"] == "following"
    )


def create_sites(root: Path) -> None:
    """Writes the data directories, config files and `expected.json`."""
    with running_site(root / "east", EAST):
        send(EAST, "PUT", "/v1/reconcilers/rules?timeout_ms=60000", VALIDATOR.read_bytes())
        for table, settings in TABLES.items():
            replicas = {"n": 1} if table == "notes" else {}
            send(EAST, "PUT", f"/v1/tables/{table}", {**settings, **replicas, "validator": "rules"})
        arguments = (
            f"access create west --allow read,write,define,observe:* --endpoint {EAST} --json"
        )
        output = subprocess.check_output(
            [BINARY, *arguments.split(), "--secret-file", root / "east/kinfold.secret"]
        )
        key = json.loads(output)["key"]
        replicated = write_items("copied", 1)
        with running_site(root / "west", WEST):
            link = {"from": [f"http://{EAST}"], "tables": list(TABLES), "key": key}
            send(WEST, "PUT", "/v1/replications/east", link)
            wait_for_replication(replicated)
            replicated |= write_items("followed", 2)
            wait_for_replication(replicated)
        pending = write_items("pending", 3)
    stopped_at = int(time.time())
    expected = {"key": key, "replicated": replicated, "pending": pending, "stopped_at": stopped_at}
    (root / "expected.json").write_text(json.dumps(expected, indent=2))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        create_sites(Path(temporary))
        subprocess.check_call(
            ["tar", "--exclude=compiled", "-czf", "linked.tar.gz", "-C", temporary, "."]
        )
