"""Batch requests.

Results are returned in request order. Transient failures are retried, and each write has its own
idempotency key so that retries are deduplicated.
"""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from .calls import TableCalls, context_token, new_idempotency_key, precondition_headers
from .delivery import MAX_ATTEMPTS, RETRYABLE_STATUSES, Delivery
from .errors import (
    ERRORS_BY_CODE,
    PreconditionFailed,
    Rejected,
    error_from_reply,
    is_absent,
    json_body,
    may_have_stored,
)
from .items import Item, Written, item_fields
from .keys import Key, parts, with_query
from .messages import Pause, Reply, Request, Steps
from .options import Quorum
from .times import Expiry, format_expiry
from .values import DECIMAL, JSON, dump, encode, is_json, to_json

MAX_REQUESTS = 1_000
"""The server's limit on requests per batch."""
MAX_BYTES = 8 << 20
"""Maximum encoded size of a batch. Nodes accept 16 MiB, but every retry resends the whole batch."""
RETRY_DELAY = 1.0
"""Seconds before transient failures are retried. Matches the server's `Retry-After`."""


@dataclass(frozen=True)
class Get:
    """Reads an item. The result is an `Item`."""

    table: str
    key: Key
    r: Quorum | None = None
    quorum: str | None = None


@dataclass(frozen=True)
class Put:
    """Writes a value. The result is the new causal context. It is a `Written` if the table is
    strict or there is a warning."""

    table: str
    key: Key
    value: Any
    context: str | Item | None = None
    expires: Expiry | None = None
    content_type: str | None = None
    idempotency_key: str | None = None
    if_match: str | Item | None = None
    if_absent: bool = False
    w: Quorum | None = None
    quorum: str | None = None
    replace: bool = False


@dataclass(frozen=True)
class Delete:
    """Deletes an item. The result is the new causal context."""

    table: str
    key: Key
    context: str | Item | None = None
    idempotency_key: str | None = None
    if_match: str | Item | None = None
    w: Quorum | None = None
    quorum: str | None = None


@dataclass(frozen=True)
class Operate:
    """Applies a data type operation. The result is the updated `Item`."""

    table: str
    key: Key
    operation: Any
    expires: Expiry | None = None
    idempotency_key: str | None = None
    if_match: str | Item | None = None
    if_absent: bool = False
    w: Quorum | None = None
    quorum: str | None = None


@dataclass(frozen=True)
class Check:
    """Checks a condition without writing the item. Valid only in a transaction."""

    table: str
    key: Key
    if_match: str | Item | None = None
    if_absent: bool = False


BatchRequest = Get | Put | Delete | Operate
"""One request of a batch."""
BatchResult = Item | str | Rejected
"""The result of a batch request: an item, a causal context or the error."""


def batch(
    delivery: Delivery, requests: Iterable[BatchRequest], timeout_ms: int | None = None
) -> Steps[list[BatchResult]]:
    """Sends any number of requests, split into batches within the server's limits."""
    if not isinstance(requests, Iterable):
        raise TypeError(f"batch() expects a list of requests, such as [{requests!r}]")
    requests = list(requests)
    encoded = [encode_request(request) for request in requests]
    responses: dict[int, BatchResult] = {}
    uncertain: set[int] = set()
    # The URLs that failed to reach a quorum, for each request that is retried.
    quorum_failures: dict[int, set[str]] = {}
    pending = [index for index, request in enumerate(requests) if not is_noop(request)]
    for tries in range(MAX_ATTEMPTS):
        if tries:
            yield Pause(RETRY_DELAY)
        retries = []
        while pending:
            if len(encoded[pending[0]]) > MAX_BYTES:
                # A request that exceeds the batch size limit is sent individually.
                index = pending.pop(0)
                responses[index] = yield from _send_individually(delivery, requests[index])
                continue
            count = batch_size([len(encoded[index]) for index in pending[:MAX_REQUESTS]])
            chunk, pending = pending[:count], pending[count:]
            avoid = frozenset(url for index in chunk for url in quorum_failures.get(index, ()))
            texts = [encoded[index] for index in chunk]
            reply = yield from _send(delivery, texts, timeout_ms, avoid)
            # After a partial failure, the error response also contains the per-request results.
            results: list[dict[str, Any]] | None = json_body(reply).get("answers")
            if results is None:
                oversized = yield from _isolate_oversized(delivery, reply, chunk, requests, encoded)
                if not oversized:
                    raise _batch_error(reply, chunk)
                responses |= oversized
                pending = [index for index in [*chunk, *pending] if index not in oversized]
                continue
            for index, result in zip(chunk, results, strict=True):
                request, status = requests[index], result["status"]
                if isinstance(request, Get) and result.get("code") == "answer_too_large":
                    responses[index] = yield from _send_individually(delivery, request)
                    continue
                if (
                    not isinstance(request, Get)
                    and status >= 400
                    and may_have_stored(status, result)
                ):
                    uncertain.add(index)
                failures = quorum_failures.pop(index, set())
                delivery.nodes.record_outcome(failures, reply.endpoint, status, result.get("code"))
                if status in RETRYABLE_STATUSES:
                    quorum_failures[index] = failures
                    retries.append(index)
                responses[index] = parse_result(request, result, index in uncertain)
        pending = retries
        if not pending:
            break
    return [_simplify(responses.get(index, "")) for index in range(len(requests))]


def _simplify(result: BatchResult) -> BatchResult:
    """Converts a `Written` that holds only a context to a plain string, for compatibility."""
    if isinstance(result, Written) and result.version is None and not result.warning:
        return str(result)
    return result


def _send_individually(delivery: Delivery, request: BatchRequest) -> Steps[BatchResult]:
    """Sends a request outside the batch, and returns its result or rejection."""
    calls = TableCalls(delivery, request.table)
    # The fields of a request are named like the parameters of its single-item call.
    names = (field.name for field in dataclasses.fields(request) if field.name != "table")
    arguments = {name: getattr(request, name) for name in names}
    try:
        if isinstance(request, Get):
            return (yield from calls.get(**arguments))
        if isinstance(request, Delete):
            return (yield from calls.delete(**arguments))
        if isinstance(request, Operate):
            return (yield from calls.operate(**arguments))
        return (yield from calls.put(**arguments))
    except Rejected as error:
        return error


def _isolate_oversized(
    delivery: Delivery,
    reply: Reply,
    chunk: Sequence[int],
    requests: Sequence[BatchRequest],
    encoded: list[bytes],
) -> Steps[dict[int, BatchResult]]:
    """Sends oversized puts individually after one of them caused the whole batch to be rejected.
    Returns their results, which are empty if the rejection had another cause."""
    failed_index = json_body(reply).get("request")
    if (
        not isinstance(failed_index, int)
        or failed_index >= len(chunk)
        or not isinstance(requests[chunk[failed_index]], Put)
    ):
        return {}
    rejected = requests[chunk[failed_index]]
    if (
        sum(
            (requests[index].table, requests[index].key) == (rejected.table, rejected.key)
            for index in chunk
        )
        > 1
    ):
        return {}  # Duplicate keys are invalid in a batch, but would succeed individually.
    response = yield from _send_individually(delivery, rejected)
    if isinstance(response, Rejected) and response.code != "too_large":
        return {}
    responses = {chunk[failed_index]: response}
    # Any put that is at least as large would cause the batch to be rejected again.
    for index in chunk:
        request, is_as_large = (
            requests[index],
            len(encoded[index]) >= len(encoded[chunk[failed_index]]),
        )
        if (
            index != chunk[failed_index]
            and isinstance(request, Put)
            and request.table == rejected.table
            and is_as_large
        ):
            responses[index] = yield from _send_individually(delivery, request)
    return responses


def batch_size(lengths: Sequence[int]) -> int:
    """Returns how many leading requests fit in one batch, given their sizes in bytes."""
    total = 0
    for count, length in enumerate(lengths[:MAX_REQUESTS]):
        total += length + 1
        if total > MAX_BYTES:
            return max(count, 1)
    return min(len(lengths), MAX_REQUESTS)


@dataclass(slots=True)
class EncodedRequest:
    """A request of a batch or transaction. It shares no mutable value with the caller."""

    verb: str
    fields: dict[str, Any]
    payload: bytes = b""
    """The JSON member that has a put's value or an operation, if there is one."""

    def to_json(self) -> bytes:
        text = to_json({self.verb: self.fields})
        return b"%b,%b}}" % (text[:-2], self.payload) if self.payload else text


def encode_request(request: BatchRequest) -> bytes:
    """Serializes one request of a batch as JSON."""
    if not isinstance(request, (Get, Put, Delete, Operate)):
        raise TypeError(
            f"invalid request {request!r}: a batch accepts Get, Put, Delete and Operate"
        )
    encoded = encode_fields(request)
    if not isinstance(request, Get):
        encoded.fields.setdefault("idempotency_key", new_idempotency_key())
    return encoded.to_json()


def encode_fields(request: BatchRequest | Check) -> EncodedRequest:
    """Encodes the fields of a request in a batch or transaction."""
    partition, sort = parts(request.key)
    fields: dict[str, Any] = {"table": request.table, "partition_key_base64": to_base64(partition)}
    if sort is not None:
        fields["sort_key_base64"] = to_base64(sort)
    for name in ("r", "w", "quorum"):
        if (option := getattr(request, name, None)) is not None:
            fields[name] = option
    if isinstance(request, Get):
        return EncodedRequest("get", fields)
    headers = precondition_headers(request.if_match, getattr(request, "if_absent", False))
    for name, etag in headers.items():
        if name != "prefer":
            fields[name.replace("-", "_")] = etag
    if isinstance(request, Check):
        return EncodedRequest("check", fields)
    if request.idempotency_key:
        fields["idempotency_key"] = request.idempotency_key
    if not isinstance(request, Operate) and (context := context_token(request.context)):
        fields["context"] = context
    if isinstance(request, Delete):
        return EncodedRequest("delete", fields)
    if request.expires is not None:
        fields["expires"] = format_expiry(request.expires)
    if isinstance(request, Operate):
        body, has_decimals = dump(request.operation)
        # Nodes before release 0.8 reject a content type, so send one only if it has an effect.
        if has_decimals:
            fields["content_type"] = f"{JSON}; {DECIMAL}"
        return EncodedRequest("operation", fields, b'"body":' + body)
    if request.replace:
        fields["replace"] = True
    payload, fields["content_type"] = _value_payload(request.value, request.content_type)
    return EncodedRequest("put", fields, payload)


def _value_payload(value: object, content_type: str | None) -> tuple[bytes, str]:
    """Returns the JSON member that has a put's value, and the value's content type. A string that
    the caller has labelled as JSON may be anything, so it is sent as bytes."""
    body, content_type = encode(value, content_type)
    if not isinstance(value, (str, bytes, bytearray, memoryview)):
        return b'"value":' + body, content_type
    if isinstance(value, str) and not is_json(content_type):
        return b'"value":' + to_json(value), content_type
    return b'"value_base64":"%b"' % base64.b64encode(body), content_type


def requests_body(encoded: Iterable[bytes]) -> bytes:
    """Returns the body of a batch or transaction, given the JSON of each request."""
    return b'{"requests":[%b]}' % b",".join(encoded)


def to_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def is_noop(request: BatchRequest | Check) -> bool:
    """Returns whether the request is a delete with an empty context. See `TableCalls.delete`."""
    return isinstance(request, Delete) and context_token(request.context) == ""


def _send(
    delivery: Delivery, encoded: list[bytes], timeout_ms: int | None, avoid: frozenset[str]
) -> Steps[Reply]:
    body = requests_body(encoded)
    path = with_query("/v1/batch", timeout_ms=timeout_ms)
    return delivery.send(Request("POST", path, {"content-type": JSON}, body, avoid=avoid))


def _batch_error(reply: Reply, indexes: Sequence[int]) -> Rejected:
    """Builds the error for a rejected batch. Translates the server's index within the chunk to the
    index in the caller's list."""
    error = error_from_reply(reply, indexes)
    # Earlier chunks may already have been applied.
    may_be_stored = error.may_be_stored or indexes[0] > 0
    return Rejected(error.status, error.code, error.detail, error.table, may_be_stored)


def parse_result(
    request: BatchRequest | Check, result: dict[str, Any], uncertain: bool = False
) -> Item | Written | Rejected:
    """Parses a request's entry in the response to a batch or transaction."""
    status, code = result["status"], result.get("code", "")
    found_nothing = isinstance(request, (Get, Delete)) and is_absent(status, code)
    if status > 300 and not found_nothing:
        error_type, may_be_stored = ERRORS_BY_CODE.get(code, (Rejected, uncertain))
        error = error_type(status, code, result.get("detail", ""), request.table, may_be_stored)
        if isinstance(error, PreconditionFailed):
            error.etag, error.version = result.get("etag", ""), result.get("version")
        return error
    if isinstance(request, (Get, Operate)):
        return Item(**item_fields(result))
    field = result.get
    return Written(field("context", ""), field("etag", ""), field("version"), field("warning", ""))
