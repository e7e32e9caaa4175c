"""Result types of reads, scans and the change feed, and their parsers."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from .errors import Conflict, PreconditionFailed, Rejected, error_from_reply, is_absent, json_body
from .keys import Key, Part
from .messages import Reply, write_warning
from .times import parse_timestamp
from .values import FloatParser, decode, is_json


@dataclass(frozen=True, kw_only=True)
class Item:
    """The result of reading an item, which may not exist."""

    versions: Sequence[Any]
    """The sibling values: none if the item is absent, several after unmerged concurrent writes."""
    context: str = field(default="", repr=False)
    """The causal context. A write that passes it replaces exactly the siblings read here."""
    expires: datetime | None = None
    """The expiry time, if the item has one. In a strict table, only a read reports it."""
    etag: str = field(default="", repr=False)
    """The ETag, which identifies the item's state."""
    version: int | None = field(default=None, repr=False)
    """The item version (strict tables only). Increases with every write, even across deletes."""
    content_type: str = ""
    reason: str = field(default="", repr=False)
    """The reason why the reconciler failed to merge the siblings, if any."""
    warning: str = field(default="", repr=False)
    """The warning about the request that returned this item; see `Written.warning`."""
    conflicts: int = 0
    """The number of a JSON document's conflicts, which `Table.conflicts` lists."""

    @property
    def exists(self) -> bool:
        return bool(self.versions)

    @property
    def value(self) -> Any:
        """The value, or None if the item is absent. Raises `Conflict` if there are siblings."""
        if len(self.versions) > 1:
            reason = f" ({self.reason})" if self.reason else ""
            raise Conflict(
                f"the item has {len(self.versions)} unmerged siblings{reason}: pass `fold=` to "
                "update(), or merge `.versions` and write the result with the item's `.context`"
            )
        return self.versions[0] if self.versions else None


@dataclass(frozen=True, kw_only=True)
class FieldConflict:
    """A field of a JSON document that clients have changed concurrently. Writing it resolves it."""

    path: str
    """A JSON Pointer."""
    values: Sequence[Any]
    """The concurrent values, with the winner first."""
    removed: int | None = None
    """The index of the value that stands for the field's removal, if any."""


class Written(str):
    """The result of a write. Its string value is the causal context for the next write."""

    etag: str
    """The item's new ETag, for `if_match`. Empty in eventual tables."""
    version: int | None
    """The item version (strict tables only). Increases with every write, so it can serve as a
    fencing token."""
    warning: str = ""
    """The warning about the write, or "". It starts with a code that has the prefix `not_`, and a
    colon. Later releases may add codes.

    - `not_indexed`: an operation's result is not JSON, so the table's indexes omit the item.
    - `not_deleted`: a concurrent operation may have limited a delete or a clear.
    - `not_current`: the write has seen only what the reachable nodes had, during an outage.
    - `not_changed`: a field of a JSON document kept its value because of its policy.
    """

    def __new__(
        cls, context: str = "", etag: str = "", version: int | None = None, warning: str = ""
    ) -> Written:
        written = super().__new__(cls, context)
        written.etag, written.version, written.warning = etag, version, warning
        return written


@dataclass(frozen=True, kw_only=True)
class Entry(Item):
    """An item returned by a scan or range query."""

    partition_key: Part
    """A string, or bytes if the key is not valid UTF-8."""
    sort_key: Part | None
    written_at: datetime | None

    @property
    def key(self) -> Key:
        """The item key, in the form that table methods accept."""
        return self.partition_key if self.sort_key is None else (self.partition_key, self.sort_key)


@dataclass(frozen=True, kw_only=True)
class Change(Entry):
    """A change feed entry, which holds the item's current state."""

    deleted: bool
    expired: bool
    """Whether the item was removed because it expired."""
    cursor: str = field(repr=False)
    """The position to resume from. Save it after processing this change. Some changes may be
    redelivered after resuming."""


@dataclass(frozen=True, kw_only=True)
class HistoryRecord(Change):
    """One change in the history of a strict table. Holds the item's state after the change."""

    old: Item | None
    """The item before the change, or None if it did not exist."""
    transaction: str | None
    """An id shared by all changes of one transaction, or None for a single write."""


def raw_siblings(reply: Reply, unmerged: bool = False) -> list[tuple[bytes, str]]:
    """Returns the body and content type of each value in the response to a GET or an operation."""
    if reply.status == 200 and not unmerged:
        return [(reply.body, reply.headers.get("content-type", ""))]
    if reply.status in (200, 300):
        # A sibling without a value is a tombstone, which loses to concurrent writes.
        return [
            (base64.b64decode(sibling["value"]), sibling["content_type"])
            for sibling in json.loads(reply.body)["siblings"]
            if sibling["value"] is not None
        ]
    if reply.status == 204 or is_absent(reply.status, json_body(reply).get("code")):
        return []
    raise _item_error(reply)


def parse_item(reply: Reply, unmerged: bool = False, parse_float: FloatParser = float) -> Item:
    """Parses the response to a GET or an operation. `unmerged` is for `siblings=true`."""
    headers = reply.headers
    siblings = raw_siblings(reply, unmerged)
    content_type = siblings[0][1] if reply.status == 200 and not unmerged else ""
    return Item(
        versions=[decode(body, body_type, parse_float) for body, body_type in siblings],
        context=headers.get("kinfold-context", ""),
        expires=parse_timestamp(headers.get("kinfold-expires")),
        etag=headers.get("etag", ""),
        version=parse_version(reply),
        content_type=content_type,
        reason=headers.get("kinfold-reconcile-error", ""),
        warning=write_warning(headers),
        conflicts=int(headers.get("kinfold-conflicts", 0)),
    )


def parse_version(reply: Reply) -> int | None:
    """Returns the item version, or None if the response has none."""
    version = reply.headers.get("kinfold-version")
    return int(version) if version else None


def parse_write_result(reply: Reply) -> Written:
    """Parses the response to a put or delete. Deleting a missing item succeeds."""
    headers = reply.headers
    context = headers.get("kinfold-context", "")
    if reply.status < 300:
        return Written(
            context, headers.get("etag", ""), parse_version(reply), write_warning(headers)
        )
    if is_absent(reply.status, json_body(reply).get("code")):
        return Written(context)
    raise _item_error(reply)


def _item_error(reply: Reply) -> Rejected:
    """Builds the exception for a response, with the current item if a precondition failed."""
    error, fields, headers = error_from_reply(reply), json_body(reply), reply.headers
    if isinstance(error, PreconditionFailed):
        error.etag, error.version = headers.get("etag", ""), parse_version(reply)
        if "item" in fields:
            error.item = Item(**item_fields(fields["item"]))
        elif not error.etag:
            error.item = Item(versions=[], context=headers.get("kinfold-context", ""))
    return error


def item_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a JSON item from a scan or batch into arguments for `Item`."""
    versions = fields.get("conflict", [fields])
    return {
        "versions": [
            _parse_value(sibling)
            for sibling in versions
            if "value" in sibling or "value_base64" in sibling
        ],
        "context": fields.get("context", ""),
        "expires": parse_timestamp(fields.get("expires")),
        "etag": fields.get("etag", ""),
        "version": fields.get("version"),
        "content_type": fields.get("content_type", ""),
        "reason": fields.get("reason", ""),
        "warning": fields.get("warning", ""),
        "conflicts": fields.get("conflicts", 0),
    }


def entry_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a JSON item from a scan into arguments for `Entry`."""
    return item_fields(fields) | {
        "partition_key": parse_key_part(fields, "partition_key"),
        "sort_key": parse_key_part(fields, "sort_key"),
        "written_at": parse_timestamp(fields.get("written_at")),
    }


def _parse_value(fields: Mapping[str, Any]) -> Any:
    content_type = fields.get("content_type", "")
    if "value_base64" in fields:
        return decode(base64.b64decode(fields["value_base64"]), content_type)
    value = fields["value"]
    # Values of other content types are encoded as JSON strings.
    return value if is_json(content_type) else decode(value.encode(), content_type)


def parse_key_part(fields: Mapping[str, Any], name: str) -> Part | None:
    if f"{name}_base64" in fields:
        return base64.b64decode(fields[f"{name}_base64"])
    key = fields.get(name)
    return None if key is None else str(key)


def check_cleared(item: Item) -> Item:
    """Returns the result of a `clear`. Raises if it may have kept contents that were read."""
    is_unconfirmed = item.warning.startswith("not_deleted: unconfirmed")
    if item.warning.startswith("not_deleted") and not is_unconfirmed:
        detail = item.warning.removeprefix("not_deleted: ")
        raise Rejected(200, "not_deleted", f"the clear is stored, but {detail}", may_be_stored=True)
    return item
