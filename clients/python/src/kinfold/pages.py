"""Page-by-page readers for scans, index queries, the change feed and the history."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .delivery import Delivery
from .errors import Rejected, error_from_reply, json_body
from .items import Change, Entry, HistoryRecord, Item, entry_fields, item_fields
from .keys import Part, part, table_path, with_query
from .keys import segment as path_segment
from .messages import Request, Steps
from .options import Quorum
from .times import seconds
from .values import to_json


class ListPages:
    """Fetches the pages of a scan. `more` is false after the last page."""

    def __init__(
        self,
        delivery: Delivery,
        table: str,
        partition_key: Part | None = None,
        prefix: Part | None = None,
        start: Part | None = None,
        end: Part | None = None,
        reverse: bool = False,
        page: int = 100,
        cursor: str | None = None,
        *,
        keys_only: bool = False,
        background: bool = False,
        siblings: bool = False,
        segment: str | None = None,
        r: Quorum | None = None,
        quorum: str | None = None,
        timeout_ms: int | None = None,
    ) -> None:
        self._delivery = delivery
        if partition_key is None and (prefix, start, end, reverse) != (None, None, None, False):
            raise TypeError("prefix, start, end and reverse need a partition key")
        self._table = table
        self._key = None if partition_key is None else part(partition_key)
        suffix = "" if self._key is None else f"/{path_segment(self._key)}"
        self._path = table_path(table, f"/items{suffix}")
        self._query: dict[str, object] = {
            "prefix": prefix,
            "start": start,
            "end": end,
            "reverse": "true" if reverse else None,
            "limit": page,
            "keys_only": keys_only or None,
            "background": background or None,
            "siblings": siblings or None,
            "segment": segment,
            "r": r,
            "quorum": quorum,
            "timeout_ms": timeout_ms,
        }
        self.cursor = cursor
        self.more = True

    def next(self, limit: int | None = None) -> Steps[list[Entry]]:
        """Fetches the next page, with at most `limit` items if given."""
        if limit is not None:
            self._query["limit"] = limit
        path = with_query(self._path, **self._query, cursor=self.cursor)
        request = Request("GET", path, table=self._table, partition_key=self._key)
        try:
            body = yield from _fetch_page(self._delivery, request)
        except Rejected as error:
            if self._key is not None and error.code == "bad_request":
                error.detail += "; range queries are supported in tables with sort keys only"
            raise
        self.cursor = body["cursor"]
        self.more = self.cursor is not None
        return [Entry(**entry_fields(item)) for item in body["items"]]


class IndexPages:
    """Fetches the pages of an index query. `more` is false after the last page."""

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
        keys_only: bool = False,
        background: bool = False,
        timeout_ms: int | None = None,
    ) -> None:
        self._delivery = delivery
        self._table = table
        self._key = None if partition_key is None else part(partition_key)
        suffix = "" if value is None else f"/{path_segment(to_json(value))}"
        self._path = table_path(table, f"/indexes/{path_segment(part(index))}{suffix}")
        bounds = {"prefix": prefix, "start": start, "end": end}
        self._query: dict[str, object] = {
            **{name: to_json(bound) for name, bound in bounds.items() if bound is not None},
            "partition_key": self._key,
            "reverse": reverse or None,
            "keys_only": keys_only or None,
            "background": background or None,
            "timeout_ms": timeout_ms,
        }
        self.cursor = cursor
        self.more = True

    def next(self, limit: int) -> Steps[list[Entry]]:
        """Fetches the next page, with at most `limit` items."""
        path = with_query(self._path, **self._query, limit=limit, cursor=self.cursor)
        request = Request("GET", path, table=self._table, partition_key=self._key)
        body = yield from _fetch_page(self._delivery, request)
        self.cursor = body["cursor"]
        self.more = self.cursor is not None
        return [Entry(**entry_fields(item)) for item in body["items"]]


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
        raise error_from_reply(reply)
    return body
