"""Tests batch splitting, encoding and retries."""

from __future__ import annotations

import json
import uuid
from datetime import timedelta
from typing import Any

import pytest
from simulation import Simulation

from kinfold import Delete, Get, Operate, Put, Rejected
from kinfold.batch import MAX_BYTES, MAX_REQUESTS, batch, batch_size, encode_request
from kinfold.delivery import MAX_ATTEMPTS
from kinfold.messages import Outcome, Reply

DONE = {"status": 204, "context": "c"}
BUSY = {"status": 503, "code": "quorum_unmet", "detail": "busy", "stored": "no"}
MAYBE_STORED = {"status": 504, "code": "quorum_unmet", "detail": "late", "stored": "maybe"}
INVALID = {"status": 400, "code": "invalid_context", "detail": "wrong", "stored": "no"}
PUTS = [Put("t", key, 1) for key in "abc"]


def batch_reply(*responses: dict[str, Any]) -> Reply:
    """Builds a batch response from per-request results."""
    failed = any(response["status"] >= 400 for response in responses)
    body = {"answers": responses} | ({"code": "batch_incomplete"} if failed else {})
    return Reply(409 if failed else 200, {}, json.dumps(body).encode())


def run_batch(responses: list[Outcome]) -> tuple[list[Any], list[float]]:
    """Runs three puts against scripted responses. Returns the results and backoff delays."""
    simulation = Simulation("a")
    return simulation.run(batch(simulation.delivery, PUTS), iter(responses)), simulation.pauses


def test_only_transient_failures_are_retried() -> None:
    # The call fails unless each response has exactly one result per request sent.
    responses, pauses = run_batch(
        [batch_reply(BUSY, INVALID, MAYBE_STORED), batch_reply(BUSY, DONE), batch_reply(DONE)]
    )
    assert [responses[0], responses[2]] == ["c", "c"]
    assert isinstance(responses[1], Rejected)
    assert responses[1].code == "invalid_context"
    assert len(pauses) == 2


def test_exhausted_retries_report_may_be_stored() -> None:
    first, later = batch_reply(DONE, BUSY, MAYBE_STORED), batch_reply(BUSY, BUSY)
    responses, _ = run_batch([first, *[later] * (MAX_ATTEMPTS - 1)])
    assert responses[0] == "c"
    assert [response.may_be_stored for response in responses[1:]] == [False, True]


def test_rejected_batch_raises() -> None:
    with pytest.raises(Rejected, match="no table"):
        run_batch([Reply(400, {}, b'{"code": "bad_request", "detail": "no table"}')])


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        (b'"detail": "reworded", "request_detail": "no table"', "no table"),
        (b'"detail": "reworded", "missing_sort_key": true', "the table has sort keys: pass"),
    ],
)
def test_batch_error_uses_callers_request_index(fields: bytes, expected: str) -> None:
    simulation = Simulation("a")
    puts = [Put("t", str(number), 1) for number in range(MAX_REQUESTS + 2)]
    rejection = Reply(400, {}, b'{"request": 1, %b}' % fields)
    individual_reply = Reply(404, {}, b'{"code": "no_such_table"}')
    done = batch_reply(*[DONE] * MAX_REQUESTS)
    with pytest.raises(Rejected, match=f"^request {MAX_REQUESTS + 1}: {expected}") as error:
        simulation.run(batch(simulation.delivery, puts), iter([done, rejection, individual_reply]))
    assert error.value.may_be_stored


def test_huge_integer_in_response_is_preserved() -> None:
    long = {"status": 200, "value": 0, "content_type": "application/json"}
    digits = b"7" * 5_000
    reply = Reply(200, {}, batch_reply(long).body.replace(b'"value": 0', b'"value": ' + digits))
    simulation = Simulation("a")
    [item] = simulation.run(batch(simulation.delivery, [Get("t", "a")]), iter([reply]))
    assert str(item.value).encode() == digits


def test_batch_size_respects_server_limits() -> None:
    assert batch_size([1] * 2 * MAX_REQUESTS) == MAX_REQUESTS
    assert batch_size([MAX_BYTES + 1, 1]) == 1
    assert batch_size([1, MAX_BYTES]) == 1
    assert batch_size([1, MAX_BYTES - 4, 1]) == 2


def test_batch_requests_match_wire_format() -> None:
    assert json.loads(encode_request(Get("t", ("a", b"\xff")))) == {
        "get": {"table": "t", "partition_key_base64": "YQ==", "sort_key_base64": "/w=="}
    }
    key = {"table": "t", "partition_key_base64": "YQ==", "idempotency_key": "k"}
    delete = Delete("t", "a", context="c", idempotency_key="k")
    assert json.loads(encode_request(delete)) == {"delete": key | {"context": "c"}}
    operate = Operate("t", "a", {"add": 1}, expires=timedelta(seconds=1), idempotency_key="k")
    assert json.loads(encode_request(operate)) == {
        "operation": key | {"body": {"add": 1}, "expires": "1000ms"}
    }
    assert json.loads(encode_request(Put("t", "a", 1)))["put"]["idempotency_key"]


def test_batch_rejects_invalid_request_type() -> None:
    with pytest.raises(TypeError, match="Get, Put, Delete and Operate"):
        encode_request({"get": "a"})  # type: ignore[arg-type]


class CountingDict(dict[str, int]):
    """A value that counts how often it is serialized."""

    serializations = 0

    def items(self) -> Any:
        self.serializations += 1
        return super().items()


@pytest.mark.parametrize("request_type", [Put, Operate])
def test_value_is_serialized_once(request_type: type[Put | Operate]) -> None:
    value = CountingDict(add=1)
    assert b'{"add":1}' in encode_request(request_type("t", "a", value))
    assert value.serializations == 1


@pytest.mark.parametrize("request_type", [Put, Operate])
@pytest.mark.parametrize("value", [[float("nan")], {1: 0, "1": 0}, ["\ud800"], "\ud800", [b""]])
def test_invalid_value_is_rejected(request_type: type[Put | Operate], value: object) -> None:
    with pytest.raises((TypeError, ValueError), match=r"JSON|Unicode"):
        encode_request(request_type("t", "a", value))


def test_generated_idempotency_keys_are_distinct_uuids() -> None:
    keys = {json.loads(encode_request(PUTS[0]))["put"]["idempotency_key"] for _ in range(100)}
    assert len(keys) == 100
    assert all(str(uuid.UUID(key, version=4)) == key for key in keys)
