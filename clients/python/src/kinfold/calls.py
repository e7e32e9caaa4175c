"""Builds single-item requests and interprets their responses, for both clients."""

from __future__ import annotations

import random
import uuid
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta, timezone
from typing import Any

from .delivery import Delivery
from .errors import SORT_KEY_HINT, PreconditionFailed, Refused, error_from_reply, json_body
from .items import Item, Written, parse_item, parse_write_result
from .keys import Key, item_path, parts, with_query
from .messages import Pause, Reply, Request, RequestKind, Steps
from .options import Quorum
from .times import Expiry, format_expiry
from .values import JSON, encode, to_json

MAX_UPDATE_ATTEMPTS = 10
"""Maximum read-modify-write attempts in an eventual table. A retry is needed when concurrent
writers reach the table's `max_siblings`."""
MAX_UPDATE_BACKOFF = 0.4
"""Maximum random delay between update attempts, in seconds, to spread out competing writers. The
delays add up to more than the one second for which an expired item can remain visible."""

MAX_STRICT_UPDATE_ATTEMPTS = 100
"""Maximum read-modify-write attempts in a strict table. Enough for dozens of competing writers."""
MAX_ECHO_BYTES = 4096
"""Largest value for which a conditional write requests the current item on failure. The same header
makes a successful response echo the written value."""

MAX_CLOCK_SKEW = timedelta(minutes=1)
"""Assumed bound on the clock skew between client and server."""

KIND_BY_METHOD = {
    "GET": RequestKind.READ,
    "POST": RequestKind.OPERATE,
    "PUT": RequestKind.WRITE,
    "DELETE": RequestKind.WRITE,
}

Change = Callable[[Any], Any]
Fold = Callable[[list[Any]], Any]


class TableCalls:
    """Generates the I/O steps of single-item calls on one table."""

    def __init__(self, delivery: Delivery, table: str) -> None:
        self._delivery = delivery
        self._table = table

    def get(self, key: Key, r: Quorum | None = None, quorum: str | None = None) -> Steps[Item]:
        return parse_item((yield from self._send("GET", key, {"r": r, "quorum": quorum})))

    def put(
        self,
        key: Key,
        value: object,
        context: str | Item | None = None,
        expires: Expiry | None = None,
        w: Quorum | None = None,
        quorum: str | None = None,
        content_type: str | None = None,
        idempotency_key: str | None = None,
        if_match: str | Item | None = None,
        if_absent: bool = False,
    ) -> Steps[Written]:
        body, content_type = encode(value, content_type)
        headers = {"content-type": content_type} | write_headers(
            idempotency_key, context_token(context)
        )
        headers |= precondition_headers(if_match, if_absent, len(body))
        query = {"expires": format_expiry(expires), "w": w, "quorum": quorum}
        has_generated_key = idempotency_key is None
        return parse_write_result(
            (yield from self._send("PUT", key, query, headers, body, "", has_generated_key))
        )

    def delete(
        self,
        key: Key,
        context: str | Item | None = None,
        w: Quorum | None = None,
        quorum: str | None = None,
        idempotency_key: str | None = None,
        if_match: str | Item | None = None,
    ) -> Steps[Written]:
        token = context_token(context)
        if token == "":
            # An empty context covers no writes. Omitting it would delete unread values.
            return Written()
        headers = write_headers(idempotency_key, token) | precondition_headers(if_match)
        query = {"w": w, "quorum": quorum}
        has_generated_key = idempotency_key is None
        return parse_write_result(
            (
                yield from self._send(
                    "DELETE", key, query, headers, has_generated_key=has_generated_key
                )
            )
        )

    def operate(
        self,
        key: Key,
        operation: object,
        expires: Expiry | None = None,
        w: Quorum | None = None,
        quorum: str | None = None,
        idempotency_key: str | None = None,
    ) -> Steps[Item]:
        headers = {"content-type": JSON} | write_headers(idempotency_key)
        query = {"expires": format_expiry(expires), "w": w, "quorum": quorum}
        body, suffix, has_generated_key = to_json(operation), "/operations", idempotency_key is None
        return parse_item(
            (yield from self._send("POST", key, query, headers, body, suffix, has_generated_key))
        )

    def update(
        self,
        key: Key,
        change: Change,
        fold: Fold | None = None,
        expires: Expiry | None = None,
        w: Quorum | None = None,
        content_type: str | None = None,
    ) -> Steps[Any]:
        for name, function in (("change", change), ("fold", fold or max)):
            if not callable(function):
                raise TypeError(
                    f"{name} must be a function, got {function!r}; use put() to write a value"
                )
        tries = 0
        while True:
            item = yield from self.get(key)
            if fold and len(item.versions) > 1:
                value = change(fold(list(item.versions)))
            else:
                value = change(item.value)
            if value is None:
                raise TypeError(
                    "change returned None, so nothing was written; return the new value or use "
                    "delete()"
                )
            try:
                expiry = preserved_expiry(item) if expires is None else expires
                yield from self.put(
                    key, value, item.context, expires=expiry, w=w, content_type=content_type
                )
                return value
            except Refused as error:
                tries += 1
                is_retryable = error.code == "too_many_siblings" or (
                    error.code == "bad_request" and expires is None and may_have_expired(item)
                )
                limit = MAX_UPDATE_ATTEMPTS if is_retryable else 0
                if tries >= (
                    MAX_STRICT_UPDATE_ATTEMPTS if isinstance(error, PreconditionFailed) else limit
                ):
                    raise
            yield Pause(random.random() * MAX_UPDATE_BACKOFF)

    def _send(
        self,
        method: str,
        key: Key,
        query: Mapping[str, object],
        headers: dict[str, str] | None = None,
        body: bytes = b"",
        suffix: str = "",
        has_generated_key: bool = False,
    ) -> Steps[Reply]:
        path = with_query(item_path(self._table, key) + suffix, **query)
        for name, value in (headers or {}).items():
            if not isinstance(value, str):
                raise TypeError(f"{name} must be a string, got {value!r}")
            if not (value.isascii() and value.isprintable()):
                raise ValueError(f"{name} must contain only printable ASCII, got {value!r}")
        kind = KIND_BY_METHOD[method]
        request = Request(
            method,
            path,
            headers or {},
            body,
            self._table,
            parts(key)[0],
            kind,
            has_generated_key=has_generated_key,
        )
        reply = yield from self._delivery.send(request)
        # Every response for an existing item includes a causal context.
        if reply.status <= 300 and "kinfold-context" not in reply.headers:
            if "cursor" not in json_body(reply):
                raise error_from_reply(reply)
            # Without a sort key, the server treated the request as a range query.
            detail = f"{SORT_KEY_HINT}; use list() to read all items of a partition key"
            raise Refused(400, "bad_request", detail, self._table)
        return reply


def preserved_expiry(item: Item) -> Expiry | None:
    """Returns the `expires` value that preserves an item's expiry time, or None for a new item so
    that the table's default TTL applies."""
    return (item.expires or "never") if item.exists else None


def may_have_expired(item: Item) -> bool:
    """Returns whether the item may have expired, allowing for clock skew. If so, a write with its
    expiry time is rejected and the next read finds no item."""
    return item.expires is not None and item.expires - datetime.now(timezone.utc) < MAX_CLOCK_SKEW


def write_headers(idempotency_key: str | None, token: str | None = None) -> dict[str, str]:
    """Returns the idempotency key header and, if given, the causal context header."""
    headers = {"idempotency-key": idempotency_key or new_idempotency_key()}
    if token:
        headers["kinfold-context"] = token
    return headers


def precondition_headers(
    if_match: object, if_absent: bool = False, size: int = 0
) -> dict[str, str]:
    """Returns the precondition headers for a write of `size` bytes."""
    if if_match is None and not if_absent:
        return {}
    if if_match is not None and if_absent:
        raise ValueError("if_match and if_absent are mutually exclusive")
    prefer = {"prefer": "return=representation"} if size <= MAX_ECHO_BYTES else {}
    if if_absent:
        return {"if-none-match": "*"} | prefer
    etag = if_match.etag if isinstance(if_match, (Item, Written)) else if_match
    if not isinstance(etag, str) or not etag:
        raise ValueError(
            f"invalid if_match {if_match!r}: pass the `.etag` of an existing item, or use "
            "if_absent=True to create one"
        )
    return {"if-match": etag} | prefer


def context_token(context: object) -> str | None:
    """Extracts the causal context from a string or an `Item`. Returns None if none was given."""
    if isinstance(context, Item):
        return context.context
    if context is None or isinstance(context, str):
        return context
    raise TypeError(
        f"invalid context {context!r}: pass what put() returned or an item's `.context`"
    )


def new_idempotency_key() -> str:
    return str(uuid.uuid4())
