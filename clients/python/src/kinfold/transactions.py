"""Optimistic transactions on strict tables.

A transaction records its reads and buffers its writes. The commit sends the writes in one request,
with the reads as preconditions, so nothing is applied if an item has changed since it was read.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from .batch import to_base64, value_fields
from .calls import TableCalls, new_idempotency_key
from .delivery import Delivery
from .errors import ERRORS_BY_CODE, PreconditionFailed, Refused, error_from_reply, json_body
from .items import Item
from .keys import Key, parts
from .messages import Pause, Reply, Request, RequestKind, Steps, T
from .times import Expiry, format_expiry
from .values import JSON, to_json

MAX_RUNS = 5
"""Maximum number of times that a transaction function runs."""
RETRY_BACKOFF = 0.1
"""Maximum random backoff in seconds, multiplied by the attempt number, to spread out conflicts."""
FAILED_DEPENDENCY = 424
"""Status of a request that was aborted because another request in the transaction failed."""

ItemId = tuple[str, bytes, bytes | None]
"""An item's table, partition key and sort key."""


def to_item_id(table: str, key: Key) -> ItemId:
    return (table, *parts(key))


class Run(Protocol):
    def __call__(self, steps: Steps[T], /) -> T: ...


class AsyncRun(Protocol):
    def __call__(self, steps: Steps[T], /) -> Awaitable[T]: ...


class TransactionBuffer:
    """A transaction's read set and buffered writes."""

    def __init__(self) -> None:
        self._reads: dict[ItemId, Item] = {}
        self._writes: dict[ItemId, tuple[str, dict[str, Any]]] = {}

    def put(
        self,
        table: str,
        key: Key,
        value: Any,
        *,
        expires: Expiry | None = None,
        content_type: str | None = None,
        if_absent: bool = False,
    ) -> None:
        """Writes a value on commit. With `if_absent=True`, `transact` raises `PreconditionFailed`
        if the item exists."""
        fields = value_fields(value, content_type)
        if expires is not None:
            fields["expires"] = format_expiry(expires)
        if if_absent:
            fields["if_none_match"] = "*"
        self._write("put", table, key, fields)

    def delete(self, table: str, key: Key) -> None:
        """Deletes an item on commit."""
        self._write("delete", table, key, {})

    def operate(
        self, table: str, key: Key, operation: Any, *, expires: Expiry | None = None
    ) -> None:
        """Applies a data type operation, such as `{"add": -1}`, on commit. If the item's state does
        not allow it, the transaction aborts and `transact` raises `OperationRefused`."""
        fields = {"body": operation}
        if expires is not None:
            fields["expires"] = format_expiry(expires)
        self._write("operation", table, key, fields)

    def _write(self, verb: str, table: str, key: Key, fields: dict[str, Any]) -> None:
        item_id = to_item_id(table, key)
        if item_id in self._writes:
            raise ValueError(f"cannot write {key!r} in {table!r} twice in one transaction")
        self._writes[item_id] = (verb, fields)

    def _cached_read(self, table: str, key: Key) -> Item | None:
        """Returns an earlier read of the item, if any. The commit validates that read."""
        item_id = to_item_id(table, key)
        if item_id in self._writes:
            raise ValueError(
                f"cannot read {key!r} in {table!r} after it was written in this transaction"
            )
        return self._reads.get(item_id)

    def _record_read(self, table: str, key: Key, item: Item) -> Item:
        if item.exists and item.version is None:
            detail = f"{table!r} is an eventual table: transactions require strict tables"
            raise Refused(400, "not_strict", detail, table)
        self._reads[to_item_id(table, key)] = item
        return item

    def _requests(self) -> list[tuple[ItemId, str, dict[str, Any]]]:
        """Returns the commit's requests, with a precondition for each item that was read."""
        requests = []
        for item_id in dict.fromkeys([*self._reads, *self._writes]):
            table, partition, sort = item_id
            fields: dict[str, Any] = {"table": table, "partition_key_base64": to_base64(partition)}
            if sort is not None:
                fields["sort_key_base64"] = to_base64(sort)
            item = self._reads.get(item_id)
            if item and item.exists:
                fields["if_match"] = item.etag
            elif item:
                fields["if_none_match"] = "*"
            verb, write_fields = self._writes.get(item_id, ("check", {}))
            requests.append((item_id, verb, fields | write_fields))
        return requests


class Transaction(TransactionBuffer):
    """The handle that `Client.transact` passes to the transaction function."""

    def __init__(self, run: Run, delivery: Delivery) -> None:
        super().__init__()
        self._run = run
        self._delivery = delivery

    def get(self, table: str, key: Key) -> Item:
        """Reads an item. If the item does not exist, its `value` is None."""
        cached = self._cached_read(table, key)
        return cached or self._record_read(
            table, key, self._run(TableCalls(self._delivery, table).get(key))
        )


class AsyncTransaction(TransactionBuffer):
    """The handle that `AsyncClient.transact` passes to the transaction function."""

    def __init__(self, run: AsyncRun, delivery: Delivery) -> None:
        super().__init__()
        self._run = run
        self._delivery = delivery

    async def get(self, table: str, key: Key) -> Item:
        """Reads an item: see `Transaction.get`."""
        cached = self._cached_read(table, key)
        if cached:
            return cached
        return self._record_read(
            table, key, await self._run(TableCalls(self._delivery, table).get(key))
        )


Work = Callable[[Transaction], T]
AsyncWork = Callable[[AsyncTransaction], Awaitable[T]]


def commit(delivery: Delivery, buffer: TransactionBuffer, runs: int) -> Steps[bool]:
    """Commits the transaction. Returns false after a conflict if the caller should retry. `runs` is
    the number of attempts so far."""
    requests = buffer._requests()
    if not requests:
        return True
    body = to_json({"requests": [{verb: fields} for _, verb, fields in requests]})
    headers = {"content-type": JSON, "idempotency-key": new_idempotency_key()}
    request = Request(
        "POST", "/v1/transaction", headers, body, kind=RequestKind.MANY, has_generated_key=True
    )
    reply = yield from delivery.send(request)
    if reply.status == 200:
        return True
    error = _abort_cause(reply, [item_id for item_id, _, _ in requests])
    reads = buffer._reads
    is_retryable = error is None or (error[1] in reads and error[0].status == 412)
    if is_retryable and runs < MAX_RUNS:
        yield Pause(random.random() * RETRY_BACKOFF * runs)
        return False
    raise error[0] if error else error_from_reply(reply)


def _abort_cause(reply: Reply, item_ids: list[ItemId]) -> tuple[Refused, ItemId] | None:
    """Returns the error and item that aborted the transaction, or None for a transient failure."""
    body = json_body(reply)
    if body.get("code") != "transaction_refused":
        raise error_from_reply(reply)
    for item_id, response in zip(item_ids, body["answers"], strict=True):
        status, code = response["status"], response.get("code", "")
        if status < 400 or status in (FAILED_DEPENDENCY, 404, 503):
            continue
        kind, _ = ERRORS_BY_CODE.get(code, (Refused, False))
        error = kind(status, code, response.get("detail", ""), item_id[0])
        if isinstance(error, PreconditionFailed):
            error.etag, error.version = response.get("etag", ""), response.get("version")
        return error, item_id
    return None
