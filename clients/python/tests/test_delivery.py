"""Tests retries, failover and hedging against simulated endpoints."""

from __future__ import annotations

import os

import pytest
from simulation import (
    BROKEN,
    DEFAULT_LATENCY,
    GET,
    HUNG,
    OK,
    PUT,
    REFUSED,
    TIMEOUT,
    ScriptedResult,
    Simulation,
    forever,
    response,
)

from kinfold import Rejected, Unavailable
from kinfold.calls import TableCalls
from kinfold.delivery import (
    MAX_ATTEMPTS,
    MAX_RETRY_AFTER,
    MAX_TIMEOUTS,
    PROBE_INTERVAL,
    PROBE_TIMEOUT,
    WRITE_PROBE_TIMEOUT,
)
from kinfold.hedging import HEDGE_BURST, HEDGE_RATIO, INITIAL_HEDGE_DELAY, MIN_HEDGE_DELAY
from kinfold.messages import Request, RequestKind


@pytest.mark.parametrize(
    "status", [200, 204, 300, 400, 401, 403, 404, 409, 413, 422, 428, 500, 507]
)
@pytest.mark.parametrize("request_", [GET, PUT])
def test_final_response_is_not_retried(status: int, request_: Request) -> None:
    simulation = Simulation("a", "b")
    assert simulation.send(request_, [response(status)]).status == status
    assert len(simulation.tried) == 1


@pytest.mark.parametrize(
    "script", [REFUSED, BROKEN, HUNG, response(502), response(503), response(504)], ids=repr
)
@pytest.mark.parametrize("request_", [GET, PUT])
def test_transient_failure_fails_over_immediately(
    script: ScriptedResult, request_: Request
) -> None:
    simulation = Simulation("a", "b")
    assert simulation.send(request_, [script, OK]).status == 200
    assert sorted(simulation.tried) == ["a", "b"]
    assert (
        simulation.now - simulation.started_at
        <= INITIAL_HEDGE_DELAY + WRITE_PROBE_TIMEOUT + 2 * DEFAULT_LATENCY
    )


def test_stored_edit_without_context_is_not_repeated() -> None:
    simulation = Simulation("a")
    calls = TableCalls(simulation.delivery, "t")
    absent = response(404, b'{"code": "not_found"}')
    stored = response(409, b'{"code": "stored_before", "stored": "maybe"}')
    assert simulation.run(calls.update("k", lambda _: "text"), iter([absent, stored])) == "text"
    with pytest.raises(Rejected, match="stored_before") as error:
        simulation.run(calls.put("k", "text"), iter([stored]))
    assert error.value.may_be_stored


@pytest.mark.parametrize("code", [b"too_many_siblings", b"version_too_old"])
def test_update_that_may_be_stored_is_not_repeated(code: bytes) -> None:
    simulation = Simulation("a", "b")
    update = TableCalls(simulation.delivery, "t").update("k", lambda count: (count or 0) + 1)
    read = response(404, b'{"code": "not_found"}')
    rejected = response(409, b'{"code": "%s", "stored": "no"}' % code)
    script: list[ScriptedResult] = [read, response(504, MAYBE_STORED), rejected, read, OK]
    with pytest.raises(Rejected, match=code.decode()) as error:
        simulation.run(update, iter(script))
    assert error.value.may_be_stored
    assert "another attempt" in str(error.value)


def test_rate_limit_backs_off_before_failover() -> None:
    simulation = Simulation("a", "b")
    assert simulation.send(PUT, [response(429, retry_after="2"), OK]).status == 200
    assert 2 <= simulation.pauses[0] < 3


@pytest.mark.parametrize(
    ("script", "minimum", "maximum"),
    [
        ("2", 2, 2.5),
        ("3600", MAX_RETRY_AFTER, MAX_RETRY_AFTER + 0.5),
        ("Wed, 21 Oct 2026", 0, 0.5),
        ("²", 0, 1),
    ],
)
def test_backoff_honors_capped_retry_after(script: str, minimum: float, maximum: float) -> None:
    simulation = Simulation("a")
    simulation.send(GET, [response(503, retry_after=script), OK])
    assert minimum <= simulation.pauses[0] <= maximum


def test_overloaded_cluster_gets_bounded_retries_with_backoff() -> None:
    simulation = Simulation("a", "b", "c", "d")
    assert simulation.send(GET, forever(response(503, retry_after="1"))).status == 503
    assert len(simulation.tried) == MAX_ATTEMPTS
    assert simulation.pauses == sorted(simulation.pauses)
    assert len(simulation.pauses) == MAX_ATTEMPTS - 2
    assert sum(simulation.pauses) > 3


def test_starting_nodes_do_not_trigger_backoff() -> None:
    simulation = Simulation("a", "b", "c")
    starting = response(503, b'{"code": "not_ready"}', retry_after="1")
    assert simulation.send(PUT, [starting, starting, OK]).status == 200
    assert simulation.pauses == []


def test_call_has_deadline() -> None:
    simulation = Simulation("a", "b", "c", "d", "e")
    with pytest.raises(Unavailable, match="c: timed out"):
        simulation.send(GET, forever(HUNG))
    assert TIMEOUT <= simulation.now - simulation.started_at <= MAX_TIMEOUTS * TIMEOUT


def test_outage_fails_fast_with_advice() -> None:
    simulation = Simulation("http://a:1", "http://b:2")
    with pytest.raises(Unavailable, match=r"http://b:2.*refused.*kinfold dev") as error:
        simulation.send(PUT, forever(REFUSED))
    assert not error.value.may_be_stored
    assert simulation.pauses == sorted(simulation.pauses)
    assert 1 < sum(simulation.pauses) < 3


def test_retries_span_restart_of_only_node() -> None:
    assert Simulation("a").send(PUT, [REFUSED, REFUSED, REFUSED, OK]).status == 200


MAYBE_STORED = b'{"code": "quorum_unmet", "stored": "maybe"}'
NOT_STORED = b'{"code": "overloaded", "stored": "no"}'


@pytest.mark.parametrize(
    ("script", "is_uncertain"),
    [
        ([response(503, NOT_STORED)] * MAX_ATTEMPTS, False),
        ([response(504, MAYBE_STORED)] * MAX_ATTEMPTS, True),
        ([response(502)] * MAX_ATTEMPTS, True),
        # The first attempt may have been stored, regardless of later responses.
        ([BROKEN, *[response(503, NOT_STORED)] * MAX_ATTEMPTS], True),
        ([HUNG, response(400, NOT_STORED)], True),
        ([response(504, MAYBE_STORED), response(400, NOT_STORED)], True),
        ([response(400)], False),
    ],
)
def test_failed_write_reports_may_be_stored(
    script: list[ScriptedResult], is_uncertain: bool
) -> None:
    assert Simulation("a", "b").send(PUT, script).may_be_stored is is_uncertain
    assert Simulation("a", "b").send(GET, script).may_be_stored is False


def test_write_without_response_may_be_stored() -> None:
    with pytest.raises(Unavailable, match="read before you write again") as error:
        Simulation("a", "b").send(PUT, forever(HUNG))
    assert error.value.may_be_stored


def test_failed_endpoint_is_tried_last_until_refresh_succeeds() -> None:
    simulation = Simulation("a", "b")
    simulation.send(GET, [REFUSED, OK])
    dead = simulation.tried[0]
    simulation.tried.clear()
    for _ in range(4):
        simulation.send(GET, [OK])
    assert dead not in simulation.tried

    simulation.now += 2
    refresh = simulation.nodes.take_refresh()
    assert refresh is not None
    simulation.run(refresh, forever(response(404)))
    simulation.tried.clear()
    for _ in range(4):
        simulation.send(GET, [OK])
    assert dead in simulation.tried


def test_refresh_runs_once_and_only_with_several_endpoints() -> None:
    simulation = Simulation("a", "b")
    assert simulation.nodes.take_refresh() is not None
    assert simulation.nodes.take_refresh() is None
    assert Simulation("a").nodes.take_refresh() is None


@pytest.mark.parametrize("request_", [GET, PUT])
def test_hung_node_adds_bounded_latency(request_: Request) -> None:
    simulation = Simulation("a", "b", "c")
    for _ in range(30):
        simulation.send(request_, [OK])
    simulation.hung = {"a"}
    simulation.tried.clear()
    longest = 0.0
    for _ in range(30):
        started_at = simulation.now
        simulation.send(request_, forever(OK))
        longest = max(longest, simulation.now - started_at)
    probe_time = WRITE_PROBE_TIMEOUT if request_.is_write else 0
    assert longest <= MIN_HEDGE_DELAY[request_.kind] + probe_time + 2 * DEFAULT_LATENCY
    assert simulation.tried.count("a") == 1, "the hung node should be tried last"


@pytest.mark.parametrize("kind", [RequestKind.WRITE, RequestKind.OPERATE, RequestKind.MANY])
def test_slow_write_is_not_hedged(kind: RequestKind) -> None:
    write = Request("POST", "/", table="t", partition_key=b"a", kind=kind)
    simulation = Simulation("a", "b", "c")
    for _ in range(30):
        simulation.send(write, [OK])
    simulation.tried.clear()
    simulation.latency = 5.0
    assert simulation.send(write, forever(OK)).status == 200
    assert len(simulation.tried) == 1

    simulation.hung, simulation.latency = {"a"}, DEFAULT_LATENCY
    for _ in range(3):
        started_at = simulation.now
        assert simulation.send(write, forever(OK)).status == 200
        assert simulation.now - started_at < 2


def test_hedge_budget_limits_load_on_slow_cluster() -> None:
    simulation, count = Simulation("a", "b", "c"), 200
    for _ in range(count):
        simulation.send(GET, [OK])
    simulation.tried.clear()
    for index in range(count):
        # Double the latency whenever the estimator has adapted.
        simulation.latency = 0.05 * 2 ** (index // 40)
        simulation.send(GET, forever(OK))
    assert count < len(simulation.tried) <= count + HEDGE_BURST + HEDGE_RATIO * count


def test_long_poll_detects_hung_node() -> None:
    long_poll = Request("GET", "/v1/tables/t/changes?wait=30s", wait=30.0)
    simulation = Simulation("a", "b")
    simulation.latency = 29.5
    simulation.send(long_poll, [OK])
    assert len(simulation.tried) == 1, "an idle long poll should not fail over"
    assert simulation.probes == 29

    started_at, simulation.hung, simulation.latency = simulation.now, {"a"}, DEFAULT_LATENCY
    simulation.tried.clear()
    for _ in range(2):
        simulation.send(long_poll, forever(OK))
    assert sorted(simulation.tried) == ["a", "b", "b"]
    assert simulation.now - started_at <= PROBE_INTERVAL + PROBE_TIMEOUT + 2 * DEFAULT_LATENCY


def test_fork_resets_endpoint_state() -> None:
    simulation = Simulation("a", "b")
    parent_nodes = simulation.delivery.nodes
    # Simulate a parent thread that holds the lock during the fork.
    parent_nodes._lock.acquire()
    child = os.fork()
    if not child:
        simulation.send(GET, [REFUSED, OK])
        os._exit(simulation.delivery.nodes is parent_nodes)
    assert os.waitpid(child, 0)[1] == 0
    assert simulation.delivery.nodes is parent_nodes
