"""The asynchronous table handle. `Table` documents the methods."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol, overload

from .calls import Fold, TableCalls
from .delivery import Delivery
from .hot_keys import HotKeys, read_hot_keys
from .items import Change, Entry, FieldConflict, HistoryRecord, Item, Written
from .keys import Key, Part
from .messages import Steps, T
from .options import (
    Bounds,
    IndexRangeOptions,
    MatchOptions,
    OperateOptions,
    PageOptions,
    PutOptions,
    QueryOptions,
    QuorumOptions,
    RangeOptions,
    ReadOptions,
    UpdateOptions,
)
from .pages import ChangePages, IndexPages, ListPages, count_items
from .paging import Page, index_page, page
from .times import Expiry
from .yjs import YjsAccess, create_token, read_document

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

    @overload
    async def get(self, key: Key, **options: Unpack[ReadOptions]) -> Item: ...
    @overload
    async def get(
        self,
        key: Key,
        *,
        if_none_match: str | Item | None,
        wait: str | None = None,
        **options: Unpack[ReadOptions],
    ) -> Item | None: ...
    async def get(
        self,
        key: Key,
        *,
        if_none_match: str | Item | None = None,
        wait: str | None = None,
        **options: Unpack[ReadOptions],
    ) -> Item | None:
        """See `Table.get`."""
        return await self._run(self._calls.get_if_changed(key, if_none_match, wait, **options))

    async def explain(self, key: Key, **options: Unpack[QuorumOptions]) -> dict[str, Any]:
        """See `Table.explain`."""
        return await self._run(self._calls.explain(key, **options))

    async def hot_keys(self, *, timeout_ms: int | None = None) -> HotKeys:
        """See `Table.hot_keys`."""
        return await self._run(read_hot_keys(self._delivery, self._name, timeout_ms))

    async def yjs_token(
        self, room: str, access: YjsAccess, *, expires: Expiry | None = None
    ) -> str:
        """See `Table.yjs_token`."""
        return await self._run(create_token(self._delivery, self._name, room, access, expires))

    async def yjs_document(self, room: str) -> bytes:
        """See `Table.yjs_document`."""
        return await self._run(read_document(self._calls, room))

    async def yjs_apply(self, room: str, update: bytes) -> None:
        """See `Table.yjs_apply`."""
        await self._run(self._calls.operate(room, bytes(update), minimal=True))

    async def put(self, key: Key, value: Any, **options: Unpack[PutOptions]) -> Written:
        """Writes a value: see `Table.put`."""
        return await self._run(self._calls.put(key, value, **options))

    async def put_and_get(self, key: Key, value: Any, **options: Unpack[PutOptions]) -> Item:
        """See `Table.put_and_get`."""
        return await self._run(self._calls.put_and_get(key, value, **options))

    async def delete(self, key: Key, **options: Unpack[MatchOptions]) -> Written:
        """Deletes an item: see `Table.delete`."""
        return await self._run(self._calls.delete(key, **options))

    async def update(
        self,
        key: Key,
        change: Callable[[Any], T],
        *,
        fold: Fold | None = None,
        **options: Unpack[UpdateOptions],
    ) -> T:
        """Performs a read-modify-write: see `Table.update`. `change` and `fold` must be synchronous
        functions."""
        return await self._run(self._calls.update(key, change, fold, **options))

    async def operate(
        self, key: Key, operation: Any, *, minimal: bool = False, **options: Unpack[OperateOptions]
    ) -> Item:
        """Applies an operation to an item of a data type: see `Table.operate`."""
        return await self._run(self._calls.operate(key, operation, minimal=minimal, **options))

    async def patch(
        self, key: Key, patch: Any, *, minimal: bool = False, **options: Unpack[OperateOptions]
    ) -> Item:
        """Changes a JSON document: see `Table.patch`."""
        return await self._run(self._calls.patch(key, patch, minimal=minimal, **options))

    async def conflicts(
        self, key: Key, **options: Unpack[QuorumOptions]
    ) -> Sequence[FieldConflict]:
        """See `Table.conflicts`."""
        return await self._run(self._calls.conflicts(key, **options))

    async def list(
        self, partition_key: Part | None = None, *, page: int = 100, **options: Unpack[Bounds]
    ) -> AsyncIterator[Entry]:
        """Iterates over the items of a partition key or table: see `Table.list`."""
        pages = ListPages(self._delivery, self._name, partition_key, **options)
        while pages.more:
            for entry in await self._run(pages.next(page)):
                yield entry

    async def page(self, partition_key: Part | None = None, **options: Unpack[PageOptions]) -> Page:
        """Returns one page of a scan: see `Table.page`."""
        return await self._run(page(self._delivery, self._name, partition_key, **options))

    async def query(
        self, index: str, value: Any = None, *, page: int = 100, **options: Unpack[QueryOptions]
    ) -> AsyncIterator[Entry]:
        """See `Table.query`."""
        pages = IndexPages(self._delivery, self._name, index, value, **options)
        while pages.more:
            for entry in await self._run(pages.next(page)):
                yield entry

    async def query_page(
        self,
        index: str,
        value: Any = None,
        *,
        size: int = 100,
        cursor: str | None = None,
        **options: Unpack[QueryOptions],
    ) -> Page:
        """See `Table.query_page`."""
        pages = IndexPages(self._delivery, self._name, index, value, cursor, **options)
        return await self._run(index_page(pages, size))

    @overload
    async def count(
        self, partition_key: Part | None = None, **options: Unpack[RangeOptions]
    ) -> int: ...
    @overload
    async def count(
        self,
        partition_key: Part | None = None,
        *,
        index: str,
        value: Any = None,
        **options: Unpack[IndexRangeOptions],
    ) -> int: ...
    async def count(
        self,
        partition_key: Part | None = None,
        *,
        index: str | None = None,
        value: Any = None,
        **options: Any,
    ) -> int:
        """Counts the items of a scan or query: see `Table.count`."""
        steps = count_items(self._delivery, self._name, partition_key, index, value, **options)
        return await self._run(steps)

    async def changes(
        self, cursor: str | None = None, *, wait: str | None = "30s", page: int | None = None
    ) -> AsyncIterator[Change]:
        """Iterates over the change feed: see `Table.changes`."""
        pages = ChangePages(self._delivery, self._name, cursor, wait, page)
        while pages.more:
            for change in await self._run(pages.next()):
                yield change

    async def cursor(self) -> str:
        """Returns the current position of the change feed: see `Table.cursor`."""
        pages = ChangePages(self._delivery, self._name)
        await self._run(pages.next())
        return pages.cursor or ""

    async def history(
        self, cursor: str | None = None, *, wait: str | None = "30s", page: int | None = None
    ) -> AsyncIterator[HistoryRecord]:
        """See `Table.history`."""
        pages = ChangePages(self._delivery, self._name, cursor, wait, page)
        while pages.more:
            for record in await self._run(pages.next_records()):
                yield record

    async def history_cursor(self) -> str:
        """See `Table.history_cursor`."""
        pages = ChangePages(self._delivery, self._name)
        await self._run(pages.next_records())
        return pages.cursor or ""
