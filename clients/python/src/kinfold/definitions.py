"""Table management: list, create, update and drop."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Mapping
from typing import Any

from .delivery import RETRYABLE_STATUSES, Delivery
from .errors import Unavailable, error_from_reply, json_body
from .keys import table_path, with_query
from .messages import Pause, Reply, Request, RequestKind, Steps
from .values import JSON, to_json

MAX_CREATE_ATTEMPTS = 5
"""Maximum attempts to create a table. A client that loses the race finds the table on its
second."""
CREATE_RETRY_DELAY = 0.25
"""Seconds before the second attempt. The delay grows, so that all attempts span a few gossip
rounds."""


def read_tables(delivery: Delivery) -> Steps[dict[str, dict[str, Any]]]:
    reply = yield from delivery.send(Request("GET", "/v1/tables"))
    body = json_body(reply)
    if reply.status != 200 or "tables" not in body:
        raise error_from_reply(reply)
    # Remove the name so that the settings can be reused to create a table.
    return {table.pop("name"): table for table in body["tables"]}


def make_table(
    delivery: Delivery, table: str, settings: Mapping[str, Any], confirm: bool = False
) -> Steps[None]:
    _finish_change((yield from delivery.send(_change("PUT", table, settings, confirm))))


def ensure_table(
    delivery: Delivery, table: str, settings: Mapping[str, Any], confirm: bool = False
) -> Steps[None]:
    update = _change("PATCH", table, settings, confirm, {"prefer": "keep-indexes"})
    create = _change("PUT", table, _without_nulls(settings), confirm, {"if-none-match": "*"})
    # The loop retries the PUT itself, because it first looks for the table again.
    create.is_idempotent = False

    for attempt in itertools.count(1):
        reply = yield from _send_update(delivery, update)
        if not _is_missing(reply):
            return _finish_change(reply)
        try:
            created = yield from delivery.send(create)
            if created.status in (200, 201):
                break
            if created.status not in (412, *RETRYABLE_STATUSES) or attempt == MAX_CREATE_ATTEMPTS:
                raise error_from_reply(created)
        except Unavailable:
            if attempt == MAX_CREATE_ATTEMPTS:
                raise
        yield Pause(CREATE_RETRY_DELAY * attempt)

    # The defaults of a concurrent creation on another node may have overridden these settings.
    reply = yield from _send_update(delivery, update)
    return _finish_change(created if _is_missing(reply) else reply)


def _send_update(delivery: Delivery, update: Request) -> Steps[Reply]:
    """Sends a PATCH to the endpoints in rotation, until one of them knows the table."""
    for _ in delivery.nodes.endpoints:
        reply = yield from delivery.send(update)
        if not _is_missing(reply):
            break
    return reply


def _change(
    method: str,
    table: str,
    settings: Mapping[str, Any],
    confirm: bool,
    headers: Mapping[str, str] | None = None,
) -> Request:
    path = with_query(table_path(table), confirm=table if confirm else None)
    headers = {"content-type": JSON, **(headers or {})}
    return Request(method, path, headers, to_json(settings), table, kind=RequestKind.TABLE)


def _finish_change(reply: Reply) -> None:
    """Raises if a table change was rejected, and otherwise logs its warnings."""
    if reply.status not in (200, 201):
        raise error_from_reply(reply)
    for warning in json_body(reply).get("warnings", []):
        logging.getLogger("kinfold").warning("table %r: %s", reply.table, warning)


def _without_nulls(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in settings.items() if value is not None}


def _is_missing(reply: Reply) -> bool:
    return json_body(reply).get("code") == "no_such_table"


def drop_table(delivery: Delivery, table: str) -> Steps[None]:
    path = with_query(table_path(table), confirm=table)
    reply = yield from delivery.send(Request("DELETE", path, table=table, kind=RequestKind.TABLE))
    # A missing table is not an error: an earlier attempt of this call may have dropped it.
    if reply.status >= 300 and not _is_missing(reply):
        raise error_from_reply(reply)
