"""Table management: list, create, update and drop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .delivery import Delivery
from .errors import error_from_reply, json_body
from .keys import table_path, with_query
from .messages import Request, RequestKind, Steps
from .values import JSON, to_json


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
    headers = {"content-type": JSON}
    body = to_json(settings)
    path = with_query(table_path(table), confirm=table if confirm else None)
    request = Request("PUT", path, headers, body, table, kind=RequestKind.TABLE)
    reply = yield from delivery.send(request)
    if reply.status not in (200, 201):
        raise error_from_reply(reply)


def drop_table(delivery: Delivery, table: str) -> Steps[None]:
    path = with_query(table_path(table), confirm=table)
    reply = yield from delivery.send(Request("DELETE", path, table=table, kind=RequestKind.TABLE))
    # A missing table is not an error: an earlier attempt of this call may have dropped it.
    if reply.status >= 300 and json_body(reply).get("code") != "no_such_table":
        raise error_from_reply(reply)
