"""Measures the CPU cost of a get with `AsyncClient`, aiohttp and `Client`. See clients/bench."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

import aiohttp

from kinfold import AsyncClient, Client

CONCURRENCY = 100
CALLS = 40
"""Number of sequential calls per worker."""
ROUNDS = 7
PATH = "/v1/tables/profiles/items/cost"


async def cpu_per_call(get: Callable[[], Awaitable[object]]) -> float:
    """Returns the CPU time per call, in microseconds."""

    async def calls() -> None:
        for _ in range(CALLS):
            await get()

    started_at = time.process_time()
    await asyncio.gather(*(calls() for _ in range(CONCURRENCY)))
    return (time.process_time() - started_at) / CONCURRENCY / CALLS * 1e6


def cpu_per_threaded_call(client: Client) -> float:
    """Returns the CPU microseconds per call of the synchronous client, one thread per worker."""

    def calls(_: int) -> None:
        for _ in range(CALLS):
            client.table("profiles").get("cost")

    with ThreadPoolExecutor(CONCURRENCY) as threads:
        started_at = time.process_time()
        list(threads.map(calls, range(CONCURRENCY)))
        return (time.process_time() - started_at) / CONCURRENCY / CALLS * 1e6


async def main() -> None:
    endpoints = itertools.cycle(os.environ["KINFOLD_ENDPOINT"].split(","))
    connector = aiohttp.TCPConnector(limit=0)
    async with AsyncClient() as client, aiohttp.ClientSession(connector=connector) as session:
        table = client.table("profiles")

        async def aiohttp_get() -> object:
            async with session.get(next(endpoints) + PATH) as response:
                return await response.json()

        for round_index in range(ROUNDS + 1):
            async_cost, baseline_cost = (
                await cpu_per_call(lambda: table.get("cost")),
                await cpu_per_call(aiohttp_get),
            )
            with Client() as sync_client:
                threads = cpu_per_threaded_call(sync_client)
            if round_index:  # The first round warms up the connections.
                print(async_cost, baseline_cost, threads, flush=True)


asyncio.run(main())
