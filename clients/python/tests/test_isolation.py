"""Tests that the client avoids a node that responds but cannot reach a quorum."""

from __future__ import annotations

from dataclasses import replace

import pytest
from simulation import GET, OK, PUT, Simulation, forever, response
from test_batch import DONE, MAYBE_STORED, batch_reply
from test_ring import preferred_endpoint, refresh_ring

from kinfold import Put
from kinfold.batch import batch
from kinfold.delivery import MAX_ATTEMPTS
from kinfold.messages import Request, RequestKind
from kinfold.nodes import MIN_DEMOTION, REFRESH_RETRY_INTERVAL

QUORUM_UNMET = response(504, b'{"code": "quorum_unmet", "stored": "maybe"}')
OPERATE = replace(PUT, method="POST", kind=RequestKind.OPERATE)


def routed() -> tuple[Simulation, str]:
    """Returns a simulation that knows the ring, and the first primary of the requests' item."""
    simulation = refresh_ring(Simulation("a", "b", "c"), a="x", b="y", c="z")
    return simulation, preferred_endpoint(simulation, b"a")


@pytest.mark.parametrize("request_", [GET, PUT, OPERATE])
def test_isolated_node_is_tried_last_until_it_is_ready(request_: Request) -> None:
    simulation, primary = routed()
    simulation.send(request_, [QUORUM_UNMET, OK])
    simulation.send(request_, [OK])
    assert simulation.tried.count(primary) == 1

    for seconds, status, is_restored in [
        (REFRESH_RETRY_INTERVAL, 200, False),
        (MIN_DEMOTION, 503, False),
        (REFRESH_RETRY_INTERVAL, 200, True),
    ]:
        simulation.now += seconds
        refresh = simulation.nodes.take_refresh()
        assert refresh is not None
        simulation.run(refresh, forever(response(status)))
        assert (preferred_endpoint(simulation, b"a") == primary) == is_restored
    assert [request.path for request in simulation.requests[3:]] == ["/readyz"] * 2


@pytest.mark.parametrize("failures", [3, MAX_ATTEMPTS])
def test_request_that_fails_on_every_node_demotes_none(failures: int) -> None:
    simulation, _ = routed()
    order = simulation.nodes.order("t", b"a")
    simulation.send(PUT, [*[QUORUM_UNMET] * failures, OK])
    assert set(simulation.tried) == {"a", "b", "c"}
    assert simulation.nodes.order("t", b"a") == order
    assert all(endpoint.demoted_at is None for endpoint in order)


def test_batch_is_retried_on_another_node() -> None:
    simulation, _ = routed()
    # The second node's failure of the request with `w="all"` must not demote it.
    puts = [Put("t", "a", 1, w="all"), Put("t", "b", 1)]
    script = [batch_reply(MAYBE_STORED, MAYBE_STORED), batch_reply(MAYBE_STORED, DONE)]
    script += [batch_reply(MAYBE_STORED)] * (MAX_ATTEMPTS - 2)
    assert simulation.run(batch(simulation.delivery, puts), iter(script))[1] == "c"
    # The body includes the idempotency keys.
    assert simulation.requests[0].body == simulation.requests[1].body
    first_choices = {simulation.nodes.order()[0].url for _ in range(3)}
    assert first_choices == {"a", "b", "c"} - {simulation.tried[0]}
