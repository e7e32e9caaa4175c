"""Item keys and their encoding in URLs."""

from __future__ import annotations

from datetime import datetime
from urllib.parse import quote

from .values import utf8

Part = str | bytes
Key = Part | tuple[Part, Part]
"""A partition key, or a (partition key, sort key) pair. Strings are encoded as UTF-8."""


def part(key: object) -> bytes:
    """Encodes a partition key or sort key as bytes."""
    if isinstance(key, bytes):
        return key
    if isinstance(key, str):
        return utf8(key)
    raise TypeError(
        f"invalid key {key!r}: expected str or bytes, or (partition key, sort key) in a table "
        "with sort keys"
    )


def parts(key: object) -> tuple[bytes, bytes | None]:
    """Returns the partition key and the optional sort key as bytes."""
    if not isinstance(key, tuple):
        return part(key), None
    if len(key) != 2:
        raise TypeError(f"invalid key {key!r}: a tuple must be (partition key, sort key)")
    return part(key[0]), part(key[1])


def segment(data: bytes) -> str:
    """Percent-encodes bytes for a path or query.

    Dots are also encoded, so that path normalization does not remove a `..` segment.
    """
    return quote(data, safe="").replace(".", "%2E")


def table_path(table: str, suffix: str = "") -> str:
    if not isinstance(table, str):
        raise TypeError(f"table name must be a string, got {table!r}")
    return f"/v1/tables/{segment(utf8(table))}{suffix}"


def item_path(table: str, key: Key) -> str:
    partition, sort = parts(key)
    suffix = "" if sort is None else f"/{segment(sort)}"
    return table_path(table, f"/items/{segment(partition)}{suffix}")


def with_query(path: str, **parameters: object) -> str:
    """Appends a query string, omitting parameters that are None."""
    encoded = {name: _query_value(value) for name, value in parameters.items() if value is not None}
    query = "&".join(f"{name}={segment(value)}" for name, value in encoded.items())
    return f"{path}?{query}" if query else path


def _query_value(value: object) -> bytes:
    if value is True:
        return b"true"
    if isinstance(value, datetime):
        # `str` puts a space before the time, which sorts before the T of every ISO 8601 key.
        raise TypeError(f"invalid bound {value!r}: pass the text of a key, as from `isoformat()`")
    return value if isinstance(value, bytes) else str(value).encode()
