"""Optimistic transactions on strict tables.

A transaction records its reads and buffers its writes. The commit sends the writes in one request,
with the reads as preconditions, so nothing is applied if an item has changed since it was read.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Generic, Protocol, overload

from .batch import (
    BatchRequest,
    Check,
    Delete,
    Operate,
    Put,
    encode_fields,
    is_noop,
    parse_result,
    requests_body,
)
from .calls import ItemForUpdate, TableCalls, write_headers
from .delivery import Delivery
from .errors import PreconditionFailed, Rejected, error_from_reply, json_body
from .items import Item, Written
from .keys import Key, parts, with_query
from .messages import Pause, Reply, Request, Steps, T, check_headers
from .times import Expiry
from .values import JSON, encode_like, is_json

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


class PendingResult(Generic[T]):
    """The result of a write in a transaction, which is available after the commit."""

    def __init__(self) -> None:
        self._result: T | None = None

    @property
    def result(self) -> T:
        """The updated `Item` for an operation, and otherwise a `Written`."""
        if self._result is None:
            raise RuntimeError("this write has not committed: read `.result` after transact()")
        return self._result


class _Entry:
    """One request of a transaction, with its JSON fields and its result."""

    def __init__(self, request: BatchRequest | Check) -> None:
        if is_noop(request):
            raise ValueError("a delete in a transaction has an empty context: pass that of a read")
        self.request = request
        self.item_id = to_item_id(request.table, request.key)
        self.encoded = encode_fields(request)
        self.pending: PendingResult[Any] = PendingResult()

    def accepts(self, item: Item) -> bool:
        """Returns whether the item meets the request's condition."""
        if not item.exists:
            return "if_match" not in self.encoded.fields
        etag = self.encoded.fields.get("if_match", "*")
        return "if_none_match" not in self.encoded.fields and (etag == "*" or item.etag in etag)


def _as_update(put: Put, original: ItemForUpdate) -> Put:
    """Returns a put that keeps the digits and the content type of the item, as `update` does."""
    value, content_type = original.numbers.restore(put.value), put.content_type
    if content_type is None:
        body, content_type = encode_like(value, original.item.versions, original.content_types)
        if isinstance(value, str) and is_json(content_type):
            value = body
    return dataclasses.replace(put, value=value, content_type=content_type)


class TransactionBuffer:
    """A transaction's read set and buffered writes."""

    def __init__(self) -> None:
        self._reads: dict[ItemId, Item] = {}
        self._originals: dict[ItemId, ItemForUpdate] = {}
        self._writes: dict[ItemId, _Entry] = {}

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
        """Writes a value on commit. An item that the transaction has read keeps its TTL and content
        type, unless the options name others. With `if_absent=True`, `transact` raises
        `PreconditionFailed` if the item exists."""
        self.write(Put(table, key, value, None, expires, content_type, if_absent=if_absent))

    def delete(self, table: str, key: Key) -> None:
        """Deletes an item on commit."""
        self.write(Delete(table, key))

    def operate(
        self, table: str, key: Key, operation: Any, *, expires: Expiry | None = None
    ) -> None:
        """Applies a data type operation, such as `{"add": -1}`, on commit. If the item's state does
        not allow it, the transaction aborts and `transact` raises `OperationRefused`.
        Use `write(Operate(…))` to set a condition or get the result."""
        self.write(Operate(table, key, operation, expires))

    @overload
    def write(self, request: Operate) -> PendingResult[Item]: ...
    @overload
    def write(self, request: Put | Delete | Check) -> PendingResult[Written]: ...
    def write(self, request: Put | Delete | Operate | Check) -> PendingResult[Any]:
        """Executes a request on commit, with its conditions and TTL. Return the `PendingResult`
        from the transaction function to read the result after the commit."""
        original = self._originals.get(to_item_id(request.table, request.key))
        if original and isinstance(request, Put):
            request = _as_update(request, original)
        entry = _Entry(request)
        if entry.item_id in self._writes:
            raise ValueError(
                f"cannot write {request.key!r} in {request.table!r} twice in one transaction"
            )
        self._writes[entry.item_id] = entry
        return entry.pending

    def _cached_read(self, table: str, key: Key) -> Item | None:
        """Returns an earlier read of the item, if any. The commit validates that read."""
        item_id = to_item_id(table, key)
        if item_id in self._writes:
            raise ValueError(
                f"cannot read {key!r} in {table!r} after it was written in this transaction"
            )
        return self._reads.get(item_id)

    def _record_read(self, table: str, key: Key, read: ItemForUpdate) -> Item:
        item = read.item
        if item.exists and item.version is None:
            detail = f"{table!r} is an eventual table: transactions require strict tables"
            raise Rejected(400, "not_strict", detail, table)
        item_id = to_item_id(table, key)
        self._reads[item_id], self._originals[item_id] = item, read
        return item

    def _unmet_condition(self) -> PreconditionFailed | None:
        """Returns the error for a write whose condition is false for the item read, if any."""
        for item_id, item in self._reads.items():
            if item_id in self._writes and not self._writes[item_id].accepts(item):
                detail = "an item that the transaction read does not meet its write's condition"
                error = PreconditionFailed(412, "precondition_failed", detail, item_id[0])
                error.etag, error.version, error.item = item.etag, item.version, item
                return error
        return None

    def _entries(self, writes: dict[ItemId, _Entry]) -> list[_Entry]:
        """Returns the commit's requests: `writes`, with a precondition for each item read."""
        entries = {}
        for item_id, item in self._reads.items():
            table, partition, sort = item_id
            key = partition if sort is None else (partition, sort)
            entry = entries[item_id] = writes.get(item_id) or _Entry(Check(table, key))
            fields = entry.encoded.fields
            fields |= {"if_match": item.etag} if item.exists else {"if_none_match": "*"}
            if item.exists and isinstance(entry.request, Put):
                fields.setdefault("expires", "keep")
        return list((entries | writes).values())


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
            table, key, self._run(TableCalls(self._delivery, table).get_for_update(key))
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
            table, key, await self._run(TableCalls(self._delivery, table).get_for_update(key))
        )


Work = Callable[[Transaction], T]
AsyncWork = Callable[[AsyncTransaction], Awaitable[T]]


def commit(delivery: Delivery, buffer: TransactionBuffer, runs: int) -> Steps[bool]:
    """Commits the transaction. Returns false after a conflict if the caller should retry. `runs` is
    the number of attempts so far."""
    # An unmet condition is final only if the reads are still current, so validate them alone.
    unmet_condition = buffer._unmet_condition()
    entries = buffer._entries({} if unmet_condition else buffer._writes)
    if not entries:
        return True
    reply, errors = yield from _send(delivery, entries)
    if reply.status == 200:
        if unmet_condition:
            raise unmet_condition
        return True
    # A stale read takes precedence, because it may have caused the other rejections.
    conflicts = [
        error
        for item_id, error in errors.items()
        if error.status == 412 and item_id in buffer._reads
    ]
    if (conflicts or not errors) and runs < MAX_RUNS:
        yield Pause(random.random() * RETRY_BACKOFF * runs)
        return False
    raise next(iter(conflicts or errors.values()), error_from_reply(reply))


def atomic_batch(
    delivery: Delivery,
    requests: Iterable[BatchRequest | Check],
    idempotency_key: str | None,
    timeout_ms: int | None,
) -> Steps[list[Item | Written]]:
    """Executes the requests as one transaction and returns their results."""
    entries = [_Entry(request) for request in requests]
    if entries:
        reply, errors = yield from _send(delivery, entries, idempotency_key, timeout_ms)
        if reply.status != 200:
            raise next(iter(errors.values()), error_from_reply(reply))
    return [entry.pending.result for entry in entries]


def _send(
    delivery: Delivery,
    entries: Sequence[_Entry],
    idempotency_key: str | None = None,
    timeout_ms: int | None = None,
) -> Steps[tuple[Reply, dict[ItemId, Rejected]]]:
    """Sends a transaction, and stores the results in `entries` if it commits. Returns the response
    and the rejections that aborted the transaction. A transient abort has none."""
    body = requests_body(entry.encoded.to_json() for entry in entries)
    headers = {"content-type": JSON} | write_headers(idempotency_key)
    check_headers(headers)
    path = with_query("/v1/transaction", timeout_ms=timeout_ms)
    request = Request("POST", path, headers, body, has_generated_key=idempotency_key is None)
    reply = yield from delivery.send(request)
    response = json_body(reply)
    if "answers" not in response:
        raise error_from_reply(reply)
    errors = {}
    for entry, fields in zip(entries, response["answers"], strict=False):
        result = parse_result(entry.request, fields)
        if reply.status == 200:
            entry.pending._result = result
        elif isinstance(result, Rejected) and result.status not in (FAILED_DEPENDENCY, 404, 503):
            errors[entry.item_id] = result
    return reply, errors
