"""Scripted endpoints and a virtual clock, for testing retries without I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from kinfold.delivery import PROBE, Delivery
from kinfold.messages import (
    Outcome,
    Pause,
    Reply,
    Request,
    RequestKind,
    Send,
    Steps,
    TransportFailure,
)
from kinfold.nodes import Nodes


@dataclass
class DelayedReply:
    """A response that arrives after the node has hung for `seconds`."""

    result: Reply
    seconds: float


ScriptedResult = Reply | TransportFailure | DelayedReply | None
"""The scripted result of one attempt. None makes the node hang."""

GET = Request("GET", "/v1/tables/t/items/a", table="t", partition_key=b"a", kind=RequestKind.READ)
PUT = Request("PUT", "/v1/tables/t/items/a", table="t", partition_key=b"a", kind=RequestKind.WRITE)
REFUSED = TransportFailure("connection refused", was_sent=False)
BROKEN = TransportFailure("the connection broke", was_sent=True)
HUNG = None
OK = Reply(200, {}, b"1")
TIMEOUT = 10.0
DEFAULT_LATENCY = 0.001
"""Response latency in seconds."""


def response(status: int, body: bytes = b"", **headers: str) -> Reply:
    return Reply(status, {name.replace("_", "-"): value for name, value in headers.items()}, body)


def forever(result: ScriptedResult) -> Iterator[ScriptedResult]:
    while True:
        yield result


class Simulation:
    def __init__(self, *endpoints: str) -> None:
        self.now = 1000.0
        self.started_at = self.now
        self.wall = 1.8e9
        """Offset of the wall clock from the monotonic clock."""
        self.tried: list[str] = []
        self.requests: list[Request] = []
        """The request that was sent to each endpoint in `tried`."""
        self.pauses: list[float] = []
        self.latency = DEFAULT_LATENCY
        self.probes = 0
        """Number of liveness probes sent."""
        self.attempt_headers: list[str] = []
        """The attempt headers of each request sent."""
        self.hung: set[str] = set()
        """Endpoints that never respond, regardless of the script."""
        self.delivery = Delivery(endpoints, TIMEOUT, self._make_nodes, lambda: 1.0)
        self.nodes = self.delivery.nodes

    def _make_nodes(self, endpoints: Sequence[str]) -> Nodes:
        return Nodes(endpoints, lambda: self.now, lambda: self.now + self.wall)

    def send(self, request: Request, script: Iterable[ScriptedResult]) -> Reply:
        return self.run(self.delivery.send(request), iter(script))

    def run(self, steps: Steps[Any], script: Iterator[ScriptedResult]) -> Any:
        """Executes the steps in virtual time, taking each request's result from `script`."""
        outcome: Outcome = None
        pending: list[tuple[float, int, Reply | TransportFailure]] = []
        result: ScriptedResult
        count = 0
        try:
            while True:
                step = steps.send(outcome)
                outcome = None
                if isinstance(step, Pause):
                    self.pauses.append(step.seconds)
                    self.now += step.seconds
                if not isinstance(step, Send):
                    continue
                assert step.seconds >= 0
                if step.is_first:
                    pending.clear()
                    count = 0
                if step.endpoint:
                    if step.request is PROBE:
                        self.probes += 1
                        result, latency = OK, DEFAULT_LATENCY
                    else:
                        self.tried.append(step.endpoint)
                        self.requests.append(step.request)
                        self.attempt_headers.append(step.attempts.head() if step.attempts else "")
                        result, latency = next(script), self.latency
                        if result is None:
                            self.hung.add(step.endpoint)
                        if isinstance(result, DelayedReply):
                            self.hung.add(step.endpoint)
                            pending.append((self.now + result.seconds, count, result.result))
                    if result and step.endpoint not in self.hung:
                        assert not isinstance(result, DelayedReply)
                        pending.append((self.now + latency, count, result))
                    count += 1
                elif not pending:
                    self.pauses.append(step.seconds)
                pending.sort(key=lambda element: element[0])
                if pending and pending[0][0] <= self.now + step.seconds:
                    self.now, number, completed = pending.pop(0)
                    outcome = number, completed
                else:
                    self.now += step.seconds
        except StopIteration as end:
            return end.value
