"""Tests sharing one client across gunicorn workers and pytest-asyncio event loops."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import BINARY, WAIT_TIMEOUT

from kinfold import AsyncClient
from kinfold.testing import Node

SHOP = """
import json, os
from kinfold import Client

client = Client()
visits, workers = client.counter("visits"), client.set("workers")
visits.add("all")
cursor = client.table("workers").cursor()

def application(environ, start_response):
    visits.add("all")
    workers.add("all", os.getpid())
    # Block this worker until the other worker has also received a request.
    changes = client.table("workers").changes(cursor)
    while len(workers.get("all")) < 2:
        next(changes)
    start_response("200 OK", [])
    return [str(os.getpid()).encode()]
"""


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    tables = {
        "visits": {"reconciler": "pn-counter"},
        "workers": {"reconciler": "or-set", "changes": "1h"},
    }
    node = Node(tables, str(BINARY))
    yield node
    node.stop()


def test_gunicorn_workers_share_preloaded_client(node: Node, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        options = ["--preload", "--workers=2", f"--bind=fd://{listener.fileno()}"]
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, "shop:application"],
            cwd=tmp_path,
            env=os.environ | {"KINFOLD_ENDPOINT": node.endpoints[0]},
            pass_fds=[listener.fileno()],
        )

    def request(_: int) -> int:
        with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT) as response:
            return int(response.read())

    try:
        with ThreadPoolExecutor() as threads:
            workers = set(threads.map(request, range(2)))
    finally:
        server.terminate()
        server.wait()
    assert node.client.set("workers").get("all") == sorted(workers)
    assert node.client.counter("visits").get("all") == 3


@pytest.fixture(scope="module")
def client(node: Node) -> AsyncClient:
    return AsyncClient(node.endpoints)


@pytest.mark.asyncio
@pytest.mark.parametrize("turn", [1, 2, 3])
async def test_client_is_shared_across_per_test_event_loops(client: AsyncClient, turn: int) -> None:
    # Trigger warnings for any connections that the previous loop leaked.
    gc.collect()
    visits = client.counter("visits")
    await asyncio.gather(*(visits.add("tests") for _ in range(5)))
    assert await visits.get("tests") == 5 * turn
