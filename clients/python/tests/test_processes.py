"""Tests connection isolation across processes, threads and event loops. A response must never reach
the wrong caller, even after an interrupted call."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from server import Server, in_child

from kinfold import AsyncClient, Client, KinfoldError


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as server:
        yield server


def test_forked_process_opens_own_connections(server: Server) -> None:
    with Client(server.url) as client:
        table = client.table("t")
        parent_result = table.get("a").value

        def work() -> list[int]:
            with client:
                return [table.get("a").value for _ in range(2)]

        first, second = in_child(work), in_child(work)
        assert len({parent_result, *first, *second}) == 3
        # Closing the client in the child must not close the parent's connection.
        assert table.get("a").value == parent_result


def test_scan_continues_in_both_processes_after_fork(server: Server) -> None:
    with Client(server.url) as client:
        entries = iter(client.table("t").list())
        first = next(entries)
        child_result = in_child(lambda: [(entry.key, entry.value) for entry in entries])
        parent_result = [(entry.key, entry.value) for entry in entries]
        keys = ["0b", "1a", "1b", "2a", "2b"]
        assert [key for key, _ in child_result] == [key for key, _ in parent_result] == keys
        assert {port for _, port in parent_result} == {first.value}
        assert child_result[-1][1] != first.value


def test_client_works_after_fork_during_call(server: Server) -> None:
    with Client(server.url) as client, ThreadPoolExecutor() as threads:
        table = client.table("t")
        slow = threads.submit(table.get, "slow")
        server.slow_request_received.wait()
        child_result = in_child(lambda: table.get("a").value)
        server.release.set()
        assert isinstance(child_result, int)
        assert child_result != slow.result().value


def test_async_client_opens_own_connections_after_fork(server: Server) -> None:
    client, loop = AsyncClient(server.url), asyncio.new_event_loop()

    async def get_port() -> int:
        return int((await client.table("t").get("a")).value)

    parent_result = loop.run_until_complete(get_port())
    for run in (asyncio.run, loop.run_until_complete):
        child_result = in_child(lambda run=run: run(get_port()))
        assert isinstance(child_result, int)
        assert child_result != parent_result
    assert loop.run_until_complete(get_port()) == parent_result
    loop.run_until_complete(client.close())
    loop.close()


def test_each_event_loop_has_connections_of_its_own(server: Server) -> None:
    client = AsyncClient(server.url)
    barrier = threading.Barrier(4)

    async def get_port() -> set[int]:
        table = client.table("t")
        result = {(await table.get("a")).value for _ in range(3)}
        barrier.wait()  # Keep all loops alive so that no port is reused.
        return result

    with ThreadPoolExecutor(4) as threads:
        result = [
            thread.result() for thread in [threads.submit(asyncio.run, get_port()) for _ in "abcd"]
        ]
    assert [len(ports) for ports in result] == [1] * 4
    assert len(set.union(*result)) == 4


def test_alternating_event_loops_reuse_their_connections(server: Server) -> None:
    client, loops = AsyncClient(server.url), [asyncio.new_event_loop() for _ in "ab"]
    result = [
        loop.run_until_complete(client.table("t").get("a")).value for loop in [*loops, *loops]
    ]
    assert result[:2] == result[2:]
    assert result[0] != result[1]
    for loop in loops:
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()


def test_unclosed_client_leaks_no_connections(server: Server) -> None:
    program = f"""
import asyncio, gc
from kinfold import AsyncClient, Client
plain = Client({server.url!r})
plain.table("t").get("a")
client = AsyncClient({server.url!r})
async def read_items():
    await asyncio.gather(*(client.table("t").get("a") for _ in range(5)))
for _ in range(3):
    asyncio.run(read_items())
    gc.collect()
"""
    command = [sys.executable, "-X", "dev", "-W", "error", "-c", program]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


class RequestTimeout(Exception):
    """Simulates the exception with which an application server interrupts a slow request."""


def test_interrupted_call_discards_connection(server: Server) -> None:
    def stop(*_: object) -> None:
        raise RequestTimeout

    def interrupt() -> None:
        server.slow_request_received.wait()
        os.kill(os.getpid(), signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, stop)
    try:
        with Client(server.url) as client:
            table = client.table("t")
            old_port = table.get("a").value
            threading.Thread(target=interrupt).start()
            with pytest.raises(RequestTimeout):
                table.get("slow")
            server.release.set()
            assert table.get("a").value != old_port
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_cancelled_task_discards_connection(server: Server) -> None:
    async def calls() -> None:
        async with AsyncClient(server.url) as client:
            table = client.table("t")
            old_port = (await table.get("a")).value
            task = asyncio.create_task(table.get("slow"))
            await asyncio.to_thread(server.slow_request_received.wait)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            server.release.set()
            assert (await table.get("a")).value != old_port

    asyncio.run(calls())


def test_closed_and_expired_connections_are_replaced(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def calls() -> None:
        async with AsyncClient(server.url) as async_client:
            for client in (None, async_client):
                server.close_after_response = True
                for _ in range(3):
                    await get_port(client)
                server.close_after_response = False
                before = await get_port(client)
                assert await get_port(client) == before
                # Simulate a long suspend, after which a proxy may have dropped the connection.
                now = time.time()
                monkeypatch.setattr(time, "time", lambda now=now: now + 3600)
                assert await get_port(client) != before
                monkeypatch.undo()

    async def get_port(client: AsyncClient | None) -> int:
        if client:
            return int((await client.table("t").get("a")).value)
        return int(sync_client.table("t").get("a").value)

    with Client(server.url) as sync_client:
        asyncio.run(calls())


def test_closed_client_raises(server: Server) -> None:
    client = Client(server.url)
    client.close()
    with pytest.raises(KinfoldError, match="closed"):
        client.table("t").get("a")

    async def call() -> None:
        client = AsyncClient(server.url)
        await client.close()
        await client.table("t").get("a")

    with pytest.raises(KinfoldError, match="closed"):
        asyncio.run(call())
