"""Page-by-page readers for scans, index queries, the change feed and the history."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from .delivery import Delivery
from .errors import Rejected, error_from_reply, json_body
from .items import Change, Entry, HistoryRecord, Item, entry_fields, item_fields
from .keys import Part, part, table_path, with_query
from .keys import segment as path_segment
from .messages import Reply, Request, Steps
from .options import Quorum
from .times import seconds
from .values import to_json


class ItemPages:
    """Fetches or counts the pages of a scan or query. `more` is false after the last page. An
    earlier page can be short or empty."""

    def __init__(
        self,
        delivery: Delivery,
        table: str,
        partition_key: bytes | None,
        path: str,
        query: Mapping[str, object],
        cursor: str | None,
    ) -> None:
        self._delivery = delivery
        self._table = table
        self._key = partition_key
        self._path = path
        self._query = query
        self.cursor = cursor
        self.more = True

    def next(self, limit: int = 100) -> Steps[list[Entry]]:
        """Fetches the next page, with at most `limit` items."""
        body = yield from self._fetch(limit=limit)
        return [Entry(**entry_fields(item)) for item in body["items"]]

    def count(self) -> Steps[int]:
        """Counts the items of all remaining pages."""
        total = 0
        while self.more:
            body = yield from self._fetch(count=True)
            total += body["count"]
        return total

    def _fetch(self, **limit_or_count: object) -> Steps[Mapping[str, Any]]:
        path = with_query(self._path, **limit_or_count, **self._query, cursor=self.cursor)
        request = Request("GET", path, table=self._table, partition_key=self._key)
        body = yield from _fetch_page(self._delivery, request)
        self.cursor = body["cursor"]
        self.more = self.cursor is not None
        return body


class ListPages(ItemPages):
    """The pages of a scan or range query."""

    def __init__(
        self,
        delivery: Delivery,
        table: str,
        partition_key: Part | None = None,
        prefix: Part | None = None,
        start: Part | None = None,
        end: Part | None = None,
        reverse: bool = False,
        cursor: str | None = None,
        *,
        filter: str | None = None,
        params: Sequence[Any] | None = None,
        keys_only: bool = False,
        background: bool = False,
        siblings: bool = False,
        segment: str | None = None,
        r: Quorum | None = None,
        quorum: str | None = None,
        timeout_ms: int | None = None,
    ) -> None:
        if partition_key is None and (prefix, start, end, reverse) != (None, None, None, False):
            raise TypeError("prefix, start, end and reverse need a partition key")
        key = None if partition_key is None else part(partition_key)
        suffix = "" if key is None else f"/{path_segment(key)}"
        query = {
            "prefix": prefix,
            "start": start,
            "end": end,
            "reverse": "true" if reverse else None,
            "filter": filter,
            **_as_json(params=params),
            "keys_only": keys_only or None,
            "background": background or None,
            "siblings": siblings or None,
            "segment": segment,
            "r": r,
            "quorum": quorum,
            "timeout_ms": timeout_ms,
        }
        super().__init__(delivery, table, key, table_path(table, f"/items{suffix}"), query, cursor)


class IndexPages(ItemPages):
    """The pages of an index query."""

    def __init__(
        self,
        delivery: Delivery,
        table: str,
        index: str,
        value: Any,
        cursor: str | None = None,
        *,
        partition_key: Part | None = None,
        prefix: Any = None,
        start: Any = None,
        end: Any = None,
        reverse: bool = False,
        filter: str | None = None,
        params: Sequence[Any] | None = None,
        keys_only: bool = False,
        background: bool = False,
        timeout_ms: int | None = None,
    ) -> None:
        key = None if partition_key is None else part(partition_key)
        suffix = "" if value is None else f"/{path_segment(to_json(value))}"
        path = table_path(table, f"/indexes/{path_segment(part(index))}{suffix}")
        query = {
            **_as_json(prefix=prefix, start=start, end=end, params=params),
            "filter": filter,
            "partition_key": key,
            "reverse": reverse or None,
            "keys_only": keys_only or None,
            "background": background or None,
            "timeout_ms": timeout_ms,
        }
        super().__init__(delivery, table, key, path, query, cursor)


def count_items(
    delivery: Delivery,
    table: str,
    partition_key: Part | None,
    index: str | None,
    value: Any,
    **options: Any,
) -> Steps[int]:
    """Counts the items of an index query, or without `index` those of a scan or range query."""
    if index is not None:
        pages = IndexPages(delivery, table, index, value, partition_key=partition_key, **options)
        return pages.count()
    if value is not None:
        raise TypeError("value needs an index")
    return ListPages(delivery, table, partition_key, **options).count()


def _as_json(**parameters: object) -> dict[str, bytes]:
    """Encodes query parameters as JSON, omitting those that are None."""
    return {name: to_json(value) for name, value in parameters.items() if value is not None}


class ChangePages:
    """Fetches change feed pages from a cursor, or from now. `more` is false when iteration ends."""

    def __init__(
        self,
        delivery: Delivery,
        table: str,
        cursor: str | None = None,
        wait: str | None = None,
        page: int | None = None,
    ) -> None:
        self._delivery = delivery
        self._table = table
        self._path = table_path(table, "/changes")
        if not isinstance(cursor, (str, type(None))):
            raise TypeError(f"invalid cursor {cursor!r}: pass a change's `.cursor`")
        self._wait = wait
        self._page = page
        self.cursor = cursor
        self.more = True

    def next(self) -> Steps[list[Change]]:
        """Fetches the next page of the change feed."""
        changes = yield from self._fetch(every=False)
        return [Change(**fields) for _, fields in changes]

    def next_records(self) -> Steps[list[HistoryRecord]]:
        """Fetches the next page of the history."""
        changes = yield from self._fetch(every=True)
        return [
            HistoryRecord(
                **fields,
                old=Item(**item_fields(item["old"])) if "old" in item else None,
                transaction=item.get("transaction"),
            )
            for item, fields in changes
        ]

    def _fetch(self, every: bool) -> Steps[list[tuple[dict[str, Any], dict[str, Any]]]]:
        """Returns each change of the next page as JSON and as arguments for `Change`."""
        path = with_query(
            self._path, cursor=self.cursor, wait=self._wait, limit=self._page, every=every or None
        )
        wait = seconds(self._wait) if self._wait else 0.0
        request = Request("GET", path, table=self._table, is_feed=True, wait=wait)
        body = yield from _fetch_page(self._delivery, request)
        # Cursors have page granularity, so resuming mid-page redelivers the whole page.
        page_start, self.cursor = self.cursor or body["cursor"], body["cursor"]
        items = body["items"]
        self.more = bool(items or self._wait)
        return [
            (item, _change_fields(item, page_start if position < len(items) else body["cursor"]))
            for position, item in enumerate(items, start=1)
        ]


def _change_fields(item: Mapping[str, Any], cursor: str) -> dict[str, Any]:
    return entry_fields(item) | {
        "deleted": item.get("deleted", False),
        "expired": item.get("expired", False),
        "cursor": cursor,
    }


def _fetch_page(delivery: Delivery, request: Request) -> Steps[Mapping[str, Any]]:
    reply = yield from delivery.send(request)
    body = json_body(reply)
    if reply.status != 200 or "cursor" not in body:
        raise _page_error(reply)
    return body


def _page_error(reply: Reply) -> Rejected:
    error = error_from_reply(reply)
    # In a table without sort keys, the server takes a range query for a single-item read, and
    # rejects its first parameter.
    if json_body(reply).get("unknown_parameter") in ("limit", "count"):
        error.detail += "; range queries are supported in tables with sort keys only"
    return error
