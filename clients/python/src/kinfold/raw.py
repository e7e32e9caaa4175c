"""Raw requests, for routes that have no dedicated method."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from .delivery import Delivery
from .messages import Request, Steps, check_headers
from .values import encode

METHODS = ("GET", "PUT", "PATCH", "POST", "DELETE")
TRANSPORT_HEADERS = ("host", "content-length", "transfer-encoding")
"""Headers that only the transport may set."""


@dataclass(frozen=True)
class Response:
    """An HTTP response of any status. Header names are lowercase."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        """Parses the body as JSON."""
        return json.loads(self.body)


def send_raw(
    delivery: Delivery, method: str, path: str, body: Any, headers: Mapping[str, str] | None
) -> Steps[Response]:
    """Validates and sends a request. Only a GET is retried."""
    if method not in METHODS:
        raise ValueError(f"invalid method {method!r}: expected one of {', '.join(METHODS)}")
    if not re.fullmatch(r"/[!-~]*", path):
        raise ValueError(f"invalid path {path!r}: start with / and percent-encode the rest")
    fields = {name.lower(): value for name, value in (headers or {}).items()}
    for name in fields:
        if name in TRANSPORT_HEADERS or not re.fullmatch(r"[a-z0-9_-]+", name):
            raise ValueError(f"cannot send the header {name!r}: its name is reserved or invalid")
    data = b""
    if body is not None:
        data, fields["content-type"] = encode(body, fields.get("content-type"))
    check_headers(fields)
    request = Request(method, path, fields, data, is_idempotent=method == "GET")
    reply = yield from delivery.send(request)
    return Response(reply.status, reply.headers, reply.body)
