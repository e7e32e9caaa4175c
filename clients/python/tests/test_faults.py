"""Tests the client against real nodes, including node failures and authentication."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from callers import AsyncCaller, Caller, SyncCaller
from cluster import BINARY, Cluster, free_ports
from simulation import Simulation

from kinfold import Client, Conflict, Get, Put, Rejected, Unavailable
from kinfold.batch import batch
from kinfold.calls import TableCalls
from kinfold.messages import Reply
from kinfold.pages import ChangePages, ListPages

CALLERS = pytest.mark.parametrize(
    "caller", [SyncCaller, AsyncCaller], ids=["Client", "AsyncClient"]
)


@CALLERS
def test_calls_fail_over_from_hung_node(caller: type[Caller], cluster: Cluster) -> None:
    async def calls() -> list[Any]:
        # An operation blocks until the item's first primary is detected as down.
        client = caller(cluster.endpoints, timeout=30.0)
        try:
            for n in range(20):
                await client.call("carts", "operate", "hang", {"add": caller.__name__})
                await client.call("profiles", "put", f"hang{n}", n)
            return [(await client.call("carts", "get", "hang")).value[caller.__name__]]
        finally:
            await client.close()

    cluster.pause("c")
    try:
        assert asyncio.run(calls()) == [20]
    finally:
        cluster.resume("c")


def test_dot_and_percent_keys_round_trip(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        table, keys = client.table("profiles"), [".", "..", "%2E", "%", "+", "a b"]
        for key in keys:
            table.put(key, {"key": key})
        assert {table.get(key).value["key"] for key in (".", "..")} == {".", ".."}
        result = {
            entry.key: entry.value["key"] for entry in table.list(page=2) if entry.key in keys
        }
        assert all(result[key] == key for key in keys)


def test_threads_share_a_client(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        visits = client.counter("counters")
        threads = [threading.Thread(target=visits.add, args=("shared",)) for _ in range(30)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert visits.get("shared") == 30


def test_siblings_raise_conflict_until_merged(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        lists = client.table("lists")
        for name in ("ann", "bob"):
            lists.put("conflict", [name])
        item = lists.get("conflict")
        with pytest.raises(Conflict, match="fold="):
            _ = item.value
        with pytest.raises(Conflict, match="fold="):
            lists.update("conflict", lambda names: [*names, "cay"])
        lists.put(
            "conflict",
            sorted(name for names in item.versions for name in names),
            context=item.context,
        )
        assert lists.get("conflict").value == ["ann", "bob"]


def test_delete_loses_to_concurrent_write(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        lists = client.table("lists")
        context = lists.put("deleted", 1)
        lists.put("deleted", 2, context=context)
        lists.delete("deleted", context=context)
        assert lists.get("deleted").value == 2


def test_delete_with_empty_context_is_noop(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        lists = client.table("lists")
        context = lists.get("unseen").context
        lists.put("unseen", 1)
        lists.delete("unseen", context=context)
        assert lists.get("unseen").value == 1


@CALLERS
def test_long_poll_receives_change(caller: type[Caller], cluster: Cluster) -> None:
    async def follow() -> Any:
        client = caller(cluster.endpoints)
        try:
            cursor = await client.call("feed", "cursor")
            first = asyncio.create_task(client.first("feed", "changes", cursor))
            await asyncio.sleep(0.5)
            await client.call("feed", "put", "news", caller.__name__)
            return (await first).value
        finally:
            await client.close()

    assert asyncio.run(follow()) == caller.__name__


def test_sort_key_misuse_errors_include_hint(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        orders = client.table("orders")
        for call_without_sort_key in (
            lambda: orders.get("ada"),
            lambda: orders.put("ada", 1),
            lambda: orders.delete("ada"),
            lambda: orders.operate("ada", {"add": 1}),
            lambda: client.batch([Put("orders", "ada", 1)]),
        ):
            with pytest.raises(Rejected, match=r'like \("ada", "0001"\)') as error:
                call_without_sort_key()
            assert "{" not in error.value.detail
        with pytest.raises(Rejected, match="in tables with sort keys only"):
            next(client.table("lists").list("ada"))
        with pytest.raises(TypeError, match="need a partition key"):
            next(client.table("orders").list(prefix="2026"))


def test_an_update_without_a_result_writes_nothing(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        lists = client.table("lists")
        lists.put("kept", [1])
        with pytest.raises(TypeError, match="returned None"):
            lists.update("kept", lambda value: value.append(2))
        assert lists.get("kept").value == [1]


def test_update_retries_after_too_many_siblings(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        lists = client.table("lists")
        calls = []

        def change(value: Any) -> int:
            calls.append(value)
            if len(calls) == 1:
                # Reach the sibling limit between this update's read and its write.
                for n in range(100):
                    lists.put("full", n)
            return len(calls)

        assert lists.update("full", change, fold=max) == 2
        assert lists.get("full").value == 2
        assert calls == [None, 99]


def test_gets_exceeding_batch_response_limit_are_sent_individually(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        text = "ü" * 500_000
        keys = [f"large{n}" for n in range(20)]
        responses = client.batch([Put("profiles", key, text) for key in keys])
        assert not [response for response in responses if isinstance(response, Rejected)]
        result = client.batch([Get("profiles", key) for key in keys])
        assert [getattr(response, "value", response) for response in result] == [text] * len(keys)


def test_oversized_value_does_not_fail_batch(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        client.make_table("roomy", reconciler="lww", max_value_bytes="16MiB")
        puts = [
            Put("profiles", "before", 1),
            Put("profiles", "large", bytes(2 << 20)),
            Put("profiles", "larger", bytes(3 << 20)),
            Put("roomy", "huge", bytes(13 << 20)),
            Put("profiles", "after", 1),
        ]
        before, large, larger, huge, after = client.batch(puts)
        assert [getattr(element, "code", "") for element in (large, larger)] == ["too_large"] * 2
        assert [type(element) for element in (before, huge, after)] == [str] * 3
        assert client.table("profiles").get("after").exists
        assert len(client.table("roomy").get("huge").value) == 13 << 20
        client.drop_table("roomy")
        client.drop_table("roomy")
        with pytest.raises(Rejected, match="no_such_table"):
            client.table("roomy").get("huge")


def test_pagination_works_in_both_directions(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        orders = client.table("orders")
        numbers = [f"{n:02}" for n in range(10)]
        client.batch([Put("orders", ("pages", number), number) for number in numbers])
        for reverse, expected in ((False, numbers[1:9]), (True, numbers[8:0:-1])):
            options = {"start": "01", "end": "09", "reverse": reverse, "size": 3}
            pages = [orders.page("pages", **options)]
            while pages[-1].next:
                pages.append(orders.page("pages", cursor=pages[-1].next, **options))
            assert [entry.value for page in pages for entry in page] == expected
            assert pages[0].previous is None
            back = pages[-1]
            for page in pages[-2::-1]:
                assert back.previous
                back = orders.page("pages", cursor=back.previous, **options)
                assert [entry.value for entry in back] == [entry.value for entry in page]
            assert back.previous is None
            forward = orders.page("pages", cursor=back.next, **options)
            assert [entry.value for entry in forward] == [entry.value for entry in pages[1]]
            forward = orders.page("pages", cursor=forward.next, **options)
            assert [entry.value for entry in forward] == [entry.value for entry in pages[2]]
        assert len(client.table("orders").page(size=4).entries) == 4


def test_decimals_are_stored_exactly(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        prices = client.table("profiles")
        price = {"price": Decimal("19.90"), "total": Decimal("100")}
        prices.put("price", price)
        prices.update("price", lambda element: element | {"tax": Decimal("3.80")})
        price["tax"] = Decimal("3.80")
        result = [
            prices.get("price").value,
            *(element.value for element in client.batch([Get("profiles", "price")])),
        ]
        result += [entry.value for entry in prices.list() if entry.key == "price"]
        assert [str(element) for element in result] == [str(price)] * 3


def test_proxy_environment_variables_are_ignored(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.delenv("NO_PROXY", raising=False)
    monkeypatch.delenv("no_proxy", raising=False)
    with Client(cluster.endpoints) as client:
        assert client.counter("counters").add("proxied") == 1


SERVERLESS_FUNCTION = """
import asyncio, sys
from kinfold import AsyncClient, Client

plain, waiting, loop = Client(), AsyncClient(), asyncio.new_event_loop()
for line in sys.stdin:
    plain.counter("counters").add("frozen")
    print(loop.run_until_complete(waiting.counter("counters").add("frozen")), flush=True)
loop.run_until_complete(waiting.close())
loop.close()
"""


def test_suspended_process_recovers_from_stale_connections(cluster: Cluster) -> None:
    with subprocess.Popen(
        [sys.executable, "-W", "error", "-c", SERVERLESS_FUNCTION],
        env=os.environ | {"KINFOLD_ENDPOINT": cluster.endpoints[0]},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        bufsize=1,
    ) as function:
        assert function.stdin
        assert function.stdout
        function.stdin.write("call\n")
        assert function.stdout.readline() == "2\n"
        function.send_signal(signal.SIGSTOP)
        # Break all connections while the process is suspended.
        cluster.kill("a")
        cluster.start("a")
        function.stdin.write("call\n")
        function.send_signal(signal.SIGCONT)
        assert function.stdout.readline() == "4\n"


@pytest.mark.parametrize("page", [b"<html>", b'{"detail": "welcome"}', b"[]"])
def test_non_kinfold_server_is_detected(page: bytes) -> None:
    simulation = Simulation("a")
    table = TableCalls(simulation.delivery, "t")
    for steps in (
        table.get("a"),
        table.put("a", 1),
        table.delete("a"),
        table.operate("a", {"add": "apple"}),
        ListPages(simulation.delivery, "t").next(),
        ChangePages(simulation.delivery, "t").next(),
        batch(simulation.delivery, [Get("t", "a")]),
    ):
        with pytest.raises(Rejected, match="not from a kinfold node: check the endpoint"):
            simulation.run(steps, iter([Reply(200, {}, page)]))


def test_unreachable_endpoint_raises_unavailable() -> None:
    endpoint = f"http://127.0.0.1:{free_ports(1)[0]}"
    with Client(endpoint) as client, pytest.raises(Unavailable, match=endpoint):
        client.table("profiles").get("a")


@pytest.fixture
def secure_cluster(tmp_path: Path) -> Iterator[dict[str, Any]]:
    """Starts a cluster with authentication and TLS, and yields its JSON description."""
    command = [BINARY, "dev", "--secure", "--json", "--port-base", "0", "--data-dir", tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL) as nodes:
        try:
            assert nodes.stdout is not None
            yield json.loads(nodes.stdout.readline())
        finally:
            nodes.kill()


def test_secure_cluster_requires_access_key_and_tls(secure_cluster: dict[str, Any]) -> None:
    endpoints = [node["endpoint"] for node in secure_cluster["nodes"]]
    key, ca = Path(secure_cluster["key_file"]).read_text(), secure_cluster["ca"]
    with Client(endpoints, key=key, ca=ca) as client:
        assert client.counter("counters").add("visits") == 1
    with Client(endpoints, ca=ca) as client, pytest.raises(Rejected, match="unauthenticated"):
        client.counter("counters").add("visits")
    with (
        Client(endpoints, key=key) as client,
        pytest.raises(Unavailable, match="CA certificate as `ca=`"),
    ):
        client.counter("counters").add("visits")
    plain = endpoints[0].replace("https", "http")
    with Client(plain, key=key) as client, pytest.raises(Rejected, match="https://"):
        client.counter("counters").add("visits")
