"""Bidirectional pagination for user interfaces."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from .delivery import Delivery
from .items import Entry
from .keys import Part, part
from .messages import Steps
from .pages import IndexPages, ItemPages, ListPages

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from .options import Bounds

CONTINUE, FROM, BEFORE = "on", "from", "before"


@dataclass(frozen=True)
class Page:
    """One page of a scan. Its cursors never expire, work in any process and can be used in links.
    They reveal only keys of the scanned range."""

    entries: Sequence[Entry]
    next: str | None = field(repr=False)
    """Cursor of the next page, if there is one."""
    previous: str | None = field(repr=False)
    """Cursor of the previous page, if there is one. Only range queries can page backward."""

    def __iter__(self) -> Iterator[Entry]:
        return iter(self.entries)


def page(
    delivery: Delivery,
    table: str,
    partition_key: Part | None = None,
    size: int = 100,
    cursor: str | None = None,
    **bounds: Unpack[Bounds],
) -> Steps[Page]:
    """Fetches the page at `cursor`, or the first page."""
    mode, key, server_cursor = _decode_cursor(cursor)
    is_backward, reverse = mode == BEFORE, bounds.get("reverse", False)
    # `start` is inclusive and `end` is exclusive, regardless of the scan direction.
    if mode != CONTINUE and key:
        if is_backward is reverse:
            bounds["start"] = key + b"\0" if is_backward else key
        else:
            bounds["end"] = key if is_backward else key + b"\0"
    bounds["reverse"] = reverse is not is_backward
    pages = ListPages(delivery, table, partition_key, **bounds, cursor=server_cursor)
    entries = yield from _fill_page(pages, size)
    previous = None
    if entries and partition_key is not None and (pages.more if is_backward else cursor):
        first = entries[-1 if is_backward else 0].sort_key
        previous = _encode_cursor(BEFORE, part(first))
    elif partition_key is not None and cursor and not is_backward:
        # An empty page follows all items. The empty key stands for the end of the range.
        previous = _encode_cursor(BEFORE, b"")
    if is_backward:
        return Page(entries[::-1], _encode_cursor(FROM, key) if key else None, previous)
    return Page(entries, _encode_cursor(mode, key, pages.cursor) if pages.more else None, previous)


def index_page(pages: IndexPages, size: int) -> Steps[Page]:
    """Fetches one page of an index query."""
    entries = yield from _fill_page(pages, size)
    return Page(entries, pages.cursor, None)


def _fill_page(pages: ItemPages, size: int) -> Steps[list[Entry]]:
    entries: list[Entry] = []
    # The server may return a short or empty page before the end, as when few items match.
    while pages.more and len(entries) < size:
        entries += yield from pages.next(size - len(entries))
    return entries


def _encode_cursor(mode: str, key: bytes, server_cursor: str | None = None) -> str:
    return f"{mode}.{base64.urlsafe_b64encode(key).decode()}.{server_cursor or ''}"


def _decode_cursor(cursor: str | None) -> tuple[str, bytes, str | None]:
    if cursor is None:
        return CONTINUE, b"", None
    if isinstance(cursor, str):
        mode, *parts = cursor.split(".", 2)
        if mode in (CONTINUE, FROM, BEFORE) and len(parts) == 2:
            return mode, base64.urlsafe_b64decode(parts[0]), parts[1] or None
    raise ValueError(f"invalid cursor {cursor!r}: pass the `.next` or `.previous` of a page")
