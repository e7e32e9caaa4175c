"""Tests the examples, including while nodes crash and restart."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from cluster import BINARY, REPOSITORY, Cluster

from kinfold import Client

TABLES = {
    "carts": {"reconciler": "or-cart"},
    "people": {"reconciler": "lww-map"},
    "events": {"reconciler": "lww", "sort_keys": True},
    "sessions": {"reconciler": "lww", "expire_after": "30m"},
    "raw": {},
}
WORKERS = 4
"""Number of concurrent workers. They run until every node has been restarted once."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Nodes with the tables of `kinfold dev`."""
    with Cluster(tmp_path_factory.mktemp("nodes"), TABLES) as cluster:
        yield cluster


def run(program: str, cluster: Cluster) -> str:
    """Runs a script written for `kinfold dev` against the test cluster, and returns its output."""
    ports = [endpoint.rpartition(":")[2] for endpoint in cluster.endpoints]
    for default_port, port in zip(("8101", "8102", "8103"), ports, strict=True):
        assert default_port in program
        program = program.replace(default_port, port)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_readme_example(cluster: Cluster) -> None:
    readme = (REPOSITORY / "clients/python/README.md").read_text()
    program = readme.partition("```python\n")[2].partition("```")[0]
    assert run(program, cluster) == "{'apple': 2}\n['ann']\n"


def test_documented_pytest_fixtures(tmp_path: Path) -> None:
    page = (REPOSITORY / "docs/clients.md").read_text()
    for block in page.split("```python\n# ")[1:]:
        name, _, program = block.partition("```")[0].partition("\n")
        (tmp_path / name).write_text(program)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", tmp_path]
    environment = {**os.environ, "KINFOLD_BIN": str(BINARY)}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, cwd=tmp_path)
    assert "2 passed" in done.stdout, done.stdout + done.stderr


def test_shop_example_output(cluster: Cluster) -> None:
    printed = run((REPOSITORY / "examples/shop/shop.py").read_text(), cluster)
    assert printed == "{'city': 'London', 'name': 'Ada'} [{'apple': 2}]\n"


def test_clear_removes_only_what_was_read(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        carts = client.cart("carts")
        absent = carts.table.get("eve")
        carts.add("eve", "television")
        assert carts.clear("eve", context=absent) == {"television": 1}
        paid = carts.table.get("eve")
        carts.add("eve", "pen")
        assert not carts.table.delete("eve", context=paid).warning
        assert carts.get("eve") == {"pen": 1}
        assert carts.clear("eve", context=paid) == {"pen": 1}
        assert carts.clear("eve") == {}


def shop_class() -> Any:
    path: Path = REPOSITORY / "examples/shop/shop.py"
    spec = importlib.util.spec_from_file_location("shop", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.Shop


def test_shop_has_no_errors_or_lost_writes_during_restarts(cluster: Cluster) -> None:
    stop = threading.Event()

    def serve(shop: Any, worker: int) -> list[str]:
        """Places orders for new customers until stopped, and returns their names."""
        served: list[str] = []
        while not stop.is_set():
            customer = f"customer {worker}-{len(served)}"
            token = shop.log_in(customer)
            shop.people.set(customer, {"name": customer})
            shop.people.set(customer, {"vip": True})
            shop.carts.add(customer, "apple", 2)
            shop.carts.add(customer, "pear")
            shop.carts.remove(customer, "pear")
            assert shop.carts.get(customer) == {"apple": 2}
            shop.order(token, "1")
            assert shop.carts.get(customer) == {}
            served.append(customer)
        return served

    with Client(cluster.endpoints) as client, ThreadPoolExecutor(WORKERS) as threads:
        shop = shop_class()(client)
        workers = [threads.submit(serve, shop, worker) for worker in range(WORKERS)]
        try:
            for name in "abc":
                cluster.kill(name)
                cluster.start(name)
        finally:
            stop.set()
        for worker in workers:
            served = worker.result()
            assert served
            for customer in served:
                assert shop.people.get(customer) == {"name": customer, "vip": True}
                assert [order.value for order in shop.orders.list(customer)] == [{"apple": 2}]
                # A restarted node must not resurrect a cleared cart.
                assert shop.carts.get(customer) == {}
