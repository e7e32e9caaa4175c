#!/usr/bin/env python3
"""Loads one of three nodes with slow or many clients, beside a client with small requests.

    scripts/memory-under-load.py [--through PORT] [--seconds 8] BINARY [TEXT...]

Runs the loads whose names contain a TEXT. For each, prints the largest anonymous memory of any
node, the small requests that succeeded, and the load's statuses. A node is killed at 2 GiB, the
limit of the Kubernetes manifest. Fails if one exceeds 1 GiB, or a small request fails.

The loaded node listens on port 18101. With --through, all requests of a load go to a proxy in front
of it. Needs Linux, and 20,000 file descriptors.
"""

import argparse
import asyncio
import json
import re
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

PORTS = (18101, 18102, 18103)
TARGET_MIB, KILL_MIB = 1024, 2048
ITEM_COUNT = 100
LARGE = b"x" * 900_000
TABLES = """
[tables.small]
[tables.large]
changes = "1h"
[tables.firm]
consistency = "strict"
changes = "1h"
[tables.rooms]
reconciler = "yjs"
"""
JSON = "Content-Type: application/json"
NDJSON = "Accept: application/x-ndjson"
WEBSOCKET = (
    "Upgrade: websocket",
    "Connection: upgrade",
    "Sec-WebSocket-Version: 13",
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==",
)
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def request(line: str, *headers: str, body: bytes = b"", length: int | None = None) -> bytes:
    """Encodes a request. A `length` above that of `body` leaves it unfinished."""
    head = (f"{line} HTTP/1.1", "Host: localhost", f"Content-Length: {length or len(body)}")
    return "\r\n".join([*head, *headers, "", ""]).encode() + body


def post(path: str, document: object, *headers: str) -> bytes:
    return request(f"POST {path}", JSON, *headers, body=json.dumps(document).encode())


def dynamodb(operation: str, document: object) -> bytes:
    return post("/", document, f"X-Amz-Target: DynamoDB_20120810.{operation}")


@asynccontextmanager
async def connect(port: int) -> AsyncIterator[Streams]:
    """Connects with a small receive buffer, so that a slow reader is slow at once."""
    with socket.socket() as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        raw.setblocking(False)
        await asyncio.get_running_loop().sock_connect(raw, ("127.0.0.1", port))
        reader, writer = await asyncio.open_connection(sock=raw.dup(), limit=16 << 10)
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


async def exchange(streams: Streams, message: bytes, reads_body: bool = True) -> int:
    """Sends a request, and returns the status of its response."""
    reader, writer = streams
    writer.write(message)
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)content-length: (\d+)", head)
    remaining = int(length[1]) if length and reads_body else 0
    while remaining:
        remaining -= len(await reader.readexactly(min(remaining, 1 << 20)))
    return int(head[9:12])


async def send(port: int, message: bytes) -> int:
    async with connect(port) as streams:
        return await exchange(streams, message)


async def send_until_accepted(message: bytes, port: int = PORTS[0]) -> None:
    for _ in range(600):
        with suppress(OSError, EOFError):
            if await send(port, message) < 300:
                return
        await asyncio.sleep(0.1)
    sys.exit(f"the cluster does not accept {message[:80]!r}")


@dataclass
class Load:
    """Clients that each send the message for their number."""

    clients: int
    message: Callable[[int], bytes]
    # Fast clients repeat their request. The others send it once, and never read the body.
    is_fast: bool = False
    # What a client sends once it has a response.
    sequel: bytes = b""
    # What happens once all clients have connected.
    trigger: Callable[[], Awaitable[None]] | None = None
    etag: bytes = b""
    statuses: Counter[int] = field(default_factory=Counter)

    async def run_client(self, port: int, number: int) -> None:
        with suppress(OSError, EOFError):
            async with connect(port) as streams:
                while True:
                    message = self.message(number)
                    if self.etag:
                        message = message.replace(b"@etag", self.etag)
                    status = await exchange(streams, message, self.is_fast)
                    self.statuses[status] += 1
                    if not self.is_fast:
                        streams[1].write(self.sequel)
                        await asyncio.Event().wait()
                    await asyncio.sleep(1 if status >= 400 else 0)


def item(table: str, number: int) -> str:
    return f"/v1/tables/{table}/items/k{number % ITEM_COUNT}"


def websocket_frame(payload: bytes, length: int) -> bytes:
    return b"\x82\xff" + length.to_bytes(8, "big") + bytes(4) + payload


def loads() -> dict[str, Load]:
    def gets(table: str, absent: int = 0) -> object:
        numbers = range(-absent, ITEM_COUNT)
        keys = ({"table": table, "partition_key": f"k{number}"} for number in numbers)
        return {"requests": [{"get": key} for key in keys]}

    def get(path: str, *headers: str) -> Callable[[int], bytes]:
        return lambda number: request(f"GET {path.format(number)}", *headers)

    def unfinished(line: str, *headers: str, size: int) -> Callable[[int], bytes]:
        message = request(line, *headers, body=b" " * size, length=size + 1)
        return lambda _: message

    keys = [{"id": {"S": f"k{number}"}} for number in range(ITEM_COUNT)]
    batch_get = dynamodb("BatchGetItem", {"RequestItems": {"wide": {"Keys": keys}}})
    # Readers with different limits rarely share a fetch.
    changes = "GET /v1/tables/large/changes?cursor=start&limit="
    reads: dict[str, tuple[int, Callable[[int], bytes]]] = {
        "gets": (2000, lambda number: request(f"GET {item('large', number)}")),
        "strict gets": (2000, lambda number: request(f"GET {item('firm', number)}")),
        "scans": (500, get("/v1/tables/large/items")),
        "strict scans": (500, get("/v1/tables/firm/items")),
        "batches": (200, lambda _: post("/v1/batch", gets("large"))),
        # The first chunk finds nothing, so the second reads all large values at once.
        "mixed batches": (200, lambda _: post("/v1/batch", gets("large", absent=8))),
        "transactions": (200, lambda _: post("/v1/transaction", gets("firm"))),
        "feeds": (2000, lambda number: request(f"{changes}{1000 - number % 999}")),
        "strict feeds": (2000, get("/v1/tables/firm/changes?cursor=start")),
        "BatchGetItem": (200, lambda _: batch_get),
        "Scan": (500, lambda _: dynamodb("Scan", {"TableName": "wide"})),
    }
    result = {}
    for name, (clients, message) in reads.items():
        result[f"many {name}"] = Load(clients, message, is_fast=True)
        result[f"unread {name}"] = Load(clients, message)
    room = get("/v1/tables/rooms/yjs/r{}", *WEBSOCKET)
    upload = "PUT /v1/reconcilers/m", "Content-Type: application/wasm"
    watch = get("/v1/tables/firm/items/watched?wait=60s", "If-None-Match: @etag")
    return result | {
        "unread scan streams": Load(500, get("/v1/tables/large/items", NDJSON)),
        "unread feed streams": Load(2000, get("/v1/tables/large/changes?cursor=start", NDJSON)),
        "unread backups": Load(200, get("/v1/tables/large/copies")),
        "many puts": Load(
            1000, lambda number: request(f"PUT {item('firm', number)}", body=LARGE), is_fast=True
        ),
        "unfinished small puts": Load(2000, unfinished("PUT /v1/tables/small/items/a", size=10)),
        "unfinished puts": Load(2000, unfinished("PUT /v1/tables/large/items/a", size=900_000)),
        "unfinished batches": Load(200, unfinished("POST /v1/batch", JSON, size=15 << 20)),
        "unfinished uploads": Load(200, unfinished(*upload, size=7 << 20)),
        "unfinished headers": Load(12_000, lambda _: b"GET / HTTP/1.1\r\nA: " + LARGE[:120_000]),
        "idle connections": Load(16_000, lambda _: request("PUT /healthz", body=LARGE[:200_000])),
        "watchers": Load(4000, watch, trigger=replace_watched_item),
        "unfinished Yjs messages": Load(300, room, sequel=websocket_frame(LARGE * 9, 9 << 20)),
        "idle Yjs sockets": Load(2000, room, sequel=websocket_frame(b"\x7f" + LARGE, 900_001)),
    }


async def reset_watched_item() -> bytes:
    """Returns the item's new ETag."""
    async with connect(PORTS[0]) as (reader, writer):
        writer.write(request("PUT /v1/tables/firm/items/watched"))
        etag: bytes = re.findall(rb"etag: (\S+)", await reader.readuntil(b"\r\n\r\n"))[0]
        return etag


async def replace_watched_item() -> None:
    await send_until_accepted(request("PUT /v1/tables/firm/items/watched", body=LARGE), PORTS[1])


async def fill() -> None:
    table = {
        "TableName": "wide",
        "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
        "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
    }
    await send_until_accepted(dynamodb("CreateTable", table))
    for number in range(ITEM_COUNT):
        wide = {"id": {"S": f"k{number}"}, "text": {"S": "x" * 390_000}}
        await send_until_accepted(dynamodb("PutItem", {"TableName": "wide", "Item": wide}))
        for name in ("large", "firm"):
            await send_until_accepted(request(f"PUT {item(name, number)}", body=LARGE))


def start_nodes(binary: str, directory: Path) -> list[subprocess.Popen[bytes]]:
    nodes, seeds = [], json.dumps([f"127.0.0.1:{port}" for port in PORTS])
    for name, port in zip("abc", PORTS, strict=True):
        config = directory / f"{name}.toml"
        config.write_text(
            f'[node]\nname = "{name}"\nlisten = "127.0.0.1:{port}"\nseeds = {seeds}\n'
            f'data_dir = "{directory / name}"\n[cluster]\npartitions = 16\n{TABLES}'
        )
        with (directory / f"{name}.log").open("ab") as log:
            nodes.append(subprocess.Popen([binary, "serve", "--config", config], stderr=log))
    return nodes


@asynccontextmanager
async def cluster(binary: str, directory: Path) -> AsyncIterator[list[subprocess.Popen[bytes]]]:
    nodes = start_nodes(binary, directory)
    try:
        for port in PORTS:
            await send_until_accepted(request("GET /readyz"), port)
        await send_until_accepted(request("GET /v1/tables/firm/items?keys_only=true"))
        yield nodes
    finally:
        for node in nodes:
            node.kill()
            node.wait()


def memory_mib(node: subprocess.Popen[bytes]) -> int:
    memory = re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{node.pid}/status").read_text())
    return int(memory[1]) >> 10 if memory else 0


def send_small_requests(deadline: float) -> Counter[bool]:
    """Runs in its own thread, so that the load's clients do not delay it."""

    async def run() -> Counter[bool]:
        results: Counter[bool] = Counter()
        while time.monotonic() < deadline:
            path = f"/v1/tables/small/items/{time.monotonic_ns()}"
            for message in (request(f"PUT {path}", body=b"1"), request(f"GET {path}")):
                try:
                    results[await asyncio.wait_for(send(PORTS[0], message), 10) < 300] += 1
                except (OSError, EOFError):
                    results[False] += 1
            await asyncio.sleep(0.05)
        return results

    return asyncio.run(run())


async def measure(
    load: Load, nodes: list[subprocess.Popen[bytes]], port: int, seconds: float
) -> tuple[int, Counter[bool]]:
    """Returns the peak memory in MiB, and how many small requests have succeeded and failed."""
    clients = []
    for number in range(load.clients):
        clients.append(asyncio.create_task(load.run_client(port, number)))
        if number % 100 == 0:
            await asyncio.sleep(0.02)
    deadline, peak_mib = time.monotonic() + seconds, 0
    small = asyncio.create_task(asyncio.to_thread(send_small_requests, deadline))
    if load.trigger:
        await asyncio.sleep(1)
        await load.trigger()
    while time.monotonic() < deadline and peak_mib < KILL_MIB:
        peak_mib = max(peak_mib, *map(memory_mib, nodes))
        await asyncio.sleep(0.05)
    for node in nodes if peak_mib >= KILL_MIB else []:
        node.kill()
    results = await small
    for client in clients:
        client.cancel()
    await asyncio.gather(*clients, return_exceptions=True)
    return peak_mib, results


async def main() -> int:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("binary")
    parser.add_argument("text", nargs="*", default=[""])
    parser.add_argument("--through", type=int, default=PORTS[0])
    parser.add_argument("--seconds", type=float, default=8)
    options = parser.parse_args()
    max_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    has_failed = False
    with tempfile.TemporaryDirectory() as name:
        async with cluster(options.binary, Path(name)):
            await fill()
        for title, load in loads().items():
            if not any(text in title for text in options.text):
                continue
            async with cluster(options.binary, Path(name)) as nodes:
                if load.trigger:
                    load.etag = await reset_watched_item()
                peak_mib, small = await measure(load, nodes, options.through, options.seconds)
            has_failed |= peak_mib > TARGET_MIB or small[False] > 0
            succeeded = f"{small[True]} of {small.total()} small requests"
            print(f"{title:25}{peak_mib:5} MiB  {succeeded:28}{dict(load.statuses)}", flush=True)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
