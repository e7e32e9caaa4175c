"""The synchronous table handle."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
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


class Run(Protocol):
    def __call__(self, steps: Steps[T], /) -> T: ...


class Table:
    """A handle to a table. A key is a string or bytes, or a `(partition key, sort key)` tuple in a
    table with sort keys."""

    def __init__(self, run: Run, delivery: Delivery, name: str) -> None:
        self._run = run
        self._delivery = delivery
        self._name = name
        self._calls = TableCalls(delivery, name)

    @overload
    def get(self, key: Key, **options: Unpack[ReadOptions]) -> Item: ...
    @overload
    def get(
        self,
        key: Key,
        *,
        if_none_match: str | Item | None,
        wait: str | None = None,
        **options: Unpack[ReadOptions],
    ) -> Item | None: ...
    def get(
        self,
        key: Key,
        *,
        if_none_match: str | Item | None = None,
        wait: str | None = None,
        **options: Unpack[ReadOptions],
    ) -> Item | None:
        """Reads an item. If the item does not exist, its `value` is None.

        With `if_none_match`, returns None if the item still has that ETag. In a strict table,
        `wait` (such as "30s", up to one minute) first waits for the item to change.

        Options: `r`, `quorum`, `stale`, `siblings`, `if_match`, `timeout_ms`.
        """
        return self._run(self._calls.get_if_changed(key, if_none_match, wait, **options))

    def explain(self, key: Key, **options: Unpack[QuorumOptions]) -> dict[str, Any]:
        """Explains a read: which replicas responded, and how their siblings were merged."""
        return self._run(self._calls.explain(key, **options))

    def hot_keys(self, *, timeout_ms: int | None = None) -> HotKeys:
        """Returns the partition keys that got at least 1% of the table's recent requests.
        `timeout_ms` limits the wait for each node."""
        return self._run(read_hot_keys(self._delivery, self._name, timeout_ms))

    def yjs_token(self, room: str, access: YjsAccess, *, expires: Expiry | None = None) -> str:
        """Returns a token with which `y-websocket` opens one room, by default for an hour."""
        return self._run(create_token(self._delivery, self._name, room, access, expires))

    def yjs_document(self, room: str) -> bytes:
        """Returns a Yjs document as one update, which is empty if the item does not exist."""
        return self._run(read_document(self._calls, room))

    def yjs_apply(self, room: str, update: bytes) -> None:
        """Stores a Yjs update, which then reaches the room's clients."""
        self._run(self._calls.operate(room, bytes(update), minimal=True))

    def put(self, key: Key, value: Any, **options: Unpack[PutOptions]) -> Written:
        """Writes a string, bytes or a JSON-serializable value. Returns the causal context for the
        next write, which in strict tables also has `.etag` and `.version`.

        In an eventual table, the write replaces only the siblings that `context` covers. Without a
        context it replaces nothing, so a table without a reconciler gains a sibling.

        Without a context, a write to an existing text or list, or one that omits a field of a JSON
        document, is rejected with the code `precondition_required`. `replace=True` overwrites the
        version that the node reads.

        In a text or list, the error code `stored_before` means that the edit was stored but has no
        context to continue from. Do not repeat the edit: read the item for a new context.

        In a strict table, the write replaces the current value. `if_match` requires the item to
        have the given ETag, and `if_absent=True` requires that it does not exist. An unmet
        condition raises `PreconditionFailed`.

        Options: `context`, `expires` ("30d", "never", a timedelta or a datetime), `content_type`,
        `replace`, `if_match`, `if_absent`, `w`, `quorum`, `idempotency_key`.
        """
        return self._run(self._calls.put(key, value, **options))

    def put_and_get(self, key: Key, value: Any, **options: Unpack[PutOptions]) -> Item:
        """Writes like `put`, and returns the item merged with any concurrent writes."""
        return self._run(self._calls.put_and_get(key, value, **options))

    def delete(self, key: Key, **options: Unpack[MatchOptions]) -> Written:
        """Deletes the siblings that `context` covers, or the current item if no context is given.
        Returns the causal context for the next write. Deleting a missing item succeeds.

        In a strict table, `if_match` raises `PreconditionFailed` unless the item has that ETag.

        Options: `context`, `if_match`, `w`, `quorum`, `idempotency_key`.
        """
        return self._run(self._calls.delete(key, **options))

    def update(
        self,
        key: Key,
        change: Callable[[Any], T],
        *,
        fold: Fold | None = None,
        **options: Unpack[UpdateOptions],
    ) -> T:
        """Performs a read-modify-write and returns the new value.

        `change` receives the current value, or None if the item does not exist, and returns the new
        value. It may be called more than once.

        In a table without a reconciler, concurrent updates create siblings. `fold` merges a list of
        their values into one; without `fold`, siblings raise `Conflict`. In an `lww` table,
        concurrent updates can overwrite each other. Use `json`, which merges them by field,
        to avoid lost updates.

        The item keeps its expiry time unless `expires` is given, and the numbers that `change`
        leaves alone keep their digits.

        Options: `expires`, `content_type`, `w`.
        """
        return self._run(self._calls.update(key, change, fold, **options))

    def operate(
        self, key: Key, operation: Any, *, minimal: bool = False, **options: Unpack[OperateOptions]
    ) -> Item:
        """Applies a data type operation, such as `{"add": 1}`, and returns the updated item.

        The result has no value if `minimal` is set or the access key lacks read permission. In a
        text or list, positions refer to the version that `context` covers.

        With `minimal`, the result's context describes the caller's edited text or list; see `put`
        for `stored_before`. For other data types, it covers nothing that the caller has not read,
        so read the item before a `clear` or `delete`.

        Options: `if_match` and `if_absent` (see `put`), `context`, `expires`, `w`, `quorum`,
        `idempotency_key`.
        """
        return self._run(self._calls.operate(key, operation, minimal=minimal, **options))

    def patch(
        self, key: Key, patch: Any, *, minimal: bool = False, **options: Unpack[OperateOptions]
    ) -> Item:
        """Changes a JSON document and returns the result. A dict is a merge patch (RFC 7396), in
        which None removes a field. A list is a JSON Patch (RFC 6902), whose indexes refer to the
        version of `context`. The options are those of `operate`."""
        return self._run(self._calls.patch(key, patch, minimal=minimal, **options))

    def conflicts(self, key: Key, **options: Unpack[QuorumOptions]) -> Sequence[FieldConflict]:
        """Returns the conflicts of a JSON document. An absent item has none."""
        return self._run(self._calls.conflicts(key, **options))

    def list(
        self, partition_key: Part | None = None, *, page: int = 100, **options: Unpack[Bounds]
    ) -> Iterator[Entry]:
        """Iterates over the items of a partition key in bytewise sort key order. Without a
        partition key, scans the whole table in unspecified order.

        With `filter`, the server returns only the items that meet a PartiQL condition. `params` has
        one value for each `?`: `list(filter="value.total > ?", params=[100])`.

        Options: `prefix`, `start` (inclusive) and `end` (exclusive) restrict the sort keys,
        `reverse` inverts the order, and `page` sets the items per request (up to 1,000). Also
        `keys_only`, `siblings`, `segment`, `background`, `r`, `quorum` and `timeout_ms`.
        """
        pages = ListPages(self._delivery, self._name, partition_key, **options)
        while pages.more:
            yield from self._run(pages.next(page))

    def page(self, partition_key: Part | None = None, **options: Unpack[PageOptions]) -> Page:
        """Returns one page of the items that `list` would return.

        Options: the bounds and filter of `list`, `size` and `cursor`. The cursor is the `.next` or
        `.previous` of a page that was fetched with otherwise identical arguments.
        """
        return self._run(page(self._delivery, self._name, partition_key, **options))

    def query(
        self, index: str, value: Any = None, *, page: int = 100, **options: Unpack[QueryOptions]
    ) -> Iterator[Entry]:
        """Iterates over the items that have `value` in a secondary index, ordered by its sort
        field. Values are typed: "42" does not match 42. A global index is eventually consistent.

        A local index needs `partition_key`. If it has a single field, `value` is optional.

        Options: `prefix`, `start` (inclusive) and `end` (exclusive) restrict the sort field. Also
        `filter` and `params` (see `list`), `reverse`, `keys_only`, `background`, `timeout_ms` and
        `page` (items per request).
        """
        pages = IndexPages(self._delivery, self._name, index, value, **options)
        while pages.more:
            yield from self._run(pages.next(page))

    def query_page(
        self,
        index: str,
        value: Any = None,
        *,
        size: int = 100,
        cursor: str | None = None,
        **options: Unpack[QueryOptions],
    ) -> Page:
        """Returns one page of a `query`. `cursor` is the `.next` of the previous page."""
        pages = IndexPages(self._delivery, self._name, index, value, cursor, **options)
        return self._run(index_page(pages, size))

    @overload
    def count(self, partition_key: Part | None = None, **options: Unpack[RangeOptions]) -> int: ...
    @overload
    def count(
        self,
        partition_key: Part | None = None,
        *,
        index: str,
        value: Any = None,
        **options: Unpack[IndexRangeOptions],
    ) -> int: ...
    def count(
        self,
        partition_key: Part | None = None,
        *,
        index: str | None = None,
        value: Any = None,
        **options: Any,
    ) -> int:
        """Counts the items that `list` would return, or with `index` those that `query` would.

        The server reads the items page by page, so the time grows with their number, and the result
        is not a snapshot.

        Options: `filter`, `params`, `prefix`, `start`, `end`, `background` and `timeout_ms`.
        Without an index, also `segment`, `r` and `quorum`.
        """
        steps = count_items(self._delivery, self._name, partition_key, index, value, **options)
        return self._run(steps)

    def changes(
        self, cursor: str | None = None, *, wait: str | None = "30s", page: int | None = None
    ) -> Iterator[Change]:
        """Iterates over the current state of the items that changed since `cursor`. The table must
        have its change feed enabled.

        Without a cursor, the feed starts when iteration starts. The cursor "start" selects the
        oldest retained change.

        `wait` is the long-poll duration, up to one minute. Iteration continues indefinitely unless
        `wait` is None, in which case it stops once it has caught up. `page` is the page size.
        """
        pages = ChangePages(self._delivery, self._name, cursor, wait, page)
        while pages.more:
            yield from self._run(pages.next())

    def cursor(self) -> str:
        """Returns the current position of the change feed. To synchronize a copy of the table, get
        a cursor, scan the table, then pass the cursor to `changes`."""
        pages = ChangePages(self._delivery, self._name)
        self._run(pages.next())
        return pages.cursor or ""

    def history(
        self, cursor: str | None = None, *, wait: str | None = "30s", page: int | None = None
    ) -> Iterator[HistoryRecord]:
        """Iterates over every change to a strict table with `history`, in order for each item. The
        arguments are those of `changes`, but their cursors are not interchangeable."""
        pages = ChangePages(self._delivery, self._name, cursor, wait, page)
        while pages.more:
            yield from self._run(pages.next_records())

    def history_cursor(self) -> str:
        """Returns the current position of the history, for `history`."""
        pages = ChangePages(self._delivery, self._name)
        self._run(pages.next_records())
        return pages.cursor or ""
