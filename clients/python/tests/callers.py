"""Adapters that give both clients one async interface, so that tests can run against either."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from kinfold import AsyncClient, Client


class SyncCaller:
    """Runs each call of the synchronous `Client` in a thread."""

    def __init__(self, endpoints: Sequence[str], **options: Any) -> None:
        self.client = Client(endpoints, **options)

    async def call(self, table: str, name: str, *values: Any, **options: Any) -> Any:
        return await asyncio.to_thread(getattr(self.client.table(table), name), *values, **options)

    async def count(self, params: dict[str, Any], name: str, key: Any, **options: Any) -> int:
        """Calls the counter's `set` or `add`."""
        call = getattr(self.client.counter(params["table"]), name)
        return int(await asyncio.to_thread(call, key, params[name], **options))

    async def clear(self, table: str, key: Any, **options: Any) -> dict[str, int]:
        return await asyncio.to_thread(self.client.cart(table).clear, key, **options)

    async def apply(self, handle: Any, *values: Any, **options: Any) -> Any:
        return await asyncio.to_thread(handle.apply, *values, **options)

    async def all(self, table: str, name: str, *values: Any, **options: Any) -> list[Any]:
        """Calls a method that returns an iterator, and collects its elements."""
        iterator = getattr(self.client.table(table), name)(*values, **options)
        return await asyncio.to_thread(list, iterator)

    async def first(self, table: str, name: str, *values: Any, **options: Any) -> Any:
        """Calls a method that returns an iterator, and returns its first element."""
        iterator = getattr(self.client.table(table), name)(*values, **options)
        return await asyncio.to_thread(next, iterator)

    async def batch(self, requests: Sequence[Any]) -> list[Any]:
        return await asyncio.to_thread(self.client.batch, requests)

    async def call_client(self, name: str, *values: Any, **options: Any) -> Any:
        return await asyncio.to_thread(getattr(self.client, name), *values, **options)

    async def transact(self, reads: Sequence[Any], writes: Sequence[Any]) -> list[Any]:
        def work(transaction: Any) -> list[Any]:
            for read in reads:
                transaction.get(**read)
            return [transaction.write(request) for request in writes]

        return [pending.result for pending in await self.call_client("transact", work)]

    async def close(self) -> None:
        self.client.close()


class AsyncCaller:
    """Calls `AsyncClient`."""

    def __init__(self, endpoints: Sequence[str], **options: Any) -> None:
        self.client = AsyncClient(endpoints, **options)

    async def call(self, table: str, name: str, *values: Any, **options: Any) -> Any:
        return await getattr(self.client.table(table), name)(*values, **options)

    async def count(self, params: dict[str, Any], name: str, key: Any, **options: Any) -> int:
        call = getattr(self.client.counter(params["table"]), name)
        return int(await call(key, params[name], **options))

    async def clear(self, table: str, key: Any, **options: Any) -> dict[str, int]:
        return await self.client.cart(table).clear(key, **options)

    async def apply(self, handle: Any, *values: Any, **options: Any) -> Any:
        return await handle.apply(*values, **options)

    async def all(self, table: str, name: str, *values: Any, **options: Any) -> list[Any]:
        iterator = getattr(self.client.table(table), name)(*values, **options)
        return [element async for element in iterator]

    async def first(self, table: str, name: str, *values: Any, **options: Any) -> Any:
        return await anext(getattr(self.client.table(table), name)(*values, **options))

    async def batch(self, requests: Sequence[Any]) -> list[Any]:
        return await self.client.batch(requests)

    async def call_client(self, name: str, *values: Any, **options: Any) -> Any:
        return await getattr(self.client, name)(*values, **options)

    async def transact(self, reads: Sequence[Any], writes: Sequence[Any]) -> list[Any]:
        async def work(transaction: Any) -> list[Any]:
            for read in reads:
                await transaction.get(**read)
            return [transaction.write(request) for request in writes]

        return [pending.result for pending in await self.call_client("transact", work)]

    async def close(self) -> None:
        await self.client.close()


Caller = SyncCaller | AsyncCaller
