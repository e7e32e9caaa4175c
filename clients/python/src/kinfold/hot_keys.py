"""A table's busiest partition keys."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .delivery import Delivery
from .errors import error_from_reply, json_body
from .items import parse_key_part
from .keys import Part, table_path, with_query
from .messages import Request, Steps


@dataclass(frozen=True, kw_only=True)
class HotKey:
    """A partition key with lower bounds of its request rates, and its replicas."""

    partition_key: Part
    """A string, or bytes if the key is not valid UTF-8."""
    dynamodb_key: Mapping[str, Mapping[str, str]] | None
    """The partition key attribute in DynamoDB JSON. DynamoDB tables only."""
    reads_per_second: float
    writes_per_second: float
    partition: int
    primaries: Sequence[str]
    """The nodes that store the key, in preference order."""
    leader: str | None
    """The partition's Raft leader, or None if it is unknown or the table is eventual."""


@dataclass(frozen=True, kw_only=True)
class HotKeys:
    """A table's busiest partition keys, counted on all nodes."""

    keys: Sequence[HotKey]
    """The hot keys that the access key may read, busiest first."""
    unreachable_nodes: Sequence[str]
    """Nodes that did not respond, so their requests are not counted."""
    outdated_nodes: Sequence[str]
    """Always empty, because every member of a cluster tracks hot keys."""


def read_hot_keys(delivery: Delivery, table: str, timeout_ms: int | None) -> Steps[HotKeys]:
    path = with_query(table_path(table, "/hot-keys"), timeout_ms=timeout_ms)
    reply = yield from delivery.send(Request("GET", path, table=table))
    body = json_body(reply)
    if reply.status != 200 or "keys" not in body:
        raise error_from_reply(reply)
    return HotKeys(
        keys=[_parse_hot_key(fields) for fields in body["keys"]],
        unreachable_nodes=body["unreachable_nodes"],
        outdated_nodes=body["outdated_nodes"],
    )


def _parse_hot_key(fields: Mapping[str, Any]) -> HotKey:
    return HotKey(
        partition_key=parse_key_part(fields, "partition_key") or "",
        dynamodb_key=fields.get("dynamodb_key"),
        # `json_body` returns `Decimal` if a key contains the content type of decimal values.
        reads_per_second=float(fields["reads_per_second"]),
        writes_per_second=float(fields["writes_per_second"]),
        partition=fields["partition"],
        primaries=fields["primaries"],
        leader=fields.get("leader"),
    )
