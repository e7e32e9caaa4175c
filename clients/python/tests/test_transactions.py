"""Tests transaction commit requests and retries."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from simulation import Simulation

from kinfold import OperationRefused, PreconditionFailed, Rejected, Transaction
from kinfold.messages import Outcome, Reply
from kinfold.transactions import MAX_RUNS, commit

ETAG = '"7"'
ITEM = Reply(
    200,
    {
        "content-type": "application/json",
        "etag": ETAG,
        "kinfold-version": "7",
        "kinfold-context": "c",
    },
    b"5",
)
ABSENT = Reply(404, {"kinfold-context": ""}, b'{"code": "not_found"}')
DONE = Reply(200, {}, b'{"answers": []}')


def aborted_reply(*responses: dict[str, Any]) -> Reply:
    """Builds the response to an aborted transaction."""
    body = {"code": "transaction_refused", "detail": "no", "answers": responses}
    return Reply(409, {}, json.dumps(body).encode())


def commit_requests(transaction: Transaction) -> list[tuple[str, dict[str, Any]]]:
    """Returns the verb and the JSON fields of each request that a commit would send."""
    entries = transaction._entries(transaction._writes)
    return [json.loads(entry.encoded.to_json()).popitem() for entry in entries]


NOT_DONE = {"status": 424, "code": "not_done", "detail": "not done"}
CHANGED = {"status": 412, "code": "precondition_failed", "detail": "changed", "etag": '"8"'}


def begin(script: Iterator[Outcome]) -> tuple[Simulation, Transaction]:
    simulation = Simulation("a")
    return simulation, Transaction(lambda steps: simulation.run(steps, script), simulation.delivery)


def move(transaction: Transaction) -> None:
    """Reads two items, and writes the first one and a third."""
    value = transaction.get("t", "a").value
    assert transaction.get("t", "b").value is None
    transaction.put("t", "a", value - 1)
    transaction.operate("t", ("c", "1"), {"add": 1})


def test_reads_become_preconditions() -> None:
    _, transaction = begin(iter([ITEM, ABSENT]))
    move(transaction)
    requests = [
        (verb, {name: value for name, value in fields.items() if not name.endswith("base64")})
        for verb, fields in commit_requests(transaction)
    ]
    value = {"value": 4, "content_type": "application/json"}
    assert requests == [
        ("put", {"table": "t", "if_match": ETAG, "expires": "keep", **value}),
        ("check", {"table": "t", "if_none_match": "*"}),
        ("operation", {"table": "t", "body": {"add": 1}}),
    ]


def try_commit(response: Reply, runs: int) -> bool:
    """Returns whether attempt number `runs` commits when the server sends `response`."""
    simulation, transaction = begin(iter([ITEM, ABSENT]))
    move(transaction)
    done: bool = simulation.run(commit(simulation.delivery, transaction, runs), iter([response]))
    return done


def test_conflict_is_retried() -> None:
    assert try_commit(DONE, 1)
    assert not try_commit(aborted_reply(CHANGED, NOT_DONE, NOT_DONE), 1)
    with pytest.raises(PreconditionFailed, match="changed"):
        try_commit(aborted_reply(CHANGED, NOT_DONE, NOT_DONE), MAX_RUNS)


def test_permanent_failure_is_not_retried() -> None:
    forbidden = {"status": 409, "code": "operation_refused", "detail": "below zero"}
    with pytest.raises(OperationRefused, match="below zero"):
        try_commit(aborted_reply(NOT_DONE, NOT_DONE, forbidden), 1)
    simulation, transaction = begin(iter([]))
    transaction.put("t", "a", 1, if_absent=True)
    with pytest.raises(PreconditionFailed) as caught:
        simulation.run(commit(simulation.delivery, transaction, 1), iter([aborted_reply(CHANGED)]))
    assert (caught.value.table, caught.value.etag) == ("t", '"8"')
    with pytest.raises(Rejected, match="strict"):
        try_commit(Reply(400, {}, b'{"code": "not_strict", "detail": "strict tables only"}'), 1)


def test_an_item_is_written_once_and_not_read_afterwards() -> None:
    _, transaction = begin(iter([]))
    transaction.delete("t", "a")
    with pytest.raises(ValueError, match="twice"):
        transaction.put("t", "a", 1)
    with pytest.raises(ValueError, match="after it was written"):
        transaction.get("t", "a")


def test_empty_transaction_sends_nothing() -> None:
    simulation, transaction = begin(iter([]))
    assert simulation.run(commit(simulation.delivery, transaction, 1), iter([]))
    assert not simulation.tried


def test_insert_of_item_read_as_present_fails_once_reads_are_validated() -> None:
    script = iter([ITEM, aborted_reply(CHANGED), DONE])
    simulation, transaction = begin(script)
    transaction.get("t", "a")
    transaction.put("t", "a", 1, if_absent=True)
    assert not simulation.run(commit(simulation.delivery, transaction, 1), script)
    with pytest.raises(PreconditionFailed):
        simulation.run(commit(simulation.delivery, transaction, 2), script)


def test_write_keeps_its_value_if_the_caller_changes_it() -> None:
    _, transaction = begin(iter([]))
    value = {"months": [1]}
    transaction.put("t", "a", value)
    transaction.operate("t", "b", value)
    value["months"].append(2)
    (_, put), (_, operation) = commit_requests(transaction)
    assert put["value"] == operation["body"] == {"months": [1]}
