"""Keyword options of table methods. Omitted options are not sent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, TypedDict

from .times import Expiry

if TYPE_CHECKING:
    from .items import Item
    from .keys import Part

Quorum = int | str
"""A replica count: a number, "quorum" or "all"."""


class CallOptions(TypedDict, total=False):
    timeout_ms: int | None
    """How long the node waits for replicas. Keep it below the client's `timeout`."""


class QuorumOptions(CallOptions, total=False):
    r: Quorum
    """Read quorum: the number of replicas that must respond."""
    quorum: str
    """With "strict", only primaries count toward the quorum; "sloppy" also counts fallbacks."""


class ReadOptions(QuorumOptions, total=False):
    stale: bool
    """Reads only the nearest replica, which may be stale. Strict tables only."""
    siblings: bool
    """Returns what each sibling reads as in `.versions`, unmerged. Eventual tables only."""
    if_match: str | Item | None
    """Raises `PreconditionFailed` if the item has another ETag. Strict tables only."""


class WriteOptions(CallOptions, total=False):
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


class OperateOptions(MatchOptions, total=False):
    expires: Expiry | None
    """TTL or expiry time: "30d", "never", a timedelta or a datetime."""
    if_absent: bool
    """Requires that the item does not exist. Strict tables only."""


class PutOptions(OperateOptions, total=False):
    content_type: str | None
    """The media type of a string or bytes value, returned to readers."""
    replace: bool
    """Replaces the document, text or list that the node reads. Excludes `context`."""


class ScanOptions(CallOptions, total=False):
    """Options of every call that lists or counts items."""

    filter: str | None
    """A PartiQL condition that the items must meet, such as "value.total > ?". Its paths start at
    `value`, `partition_key` or `sort_key`."""
    params: Sequence[Any] | None
    """One JSON value for each `?` in `filter`. They are sent apart from it and need no escaping."""
    background: bool
    """Gives other requests priority, for exports."""


class RangeOptions(ScanOptions, QuorumOptions, total=False):
    """Selects the items of a range query or scan."""

    prefix: Part | None
    """Selects only sort keys with this prefix."""
    start: Part | None
    """Inclusive lower bound."""
    end: Part | None
    """Exclusive upper bound."""
    segment: str | None
    """One part of a parallel table scan: "2/8" is the second of eight."""


class IndexRangeOptions(ScanOptions, total=False):
    """Selects the items of an index query. The bounds are JSON values of the index's sort field."""

    prefix: Any
    """Selects only strings with this prefix."""
    start: Any
    """Inclusive lower bound."""
    end: Any
    """Exclusive upper bound."""


class EntryOptions(TypedDict, total=False):
    """Options of the calls that return the selected items."""

    reverse: bool
    """Returns items in descending order."""
    keys_only: bool
    """Omits the values, so that each entry's `.versions` is empty."""


class Bounds(RangeOptions, EntryOptions, total=False):
    """Options of a range query or scan."""

    siblings: bool
    """Returns what each sibling reads as, unmerged. Eventual tables only. Excludes `filter`."""


class QueryOptions(IndexRangeOptions, EntryOptions, total=False):
    """Options of an index query."""

    partition_key: Part | None
    """Required for a local index."""


class PageOptions(Bounds, total=False):
    size: int
    """Items per page. Defaults to 100."""
    cursor: str | None
    """The `.next` or `.previous` of another page."""


class UpdateOptions(TypedDict, total=False):
    expires: Expiry | None
    w: Quorum
    content_type: str | None
