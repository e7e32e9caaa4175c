"""Builds single-item requests and interprets their responses, for both clients."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from .delivery import Delivery
from .errors import SORT_KEY_HINT, PreconditionFailed, Rejected, error_from_reply, json_body
from .items import FieldConflict, Item, Written, parse_item, parse_write_result, raw_siblings
from .keys import Key, item_path, parts, with_query
from .messages import Pause, Reply, Request, RequestKind, Steps, T, check_headers
from .options import Quorum
from .stored_numbers import StoredNumbers
from .times import Expiry, format_expiry, seconds
from .values import JSON, encode, encode_like, to_json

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

KIND_BY_METHOD = {
    "GET": RequestKind.READ,
    "POST": RequestKind.OPERATE,
    "PATCH": RequestKind.OPERATE,
    "PUT": RequestKind.WRITE,
    "DELETE": RequestKind.WRITE,
}

Fold = Callable[[list[Any]], Any]


@dataclass(frozen=True)
class ItemForUpdate:
    """An item that was read, with what a write needs to leave the rest of it unchanged."""

    item: Item
    numbers: StoredNumbers
    content_types: list[str]
    """The content type of each sibling."""


class TableCalls:
    """Generates the I/O steps of single-item calls on one table."""

    def __init__(self, delivery: Delivery, table: str) -> None:
        self._delivery = delivery
        self._table = table

    def get(self, key: Key, **options: Any) -> Steps[Item]:
        reply = yield from self._read(key, {}, None, **options)
        return parse_item(reply, options.get("siblings", False))

    def get_for_update(self, key: Key) -> Steps[ItemForUpdate]:
        """Reads an item, its content types and the stored digits of its floats."""
        numbers = StoredNumbers()
        reply = yield from self._read(key, {}, None)
        item = parse_item(reply, parse_float=numbers.parse)
        return ItemForUpdate(item, numbers, [body_type for _, body_type in raw_siblings(reply)])

    def get_if_changed(
        self, key: Key, if_none_match: str | Item | None, wait: str | None, **options: Any
    ) -> Steps[Item | None]:
        """Reads an item, or returns None if it still has the ETag `if_none_match`."""
        headers = (
            {}
            if if_none_match is None
            else {"if-none-match": to_etag(if_none_match, "if_none_match")}
        )
        reply = yield from self._read(key, headers, wait, **options)
        return None if reply.status == 304 else parse_item(reply, options.get("siblings", False))

    def _read(
        self,
        key: Key,
        headers: dict[str, str],
        wait: str | None,
        /,
        r: Quorum | None = None,
        quorum: str | None = None,
        timeout_ms: int | None = None,
        stale: bool = False,
        siblings: bool = False,
        if_match: str | Item | None = None,
    ) -> Steps[Reply]:
        query = {
            "r": r,
            "quorum": quorum,
            "timeout_ms": timeout_ms,
            "wait": wait,
            "stale": stale or None,
            "siblings": siblings or None,
        }
        headers = headers | precondition_headers(if_match)
        return self._send("GET", key, query, headers, wait=seconds(wait) if wait else 0.0)

    def explain(self, key: Key, **options: Any) -> Steps[dict[str, Any]]:
        path = with_query(item_path(self._table, key), explain=True, **options)
        reply = yield from self._delivery.send(Request("GET", path, table=self._table))
        if reply.status != 200:
            raise error_from_reply(reply)
        return dict(json_body(reply))

    def put(self, key: Key, value: object, **options: Any) -> Steps[Written]:
        return parse_write_result((yield from self._put(key, value, False, **options)))

    def put_and_get(self, key: Key, value: object, **options: Any) -> Steps[Item]:
        return parse_item((yield from self._put(key, value, True, **options)))

    def _put(
        self,
        key: Key,
        value: object,
        return_item: bool,
        /,
        context: str | Item | None = None,
        expires: Expiry | None = None,
        w: Quorum | None = None,
        quorum: str | None = None,
        content_type: str | None = None,
        idempotency_key: str | None = None,
        if_match: str | Item | None = None,
        if_absent: bool = False,
        timeout_ms: int | None = None,
        replace: bool = False,
    ) -> Steps[Reply]:
        body, content_type = encode(value, content_type)
        headers = {"content-type": content_type} | write_headers(
            idempotency_key, context_token(context)
        )
        headers |= precondition_headers(if_match, if_absent, len(body))
        if return_item:
            headers["prefer"] = "return=representation"
        query = {
            "expires": format_expiry(expires),
            "w": w,
            "quorum": quorum,
            "timeout_ms": timeout_ms,
            "replace": replace or None,
        }
        has_generated_key = idempotency_key is None
        return self._send("PUT", key, query, headers, body, "", has_generated_key)

    def delete(
        self,
        key: Key,
        context: str | Item | None = None,
        w: Quorum | None = None,
        quorum: str | None = None,
        idempotency_key: str | None = None,
        if_match: str | Item | None = None,
        timeout_ms: int | None = None,
    ) -> Steps[Written]:
        token = context_token(context)
        if token == "":
            # An empty context covers no writes. Omitting it would delete unread values.
            return Written()
        headers = write_headers(idempotency_key, token) | precondition_headers(if_match)
        query = {"w": w, "quorum": quorum, "timeout_ms": timeout_ms}
        has_generated_key = idempotency_key is None
        return parse_write_result(
            (
                yield from self._send(
                    "DELETE", key, query, headers, has_generated_key=has_generated_key
                )
            )
        )

    def operate(self, key: Key, operation: object, **options: Any) -> Steps[Item]:
        is_text = isinstance(operation, str)
        body, content_type = (to_json(operation), JSON) if is_text else encode(operation)
        return self._operate("POST", key, body, content_type, **options)

    def patch(self, key: Key, patch: object, **options: Any) -> Steps[Item]:
        kind = "json" if isinstance(patch, (list, tuple)) else "merge"
        content_type = f"application/{kind}-patch+json"
        is_container = isinstance(patch, (dict, list, tuple))
        body, content_type = (
            encode(patch, content_type) if is_container else (to_json(patch), content_type)
        )
        return self._operate("PATCH", key, body, content_type, **options)

    def conflicts(self, key: Key, **options: Any) -> Steps[list[FieldConflict]]:
        item = parse_item((yield from self._send("GET", key, {"view": "conflicts", **options})))
        return [
            FieldConflict(path=field["path"], values=field["values"], removed=field.get("removed"))
            for field in item.value or []
        ]

    def _operate(
        self,
        method: str,
        key: Key,
        body: bytes,
        content_type: str,
        /,
        expires: Expiry | None = None,
        w: Quorum | None = None,
        quorum: str | None = None,
        idempotency_key: str | None = None,
        timeout_ms: int | None = None,
        context: str | Item | None = None,
        if_match: str | Item | None = None,
        if_absent: bool = False,
        minimal: bool = False,
    ) -> Steps[Item]:
        headers = write_headers(idempotency_key, context_token(context))
        headers["content-type"] = content_type
        headers |= precondition_headers(if_match, if_absent)
        if minimal:
            headers["prefer"] = "return=minimal"
        query = {
            "expires": format_expiry(expires),
            "w": w,
            "quorum": quorum,
            "timeout_ms": timeout_ms,
        }
        suffix = "/operations" if method == "POST" else ""
        has_generated_key = idempotency_key is None
        return parse_item(
            (yield from self._send(method, key, query, headers, body, suffix, has_generated_key))
        )

    def update(
        self,
        key: Key,
        change: Callable[[Any], T],
        fold: Fold | None = None,
        expires: Expiry | None = None,
        w: Quorum | None = None,
        content_type: str | None = None,
    ) -> Steps[T]:
        for name, function in (("change", change), ("fold", fold or max)):
            if not callable(function):
                raise TypeError(
                    f"{name} must be a function, got {function!r}; use put() to write a value"
                )
        tries = 0
        while True:
            read = yield from self.get_for_update(key)
            item = read.item
            if fold and len(item.versions) > 1:
                value = change(fold(list(item.versions)))
            else:
                value = change(item.value)
            if value is None:
                raise TypeError(
                    "change returned None, so nothing was written; return the new value or use "
                    "delete()"
                )
            exact_value = read.numbers.restore(value)
            if content_type is None:
                body, body_type = encode_like(exact_value, item.versions, read.content_types)
            else:
                body, body_type = encode(exact_value, content_type)
            try:
                yield from self.put(
                    key,
                    body,
                    context=item.context,
                    expires="keep" if expires is None else expires,
                    w=w,
                    content_type=body_type,
                )
                return value
            except Rejected as error:
                if error.code == "stored_before":
                    # The edit of a text or list is stored, and the caller needs no new context.
                    return value
                if error.may_be_stored:
                    # Another read could return this change, which would then be applied twice.
                    raise
                tries += 1
                is_retryable = error.code in ("too_many_siblings", "version_too_old")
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
        wait: float = 0.0,
    ) -> Steps[Reply]:
        path = with_query(item_path(self._table, key) + suffix, **query)
        check_headers(headers or {})
        kind = KIND_BY_METHOD[method]
        request = Request(
            method,
            path,
            headers or {},
            body,
            self._table,
            parts(key)[0],
            kind,
            wait,
            has_generated_key=has_generated_key,
        )
        reply = yield from self._delivery.send(request)
        # Only a read or a delete may find no item. For any other request, 404 is a rejection.
        if reply.status == 404 and method not in ("GET", "DELETE"):
            raise error_from_reply(reply)
        # Every response for an existing item includes a causal context.
        if reply.status <= 300 and "kinfold-context" not in reply.headers:
            if "cursor" not in json_body(reply):
                raise error_from_reply(reply)
            # Without a sort key, the server treated the request as a range query.
            detail = f"{SORT_KEY_HINT}; use list() to read all items of a partition key"
            raise Rejected(400, "bad_request", detail, self._table)
        return reply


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
    return {"if-match": to_etag(if_match, "if_match")} | prefer


def to_etag(source: object, option: str) -> str:
    """Extracts the ETag from the value of an option: a string, an `Item` or a write result."""
    etag = source.etag if isinstance(source, (Item, Written)) else source
    if not isinstance(etag, str) or not etag:
        hint = ", or use if_absent=True to create one" if option == "if_match" else ""
        raise ValueError(f"invalid {option} {source!r}: pass the `.etag` of an existing item{hint}")
    return etag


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
    """Returns a random UUID, at a quarter of the cost of `uuid.uuid4`."""
    digits = os.urandom(16).hex()
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-8{digits[17:20]}-{digits[20:]}"
