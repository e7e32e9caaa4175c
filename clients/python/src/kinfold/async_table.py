"""The asynchronous table handle. `Table` documents the methods."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable
from typing import TYPE_CHECKING, Any, Protocol

from .calls import Change as ChangeValue
from .calls import Fold, TableCalls
from .delivery import Delivery
from .items import Change, Entry, Item, Written
from .keys import Key, Part
from .messages import Steps, T
from .options import (
    ListOptions,
    MatchOptions,
    OperateOptions,
    PageOptions,
    PutOptions,
    ReadOptions,
    UpdateOptions,
)
from .pages import ChangePages, ListPages
from .paging import Page, page

if TYPE_CHECKING:
    from typing_extensions import Unpack


class AsyncRun(Protocol):
    def __call__(self, steps: Steps[T], /) -> Awaitable[T]: ...


class AsyncTable:
    """The asyncio equivalent of `Table`."""

    def __init__(self, run: AsyncRun, delivery: Delivery, name: str) -> None:
        self._run = run
        self._delivery = delivery
        self._name = name
        self._calls = TableCalls(delivery, name)

    async def get(self, key: Key, **options: Unpack[ReadOptions]) -> Item:
        """Reads an item: see `Table.get`."""
        return await self._run(self._calls.get(key, **options))

    async def put(self, key: Key, value: Any, **options: Unpack[PutOptions]) -> Written:
        """Writes a value: see `Table.put`."""
        return await self._run(self._calls.put(key, value, **options))

    async def delete(self, key: Key, **options: Unpack[MatchOptions]) -> Written:
        """Deletes an item: see `Table.delete`."""
        return await self._run(self._calls.delete(key, **options))

    async def update(
        self,
        key: Key,
        change: ChangeValue,
        *,
        fold: Fold | None = None,
        **options: Unpack[UpdateOptions],
    ) -> Any:
        """Performs a read-modify-write: see `Table.update`. `change` and `fold` must be synchronous
        functions."""
        return await self._run(self._calls.update(key, change, fold, **options))

    async def operate(self, key: Key, operation: Any, **options: Unpack[OperateOptions]) -> Item:
        """Applies an operation to an item of a data type: see `Table.operate`."""
        return await self._run(self._calls.operate(key, operation, **options))

    async def list(
        self, partition_key: Part | None = None, **options: Unpack[ListOptions]
    ) -> AsyncIterator[Entry]:
        """Iterates over the items of a partition key or table: see `Table.list`."""
        pages = ListPages(self._delivery, self._name, partition_key, **options)
        while pages.more:
            for entry in await self._run(pages.next()):
                yield entry

    async def page(self, partition_key: Part | None = None, **options: Unpack[PageOptions]) -> Page:
        """Returns one page of a scan: see `Table.page`."""
        return await self._run(page(self._delivery, self._name, partition_key, **options))

    async def changes(
        self, cursor: str | None = None, *, wait: str | None = "30s"
    ) -> AsyncIterator[Change]:
        """Iterates over the change feed: see `Table.changes`."""
        pages = ChangePages(self._delivery, self._name, cursor, wait)
        while pages.more:
            for change in await self._run(pages.next()):
                yield change

    async def cursor(self) -> str:
        """Returns the current position of the change feed: see `Table.cursor`."""
        pages = ChangePages(self._delivery, self._name)
        await self._run(pages.next())
        return pages.cursor or ""
