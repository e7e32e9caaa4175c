#!/usr/bin/env python3
"""Creates `in_progress.tar.gz` in the current directory: `create_in_progress.py KINFOLD_0_5`.

The archive has one node, which was stopped during an index backfill of the table `orders`. It also
has a DynamoDB stream that has rolled over and split, a Yjs document with a room token, and a leaf
index with flushed and journaled entries.
"""

import base64
import json
import secrets
import sqlite3
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

BINARY = Path(sys.argv[1]).resolve()
# Below the ports that other tests use.
ADDRESS = "127.0.0.1:11803"
# More than the 128 spans of a page of the stream's log.
WRITES_BEFORE_ROLLOVER = 140
ORDER_COUNT = 1200
# About two thirds of the backfill.
MIN_BACKFILL_STEPS = 28
# Together they exceed the 32 MiB after which the leaf index is flushed.
BLOB_COUNT, BLOB_BYTES = 34, 1 << 20
# Client 1 inserts "hello" into the text `t`.
YJS_UPDATE = b"\x01\x01\x01\x00\x04\x01\x01t\x05hello\x00"


def send(method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> Any:
    """Sends a request and returns its JSON response, if any. Raises OSError unless it succeeds."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    content_type = "application/octet-stream" if data is body else "application/json"
    headers = {"content-type": content_type, **(headers or {})}
    request = urllib.request.Request(f"http://{ADDRESS}{path}", data, headers, method=method)
    with urllib.request.urlopen(request) as response:
        return json.load(response) if "json" in response.headers.get_content_type() else None


def call(service: str, operation: str, **parameters: object) -> Any:
    """Calls an operation of the DynamoDB API."""
    target = f"{service}_20120810.{operation}"
    headers = {"content-type": "application/x-amz-json-1.0", "x-amz-target": target}
    return send("POST", "/v1/dynamodb", parameters, headers)


def wait_until(condition: Callable[[], object]) -> None:
    """Polls until the condition is true, and retries failed requests."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with suppress(OSError):
            if condition():
                return
        time.sleep(0.001)
    raise TimeoutError


@contextmanager
def running_node(root: Path) -> Iterator[None]:
    """Runs a single-node cluster."""
    (root / "kinfold.secret").touch(0o600)
    (root / "kinfold.secret").write_bytes(base64.b64encode(secrets.token_bytes(32)))
    (root / "a.toml").write_text(
        f'[node]\nname = "a"\nlisten = "{ADDRESS}"\ndata_dir = "data/a"\nseeds = ["{ADDRESS}"]\n'
        '[cluster]\npartitions = 4\n[access]\nsecret_file = "kinfold.secret"\nmode = "warn"\n'
    )
    with subprocess.Popen([BINARY, "serve", "--config", "a.toml"], cwd=root) as node:
        try:
            wait_until(lambda: send("GET", "/readyz") or True)
            yield
        finally:
            # The backfill could finish during a graceful shutdown.
            node.kill()


def list_shards(arn: str) -> Any:
    """Returns the shards of a stream, parents first."""
    return call("DynamoDBStreams", "DescribeStream", StreamArn=arn)["StreamDescription"]["Shards"]


def read_shard(arn: str, shard: str) -> list[Any]:
    """Returns the records that a shard has so far."""
    start = {"StreamArn": arn, "ShardId": shard, "ShardIteratorType": "TRIM_HORIZON"}
    iterator = call("DynamoDBStreams", "GetShardIterator", **start)["ShardIterator"]
    records: list[Any] = []
    while iterator:
        page = call("DynamoDBStreams", "GetRecords", ShardIterator=iterator)
        records += page["Records"]
        iterator = page["Records"] and page.get("NextShardIterator")
    return records


def read_stream(arn: str) -> dict[str, list[Any]]:
    """Returns the records of each shard."""
    return {shard["ShardId"]: read_shard(arn, shard["ShardId"]) for shard in list_shards(arn)}


def write_event(arn: str, number: int) -> None:
    """Writes or deletes an item. Waits for its record, so that it gets its own span in the log."""
    key = {"pk": {"S": f"k{number % 10}"}}
    if number % 13 == 12:
        call("DynamoDB", "DeleteItem", TableName="Events", Key=key)
    else:
        call("DynamoDB", "PutItem", TableName="Events", Item={**key, "n": {"N": str(number)}})
    wait_until(lambda: sum(map(len, read_stream(arn).values())) == number + 1)


def create_stream() -> dict[str, object]:
    """Creates a stream with a closed parent shard and two open children."""
    arn = call(
        "DynamoDB",
        "CreateTable",
        TableName="Events",
        AttributeDefinitions=[{"AttributeName": "pk", "AttributeType": "S"}],
        KeySchema=[{"AttributeName": "pk", "KeyType": "HASH"}],
        BillingMode="PAY_PER_REQUEST",
        StreamSpecification={"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"},
    )["TableDescription"]["LatestStreamArn"]
    for number in range(WRITES_BEFORE_ROLLOVER):
        write_event(arn, number)
    send("PATCH", "/v1/tables/Events", {"stream_shards": 2, "stream_rollover": "12h"})
    wait_until(lambda: len(list_shards(arn)) == 3)
    for number in range(20):
        write_event(arn, WRITES_BEFORE_ROLLOVER + number)
    records = read_stream(arn)
    assert all(records.values()), "a shard is empty"
    return {"arn": arn, "shards": list_shards(arn), "records": records}


def create_room() -> Any:
    """Creates a Yjs document, and returns a token for its room."""
    send("PUT", "/v1/tables/docs", {"n": 1, "reconciler": "yjs"})
    send("POST", "/v1/tables/docs/items/plan/operations?timeout_ms=60000", YJS_UPDATE)
    claims = {"room": "plan", "access": "read", "expires": "1d"}
    return send("POST", "/v1/tables/docs/yjs-tokens", claims)["token"]


def flush_leaf_index(root: Path) -> None:
    """Makes the node flush its leaf index. Then deletes rows, which adds entries to the journal."""

    def has_rows(table: str) -> bool:
        with closing(sqlite3.connect(f"file:{root}/data/a/items-00.db?mode=ro", uri=True)) as file:
            return file.execute(f"SELECT 1 FROM {table}").fetchone() is not None

    send("PUT", "/v1/tables/blobs", {"n": 1, "reconciler": "lww"})
    for number in range(BLOB_COUNT):
        send("PUT", f"/v1/tables/blobs/items/b{number}", bytes(BLOB_BYTES))
    wait_until(lambda: has_rows("derived"))
    for number in range(1, BLOB_COUNT):
        send("DELETE", f"/v1/tables/blobs/items/b{number}")
    assert has_rows("leaf_journal")


def has_backfill_advanced() -> bool:
    """Returns whether the backfill has done most of its steps. Fails if it has finished."""
    for job in send("GET", "/v1/jobs")["jobs"]:
        if (job["name"], job["subject"]) == ("index_backfill", "orders"):
            assert job["state"] != "done", job
            return bool(job["steps"] >= MIN_BACKFILL_STEPS)
    return False


def start_backfill() -> dict[str, int]:
    """Adds an index to a table, and returns when most of the items are indexed."""
    # All items are in one Raft group, so only the saved position tells which ones are indexed.
    # With this size limit, a step indexes 32 items.
    settings = {"consistency": "strict", "sort_keys": True, "max_value_bytes": 4 << 20}
    send("PUT", "/v1/tables/orders", settings)
    for number in range(ORDER_COUNT):
        send("PUT", f"/v1/tables/orders/items/shop/{number:04}", {"state": "open", "n": number})
    send("PATCH", "/v1/tables/orders", {"indexes": {"by_state": ["/state", "/n"]}})
    wait_until(has_backfill_advanced)
    return {"items": ORDER_COUNT, "steps": MIN_BACKFILL_STEPS}


def create_node(root: Path) -> None:
    """Writes the data directory, the config file and `expected.json`."""
    with running_node(root):
        expected = {"room_token": create_room(), "stream": create_stream()}
        flush_leaf_index(root)
        expected["backfill"] = start_backfill()
    expected["stopped_at"] = int(time.time())
    (root / "expected.json").write_text(json.dumps(expected, indent=2))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        create_node(Path(temporary))
        subprocess.check_call(
            ["tar", "--exclude=compiled", "-czf", "in_progress.tar.gz", "-C", temporary, "."]
        )
