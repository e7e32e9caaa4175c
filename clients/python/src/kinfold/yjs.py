"""Room tokens and documents of a table with the `yjs` data type."""

from __future__ import annotations

from typing import Literal

from .calls import TableCalls
from .delivery import Delivery
from .errors import error_from_reply, json_body
from .keys import table_path
from .messages import Request, Steps
from .times import Expiry, format_expiry
from .values import JSON, to_json

YjsAccess = Literal["read", "write"]

_EMPTY_UPDATE = b"\0\0"


def create_token(
    delivery: Delivery, table: str, room: str, access: YjsAccess, expires: Expiry | None
) -> Steps[str]:
    body = to_json({"room": room, "access": access, "expires": format_expiry(expires)})
    request = Request("POST", table_path(table, "/yjs-tokens"), {"content-type": JSON}, body, table)
    reply = yield from delivery.send(request)
    if reply.status != 200:
        raise error_from_reply(reply)
    return str(json_body(reply)["token"])


def read_document(calls: TableCalls, room: str) -> Steps[bytes]:
    item = yield from calls.get(room)
    if not isinstance(item.value, bytes | None):
        raise TypeError("the item is not a Yjs document: the table's reconciler must be yjs")
    return item.value or _EMPTY_UPDATE
