"""Tests the attempt headers of retried writes, and which responses are final."""

from __future__ import annotations

import asyncio
import re
from email.utils import formatdate

import pytest
from callers import AsyncCaller, Caller, SyncCaller
from server import Server
from simulation import (
    BROKEN,
    GET,
    HUNG,
    OK,
    PUT,
    REFUSED,
    DelayedReply,
    ScriptedResult,
    Simulation,
    forever,
    response,
)

from kinfold import DeduplicationExpired, OutcomeUnknown, PreconditionFailed, Rejected, Unavailable
from kinfold.calls import TableCalls
from kinfold.items import parse_write_result
from kinfold.messages import Request, RequestKind
from kinfold.raw import send_raw

FRESH_PUT = Request(
    "PUT",
    PUT.path,
    {"idempotency-key": "k"},
    b"",
    "t",
    b"a",
    RequestKind.WRITE,
    has_generated_key=True,
)


def reply_with_date(seconds: float) -> ScriptedResult:
    return response(200, date=formatdate(seconds, usegmt=True))


def attempt_numbers(simulation: Simulation) -> list[int]:
    return [int(re.findall(r"attempt: (\d+)", head)[0]) for head in simulation.attempt_headers]


def sent_times(simulation: Simulation) -> list[str]:
    """Returns each attempt's `Kinfold-Sent` header, or "" if absent."""
    return [(re.findall(r"sent: (.*)\r\n", head) or [""])[0] for head in simulation.attempt_headers]


def test_attempts_are_numbered_and_carry_first_send_time() -> None:
    simulation = Simulation("a", "b", "c")
    # The cluster's clock is an hour ahead of the client's.
    cluster = simulation.now + simulation.wall + 3600
    simulation.send(GET, [reply_with_date(cluster)])
    simulation.attempt_headers.clear()
    simulation.now += 100
    simulation.send(FRESH_PUT, [response(503), response(429, retry_after="3"), BROKEN, OK])
    assert attempt_numbers(simulation) == [1, 2, 3, 4]
    assert set(sent_times(simulation)) == {formatdate(cluster + 100, usegmt=True)}


def test_reads_and_caller_keyed_writes_omit_attempt_headers() -> None:
    simulation = Simulation("a", "b")
    simulation.send(GET, [response(503), OK])
    simulation.send(PUT, [response(503), OK])
    assert simulation.attempt_headers == [""] * 4


def test_send_time_is_omitted_until_cluster_time_is_known() -> None:
    simulation = Simulation("a", "b", "c")
    cluster = simulation.now + simulation.wall
    simulation.send(
        FRESH_PUT, [response(503), response(503, date=formatdate(cluster, usegmt=True)), OK]
    )
    assert sent_times(simulation) == ["", "", formatdate(cluster - 1, usegmt=True)]


@pytest.mark.parametrize("jump", [-7200, 7200], ids=["set back", "frozen, or set"])
def test_clock_jump_invalidates_cluster_time(jump: float) -> None:
    simulation = Simulation("a", "b")
    simulation.send(GET, [reply_with_date(simulation.now + simulation.wall)])
    simulation.wall += jump
    simulation.send(FRESH_PUT, [OK])
    assert sent_times(simulation)[-1] == ""


def test_cluster_time_ignores_one_skewed_node() -> None:
    for skew in (-9999, 9999):
        simulation = Simulation("a", "b", "c")
        true_time = simulation.now + simulation.wall
        for offset in (0, skew, 0):
            simulation.send(GET, [reply_with_date(true_time + offset)])
        simulation.send(FRESH_PUT, [OK])
        assert sent_times(simulation)[-1] == formatdate(true_time, usegmt=True)


def test_invalid_date_header_is_ignored() -> None:
    simulation = Simulation("a")
    for date in ("", "now", "Thu, 99 Dec 99999 99:99:99 GMT"):
        simulation.send(GET, [response(200, date=date)])
        assert simulation.send(FRESH_PUT, [OK]).status == 200
    assert set(sent_times(simulation)) == {""}


@pytest.mark.parametrize("status", [404, 409, 412, 428])
def test_rejection_of_superseded_attempt_is_ignored(status: int) -> None:
    late = DelayedReply(response(status), 0.15)
    simulation = Simulation("a", "b")
    assert simulation.send(FRESH_PUT, [late, DelayedReply(response(204), 0.1)]).status == 204
    # Without a response to the later attempt, the outcome is unknown.
    simulation = Simulation("a", "b")
    with pytest.raises(OutcomeUnknown):
        simulation.send(FRESH_PUT, [late, *[HUNG] * 9])


def test_late_abort_of_resent_transaction_is_ignored() -> None:
    commit = Request("POST", "/v1/transaction", FRESH_PUT.headers, b"", has_generated_key=True)
    late = DelayedReply(response(409), 1.7)
    simulation = Simulation("a", "b")
    assert simulation.send(commit, [late, DelayedReply(response(200), 0.5)]).status == 200


def test_rejection_is_final_if_no_later_attempt_was_sent() -> None:
    simulation = Simulation("a", "b")
    assert (
        simulation.send(FRESH_PUT, [DelayedReply(response(412), 0.15), REFUSED, *[HUNG] * 9]).status
        == 412
    )


def test_success_of_earlier_attempt_is_final() -> None:
    simulation = Simulation("a", "b")
    assert simulation.send(FRESH_PUT, [DelayedReply(response(204), 0.3), HUNG]).status == 204


MAYBE_STORED = response(504, b'{"code":"quorum_unmet","stored":"maybe"}')
BUSY = response(503, b'{"code":"overloaded","stored":"no"}')
PRECONDITION_FAILED = response(412, b'{"code":"precondition_failed","stored":"no"}')
FORGOTTEN = response(409, b'{"code":"outcome_forgotten","stored":"no"}')


@pytest.mark.parametrize(
    ("script", "kind", "is_unknown"),
    [
        (forever(MAYBE_STORED), Rejected, True),
        (forever(HUNG), Unavailable, True),
        ([BROKEN, *[BUSY] * 9], Rejected, True),
        (forever(BUSY), Rejected, False),
        (forever(REFUSED), Unavailable, False),
        ([BROKEN, PRECONDITION_FAILED], PreconditionFailed, False),
        ([BROKEN, FORGOTTEN], DeduplicationExpired, False),
    ],
)
def test_errors_report_whether_outcome_is_unknown(
    script: list[ScriptedResult], kind: type, is_unknown: bool
) -> None:
    simulation = Simulation("a", "b")
    with pytest.raises(kind) as error:
        simulation.run(TableCalls(simulation.delivery, "t").put("a", 1), iter(script))
    assert isinstance(error.value, OutcomeUnknown) is is_unknown
    if isinstance(error.value, OutcomeUnknown):
        assert len(error.value.idempotency_key) == 36
    assert error.value.may_be_stored is (is_unknown or kind is DeduplicationExpired)


@pytest.mark.parametrize("caller", [SyncCaller, AsyncCaller], ids=["Client", "AsyncClient"])
def test_resend_on_closed_pooled_connection_counts_as_attempt(caller: type[Caller]) -> None:
    async def calls(server: Server) -> None:
        client = caller([server.url])
        await client.call("t", "put", "k", 1)
        # The server may have received the dropped request, so the resend is attempt 2.
        server.writes_to_drop = 1
        await client.call("t", "put", "k", 2)
        await client.call("t", "put", "k", 3, idempotency_key="mine")
        await client.close()

    with Server() as server:
        asyncio.run(calls(server))
        assert server.attempts == ["1", "1", "2", None]


@pytest.mark.parametrize("code", ["not_indexed", "not_changed", "not_yet_defined"])
def test_write_warning_is_returned_and_logged_and_keeps_attempt_headers(
    code: str, caplog: pytest.LogCaptureFixture
) -> None:
    simulation = Simulation("a")
    warning = f"{code}: the reason"
    for _ in range(3):
        reply = simulation.send(FRESH_PUT, [response(204, kinfold_warning=warning)])
        assert parse_write_result(reply).warning == warning
    assert all(simulation.attempt_headers)
    assert caplog.messages == [warning] * 3


def test_raw_write_fails_over_only_if_unsent() -> None:
    def send(*script: ScriptedResult) -> int:
        simulation = Simulation("a", "b", "c")
        return simulation.run(
            send_raw(simulation.delivery, "POST", "/x", {}, None), iter(script)
        ).status

    assert send(REFUSED, OK) == 200
    assert send(response(504), OK) == 504
    for failure in (BROKEN, HUNG):
        with pytest.raises(OutcomeUnknown):
            send(failure, OK)


@pytest.mark.parametrize("caller", [SyncCaller, AsyncCaller])
def test_raw_write_is_validated_and_not_resent(caller: type[Caller]) -> None:
    async def run(client: Caller) -> None:
        await client.call_client("request", "GET", "/x")  # Leaves a connection in the pool.
        with pytest.raises(OutcomeUnknown):
            await client.call_client("request", "PUT", "/x", 1)
        for path, headers in [("x", {}), ("/ x", {}), ("/", {"a\n": ""}), ("/", {"a": "\n"})]:
            with pytest.raises(ValueError, match=r"invalid|ASCII"):
                await client.call_client("request", "PUT", path, headers=headers)
        await client.close()

    with Server() as server:
        server.writes_to_drop = 1
        asyncio.run(run(caller([server.url])))
        assert len(server.attempts) == 1
