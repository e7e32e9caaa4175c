"""The synchronous table handle."""

from __future__ import annotations

from collections.abc import Iterator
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

    def get(self, key: Key, **options: Unpack[ReadOptions]) -> Item:
        """Reads an item. If the item does not exist, its `value` is None.

        Options: `r`, `quorum`.
        """
        return self._run(self._calls.get(key, **options))

    def put(self, key: Key, value: Any, **options: Unpack[PutOptions]) -> Written:
        """Writes a string, bytes or a JSON-serializable value. Returns the causal context for the
        next write, which in strict tables also has `.etag` and `.version`.

        In an eventual table, the write replaces only the siblings that `context` covers. Without a
        context it replaces nothing, so a table without a reconciler gains a sibling.

        In a strict table, the write replaces the current value. `if_match` requires the item to
        have the given ETag, and `if_absent=True` requires that it does not exist. An unmet
        condition raises `PreconditionFailed`.

        Options: `context`, `expires` ("30d", "never", a timedelta or a datetime), `content_type`,
        `if_match`, `if_absent`, `w`, `quorum`, `idempotency_key`.
        """
        return self._run(self._calls.put(key, value, **options))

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
        change: ChangeValue,
        *,
        fold: Fold | None = None,
        **options: Unpack[UpdateOptions],
    ) -> Any:
        """Performs a read-modify-write and returns the new value.

        `change` receives the current value, or None if the item does not exist, and returns the new
        value. It may be called more than once.

        In a table without a reconciler, concurrent updates create siblings. `fold` merges a list of
        their values into one; without `fold`, siblings raise `Conflict`. In an `lww` table,
        concurrent updates can overwrite each other. Use `lww-map` or a table without a reconciler
        to avoid lost updates.

        The item keeps its expiry time unless `expires` is given.

        Options: `expires`, `content_type`, `w`.
        """
        return self._run(self._calls.update(key, change, fold, **options))

    def operate(self, key: Key, operation: Any, **options: Unpack[OperateOptions]) -> Item:
        """Applies a data type operation, such as `{"add": 1}`, and returns the updated item.

        Options: `expires`, `w`, `quorum`, `idempotency_key`.
        """
        return self._run(self._calls.operate(key, operation, **options))

    def list(
        self, partition_key: Part | None = None, **options: Unpack[ListOptions]
    ) -> Iterator[Entry]:
        """Iterates over the items of a partition key in bytewise sort key order. Without a
        partition key, scans the whole table in unspecified order.

        Options: `prefix`, `start` (inclusive) and `end` (exclusive) restrict the sort keys,
        `reverse` inverts the order, and `page` sets the items per request (up to 1,000).
        """
        pages = ListPages(self._delivery, self._name, partition_key, **options)
        while pages.more:
            yield from self._run(pages.next())

    def page(self, partition_key: Part | None = None, **options: Unpack[PageOptions]) -> Page:
        """Returns one page of the items that `list` would return.

        Options: the bounds of `list`, `size` and `cursor`. The cursor is the `.next` or `.previous`
        of a page that was fetched with otherwise identical arguments.
        """
        return self._run(page(self._delivery, self._name, partition_key, **options))

    def changes(self, cursor: str | None = None, *, wait: str | None = "30s") -> Iterator[Change]:
        """Iterates over the current state of the items that changed since `cursor`. The table must
        have its change feed enabled.

        Without a cursor, the feed starts when iteration starts. The cursor "start" selects the
        oldest retained change.

        `wait` is the long-poll duration, up to one minute. Iteration continues indefinitely unless
        `wait` is None, in which case it stops once it has caught up.
        """
        pages = ChangePages(self._delivery, self._name, cursor, wait)
        while pages.more:
            yield from self._run(pages.next())

    def cursor(self) -> str:
        """Returns the current position of the change feed. To synchronize a copy of the table, get
        a cursor, scan the table, then pass the cursor to `changes`."""
        pages = ChangePages(self._delivery, self._name)
        self._run(pages.next())
        return pages.cursor or ""
