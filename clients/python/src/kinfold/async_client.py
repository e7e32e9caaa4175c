"""The asyncio client."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import Any

from .async_datatypes import AsyncCart, AsyncCounter, AsyncMap, AsyncSet
from .async_table import AsyncTable
from .batch import BatchRequest, BatchResult, Check, batch
from .definitions import drop_table, ensure_table, make_table, read_tables
from .delivery import Delivery
from .endpoints import endpoints as read_endpoints
from .errors import Closed
from .items import Item, Written
from .messages import Outcome, Pause, Send, Spawn, Steps, T
from .raw import Response, send_raw
from .streams import LoopPools, RequestGroup
from .targets import targets
from .transactions import MAX_RUNS, AsyncTransaction, AsyncWork, atomic_batch, commit


class AsyncClient:
    """The asyncio equivalent of `Client`. Await its calls, and iterate over scans and change feeds
    with `async for`.

    Several event loops may share a client, even across threads. Each loop has its own connections,
    which close when the loop shuts down.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        key: str | None = None,
        ca: str | None = None,
        timeout: float = 10.0,
    ) -> None:
        urls = read_endpoints(endpoints)
        self._loops = LoopPools(targets(urls, key, ca))
        self._delivery = Delivery(urls, timeout)
        self._background_tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def table(self, name: str) -> AsyncTable:
        """See `Client.table`."""
        return AsyncTable(self._run, self._delivery, name)

    def cart(self, name: str) -> AsyncCart:
        """Returns a handle to an `or-cart` table."""
        return AsyncCart(self.table(name))

    def counter(self, name: str) -> AsyncCounter:
        """Returns a handle to a `pn-counter` table or a strict `counter` table."""
        return AsyncCounter(self.table(name))

    def set(self, name: str) -> AsyncSet:
        """Returns a handle to an `or-set` table."""
        return AsyncSet(self.table(name))

    def map(self, name: str) -> AsyncMap:
        """Returns a handle to an `lww-map` table."""
        return AsyncMap(self.table(name))

    async def tables(self) -> dict[str, dict[str, Any]]:
        """See `Client.tables`."""
        return await self._run(read_tables(self._delivery))

    async def ensure_table(self, name: str, *, confirm: bool = False, **settings: Any) -> None:
        """See `Client.ensure_table`."""
        await self._run(ensure_table(self._delivery, name, settings, confirm))

    async def make_table(self, name: str, *, confirm: bool = False, **settings: Any) -> None:
        """See `Client.make_table`."""
        await self._run(make_table(self._delivery, name, settings, confirm))

    async def drop_table(self, name: str) -> None:
        """See `Client.drop_table`."""
        await self._run(drop_table(self._delivery, name))

    async def batch(
        self, asks: Iterable[BatchRequest], *, timeout_ms: int | None = None
    ) -> list[BatchResult]:
        """See `Client.batch`."""
        return await self._run(batch(self._delivery, asks, timeout_ms))

    async def transact(self, work: AsyncWork[T]) -> T:
        """See `Client.transact`. `work` is a coroutine function, and awaits `t.get`."""
        for runs in range(1, MAX_RUNS + 1):
            transaction = AsyncTransaction(self._run, self._delivery)
            result = await work(transaction)
            if await self._run(commit(self._delivery, transaction, runs)):
                break
        return result

    async def atomic_batch(
        self,
        requests: Iterable[BatchRequest | Check],
        *,
        idempotency_key: str | None = None,
        timeout_ms: int | None = None,
    ) -> list[Item | Written]:
        """See `Client.atomic_batch`."""
        return await self._run(atomic_batch(self._delivery, requests, idempotency_key, timeout_ms))

    async def request(
        self, method: str, path: str, body: Any = None, *, headers: Mapping[str, str] | None = None
    ) -> Response:
        """See `Client.request`."""
        return await self._run(send_raw(self._delivery, method, path, body, headers))

    async def close(self) -> None:
        """Closes the connections of this process."""
        self._is_closed = True
        loop = asyncio.get_running_loop()
        tasks = [task for task in self._background_tasks if task.get_loop() is loop]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._loops.close()
        # Transports close on the next iteration of the event loop.
        await asyncio.sleep(0)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def _run(self, steps: Steps[T]) -> T:
        """Executes a call's I/O steps and returns its result."""
        if self._is_closed:
            raise Closed
        outcome: Outcome = None
        requests = RequestGroup(await self._loops.current())
        try:
            while True:
                step = steps.send(outcome)
                outcome = None
                if isinstance(step, Send):
                    outcome = await requests.execute(step)
                elif isinstance(step, Pause):
                    await asyncio.sleep(step.seconds)
                elif isinstance(step, Spawn):
                    # The event loop holds only weak references to its tasks.
                    task = asyncio.create_task(self._run(step.steps))
                    self._background_tasks.add(task)
                    task.add_done_callback(self._background_tasks.discard)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            requests.cancel_all()
