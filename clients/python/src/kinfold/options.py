"""Keyword options of table methods. Omitted options are not sent."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

from .times import Expiry

if TYPE_CHECKING:
    from .items import Item
    from .keys import Part

Quorum = int | str
"""A replica count: a number, "quorum" or "all"."""


class ReadOptions(TypedDict, total=False):
    r: Quorum
    """Read quorum: the number of replicas that must respond."""
    quorum: str
    """With "strict", only primaries count toward the quorum; "sloppy" also counts fallbacks."""


class WriteOptions(TypedDict, total=False):
    w: Quorum
    """Write quorum: the number of replicas that must store the write."""
    quorum: str
    """With "strict", only primaries count toward the quorum; "sloppy" also counts fallbacks."""
    idempotency_key: str
    """Overrides the random idempotency key, so that an application can safely retry a write after a
    restart."""


class DeleteOptions(WriteOptions, total=False):
    context: str | Item | None
    """A causal context or previously read item. The write replaces only the siblings it covers."""


class MatchOptions(DeleteOptions, total=False):
    if_match: str | Item | None
    """Requires the item to have this ETag; "*" matches any item. Strict tables only."""


class OperateOptions(WriteOptions, total=False):
    expires: Expiry | None
    """TTL or expiry time: "30d", "never", a timedelta or a datetime."""


class PutOptions(MatchOptions, OperateOptions, total=False):
    if_absent: bool
    """Requires that the item does not exist. Strict tables only."""
    content_type: str | None
    """The media type of a string or bytes value, returned to readers."""


class Bounds(TypedDict, total=False):
    """Sort key bounds of a range query."""

    prefix: Part | None
    """Returns only sort keys with this prefix."""
    start: Part | None
    """Inclusive lower bound."""
    end: Part | None
    """Exclusive upper bound."""
    reverse: bool
    """Returns items in descending order."""


class ListOptions(Bounds, total=False):
    page: int
    """Items per request, up to 1,000. Defaults to 100."""


class PageOptions(Bounds, total=False):
    size: int
    """Items per page. Defaults to 100."""
    cursor: str | None
    """The `.next` or `.previous` of another page."""


class UpdateOptions(TypedDict, total=False):
    expires: Expiry | None
    w: Quorum
    content_type: str | None
