"""Retries, failover and request hedging.

All clients follow the policy described in docs/clients.md.
"""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from .errors import Unavailable, UnknownUnavailable, json_body, may_have_stored
from .hedging import HEDGE_RATIO
from .messages import Attempts, Reply, Request, RequestKind, Send, Spawn, Steps, TransportFailure
from .nodes import Endpoint, Nodes

MAX_ATTEMPTS = 5
"""Maximum attempts per request: more than the expected number of simultaneous node failures, but
few enough not to amplify overload. Failed connection attempts do not count, except that a round in
which no endpoint was reachable counts as one."""
MAX_TIMEOUTS = 3
"""A call's deadline, as a multiple of the client's timeout."""
OVERLOAD_THRESHOLD = 2
"""After this many overload responses, the whole cluster is assumed to be overloaded and every
further attempt backs off."""
INITIAL_BACKOFF = 0.1
"""Initial backoff in seconds. It doubles each time, so that a few retries span a node restart."""
MAX_RETRY_AFTER = 5.0
"""Upper bound on `Retry-After`, in seconds. A proxy may request as much as an hour."""
PROBE_INTERVAL = 1.0
"""Seconds between liveness probes while a long poll or slow write is pending."""
PROBE_TIMEOUT = 0.5
"""Timeout of a liveness probe, in seconds."""
WRITE_PROBE_TIMEOUT = 0.02
"""Probe timeout for single-item writes, which are latency-sensitive. Exceeds a normal process
pause."""
PROBE = Request("GET", "/healthz")

RETRYABLE_STATUSES = (429, 502, 503, 504)
"""Transient errors. A write that returned 504 may have been stored, but its idempotency key makes
the retry safe."""
STATE_DEPENDENT_STATUSES = (404, 409, 412, 428)
"""Rejections that depend on the item's state. They are not final if a later attempt was sent,
because that attempt may see a different state."""


class Delivery:
    def __init__(
        self,
        endpoints: Sequence[str],
        timeout: float,
        make_nodes: Callable[[Sequence[str]], Nodes] = Nodes,
        random: Callable[[], float] = random.random,
    ) -> None:
        if not isinstance(timeout, (int, float)) or not timeout > 0:
            raise ValueError(f"timeout must be a positive number of seconds, got {timeout!r}")
        self._endpoints = endpoints
        self._timeout = timeout
        self._make_nodes = make_nodes
        self._random = random
        self._pid = os.getpid()
        self._nodes = make_nodes(endpoints)

    @property
    def nodes(self) -> Nodes:
        """The endpoint state of the current process. It is reset after a fork."""
        if self._pid != os.getpid():
            # Another thread may have held the `Nodes` lock at the time of the fork.
            self._nodes = self._make_nodes(self._endpoints)
            self._pid = os.getpid()
        return self._nodes

    def send(self, request: Request) -> Steps[Reply]:
        """Returns the final response, of any status. Raises `Unavailable` if no node responds."""
        return _Call(self.nodes, request, self._timeout, self._random).steps()


@dataclass(slots=True)
class _Attempt:
    endpoint: Endpoint
    started_at: float
    is_probe: bool = False
    """Whether this attempt is a liveness probe."""
    was_sent: bool = True
    """Whether the node may have received the request."""


class _Call:
    """The retry state machine for one request."""

    __slots__ = (
        "_attempt_counter",
        "_attempts",
        "_backoff",
        "_current",
        "_deadline",
        "_hedges",
        "_in_flight",
        "_max_attempts",
        "_may_be_stored",
        "_nodes",
        "_overload_count",
        "_probe_pending",
        "_quorum_failures",
        "_random",
        "_reasons",
        "_request",
        "_response",
        "_round_delivered",
        "_started_at",
        "_timeout",
        "_tries",
        "_untried",
        "_wake_at",
    )

    def __init__(
        self, nodes: Nodes, request: Request, timeout: float, random: Callable[[], float]
    ) -> None:
        self._nodes = nodes
        self._request = request
        self._timeout = timeout + request.wait
        self._started_at = nodes.clock()
        self._deadline = self._started_at + MAX_TIMEOUTS * timeout + request.wait
        self._attempt_counter = Attempts() if request.has_generated_key else None
        self._random = random
        self._attempts: list[_Attempt] = []
        self._in_flight = 0
        """Number of attempts that await a response."""
        self._current: _Attempt | None = None
        """The latest attempt, while it is pending."""
        self._probe_pending = False
        """Whether a liveness probe to the current attempt's node is outstanding."""
        self._wake_at = 0.0
        """When to probe or retry if no response arrives first."""
        self._untried: list[Endpoint] = []
        """Endpoints not yet tried in this round."""
        self._round_delivered = False
        """Whether the request reached a node in this round. If not, the round counts as one
        attempt."""
        self._tries = 0
        self._max_attempts = MAX_ATTEMPTS if request.is_idempotent else 1
        self._hedges = 0
        self._overload_count = 0
        self._quorum_failures: set[str] = set()
        """URLs of the endpoints that failed to reach a quorum for this request."""
        self._backoff = INITIAL_BACKOFF
        self._response: Reply | None = None
        self._reasons: dict[str, str] = {}
        self._may_be_stored = False

    def steps(self) -> Steps[Reply]:
        nodes = self._nodes
        while True:
            if refresh := nodes.take_refresh():
                yield Spawn(refresh)
            step, now = Send(None, self._request, 0.0), nodes.clock()
            if self._current and now >= self._wake_at:
                self._on_slow_response(self._current, step, now)
            if not self._current:
                if self._tries >= self._max_attempts:
                    break
                if now >= self._wake_at:
                    self._start(step, now)
            step.seconds = max(min(self._wake_at, self._deadline) - now, 0.0)
            outcome = yield step
            if outcome:
                number, result = outcome
                if self._on_result(self._attempts[number], result):
                    break
            elif nodes.clock() >= self._deadline:
                break
        return self._result()

    def _start(self, step: Send, now: float) -> None:
        """Sends the request to the next endpoint."""
        nodes, request = self._nodes, self._request
        if not self._untried:
            self._round_delivered = False
            avoid = request.avoid | self._quorum_failures
            self._untried = nodes.order(
                request.table, request.partition_key, avoid, request.is_feed
            )
        endpoint = self._untried.pop(0)
        step.endpoint, step.is_first = endpoint.url, not self._attempts
        if self._attempt_counter:
            self._attempt_counter.sent = self._attempt_counter.sent or nodes.time_at(
                self._started_at
            )
            step.attempts = self._attempt_counter
        self._current = _Attempt(endpoint, now)
        self._attempts.append(self._current)
        self._in_flight += 1
        self._tries += 1
        self._wake_at = now + self._hedge_delay(endpoint)

    def _hedge_delay(self, endpoint: Endpoint) -> float:
        """Returns the seconds to wait for a response before probing or hedging."""
        request = self._request
        if len(self._nodes.endpoints) == 1:
            return self._timeout
        # Duplicate operations are not harmless, so wait longer for them and for batches, which may
        # contain them.
        if request.wait or (
            request.is_write and request.kind in (RequestKind.OPERATE, RequestKind.MANY)
        ):
            return PROBE_INTERVAL
        latency = endpoint.latency[request.kind].hedge_delay(request)
        return min(latency, self._timeout)

    def _on_slow_response(self, attempt: _Attempt, step: Send, now: float) -> None:
        """Handles an overdue response: keeps waiting, probes the node or fails over."""
        endpoint, waited = attempt.endpoint, now - attempt.started_at
        request, is_single = self._request, self._request.kind is RequestKind.WRITE
        probe_timeout = WRITE_PROBE_TIMEOUT if is_single else PROBE_TIMEOUT
        # Reads are safe to hedge. A hedged write could be applied twice, because nodes retain a
        # limited number of idempotency keys, so keep waiting while the node is alive.
        may_be_alive = not self._probe_pending and not self._nodes.is_hung(
            endpoint, attempt.started_at
        )
        if (request.wait or request.is_write) and waited < self._timeout and may_be_alive:
            hedge_delay = self._hedge_delay(endpoint)
            if endpoint.last_response_at > now - hedge_delay:
                self._wake_at = endpoint.last_response_at + hedge_delay
                return
            step.endpoint, step.request = endpoint.url, PROBE
            self._attempts.append(_Attempt(endpoint, now, is_probe=True))
            self._probe_pending, self._wake_at = True, now + probe_timeout
            return
        since = now - probe_timeout if self._probe_pending else attempt.started_at
        is_hung = self._nodes.record_silence(endpoint, since) or (
            self._probe_pending and request.wait > 0
        )
        # A hung node has received the request and may still process it.
        self._round_delivered = True
        self._reasons[endpoint.url] = "timed out"
        if waited >= self._timeout or (is_hung and self._tries < self._max_attempts):
            self._fail_over(now)
        elif (
            self._untried
            and self._tries < self._max_attempts
            and self._nodes.hedge_budget.try_withdraw()
        ):
            self._hedges += 1
            self._fail_over(now)
        else:
            self._wake_at = min(
                now + self._hedge_delay(endpoint), attempt.started_at + self._timeout
            )

    def _fail_over(self, now: float, delay: float | None = None) -> None:
        """Schedules the next attempt, with backoff if the round is over or `delay` is given."""
        self._current, self._probe_pending, self._wake_at = None, False, now
        if delay is not None or not self._untried:
            self._wake_at += (delay or 0.0) + self._backoff * (0.5 + self._random() / 2)
            self._backoff *= 2
            self._untried.clear()
            self._tries += not self._round_delivered

    def _on_result(self, attempt: _Attempt, result: Reply | TransportFailure) -> bool:
        """Handles the result of an attempt. Returns whether the result is final."""
        nodes, request, now = self._nodes, self._request, self._nodes.clock()
        is_newest = attempt is self._current
        if attempt.is_probe:
            if isinstance(result, Reply):
                nodes.record_response(attempt.endpoint)
                nodes.observe(attempt.endpoint, result.headers)
                self._probe_pending, self._wake_at = False, now + PROBE_INTERVAL
            return False
        self._in_flight -= 1
        if isinstance(result, TransportFailure):
            nodes.record_failure(attempt.endpoint)
            attempt.was_sent = result.was_sent
            self._reasons[attempt.endpoint.url] = result.reason
            self._round_delivered |= result.was_sent
            self._tries -= not result.was_sent
            self._may_be_stored |= result.was_sent and request.is_write
            if is_newest:
                self._fail_over(now)
            return False
        self._round_delivered = True
        nodes.observe(attempt.endpoint, result.headers)
        if result.status in STATE_DEPENDENT_STATUSES and self._is_superseded(attempt):
            nodes.record_response(attempt.endpoint)
            return False
        is_final = result.status not in RETRYABLE_STATUSES
        is_latency_sample = is_final and not request.wait
        nodes.record_response(
            attempt.endpoint, request.kind if is_latency_sample else None, now - attempt.started_at
        )
        self._may_be_stored |= request.is_write and is_uncertain(result)
        self._response, result.endpoint = result, attempt.endpoint.url
        code = None if is_final else json_body(result).get("code")
        nodes.record_outcome(self._quorum_failures, result.endpoint, result.status, code)
        if is_final:
            if request.is_feed:
                nodes.record_feed(request.table, attempt.endpoint)
            nodes.hedge_budget.deposit(1.0 if self._hedges and is_newest else HEDGE_RATIO)
            return True
        # A node that is still starting does not indicate cluster overload.
        self._overload_count += code != "not_ready"
        if is_newest:
            # Rate limits are cluster-wide, so immediate failover would not help.
            is_cluster_wide = result.status == 429 or self._overload_count >= OVERLOAD_THRESHOLD
            self._fail_over(
                now, retry_after(result) if is_cluster_wide or not self._untried else None
            )
        return False

    def _is_superseded(self, attempt: _Attempt) -> bool:
        """Returns whether a single-item write or a transaction was retried after this attempt."""
        is_item_write = self._request.kind in (RequestKind.WRITE, RequestKind.OPERATE)
        if not (is_item_write or "idempotency-key" in self._request.headers):
            return False
        later = itertools.takewhile(lambda other: other is not attempt, reversed(self._attempts))
        return any(other.was_sent and not other.is_probe for other in later)

    def _result(self) -> Reply:
        request = self._request
        uncertain = self._may_be_stored or (request.is_write and self._in_flight > 0)
        key = request.headers.get("idempotency-key", "")
        if self._response is None:
            reason = _unavailable_message(self._reasons, uncertain)
            if not uncertain:
                raise Unavailable(reason)
            unknown = UnknownUnavailable(reason, may_be_stored=True)
            unknown.idempotency_key = key
            raise unknown
        self._response.table, self._response.idempotency_key = request.table, key
        self._response.may_be_stored = uncertain
        return self._response


def is_uncertain(reply: Reply) -> bool:
    """Returns whether a write may have been stored despite an error response."""
    return reply.status >= 400 and may_have_stored(reply.status, json_body(reply))


def retry_after(reply: Reply) -> float:
    """Returns the capped `Retry-After` in seconds, or 0 if the header is absent or a date."""
    header = reply.headers.get("retry-after", "")
    return min(float(header), MAX_RETRY_AFTER) if header.isascii() and header.isdigit() else 0.0


def _unavailable_message(reasons: dict[str, str], uncertain: bool) -> str:
    tried = "; ".join(f"{endpoint}: {reason}" for endpoint, reason in reasons.items())
    advice = (
        "the write may have been stored, so read before you write again"
        if uncertain
        else "check the endpoints, or start a node with `kinfold dev`"
    )
    return f"no node responded ({tried}); {advice}"
