"""Endpoint selection and health tracking.

A request goes to the item's first primary among the configured endpoints. A background refresh
reads `/v1/cluster/ring` to learn the ring and each endpoint's node name. It runs more often while
an endpoint is down, so that calls need not probe for recovery. Without ring information, such as
behind a load balancer, any endpoint works because nodes forward requests.

A change feed's cursor reads the change log of the node that issued it, and other nodes poll that
log only periodically. A feed therefore stays on one endpoint until it fails. It starts on the first
one, which is also where a cursor that an earlier process saved most likely came from.

An isolated node responds, but cannot reach a quorum. It is demoted when another node serves a
request that it failed, and the refresh restores it once it reports ready.
"""

from __future__ import annotations

import itertools
import json
import logging
import threading
import time
from collections.abc import Callable, Container, Mapping, Sequence

from .cluster_time import ClusterTime
from .hedging import HedgeBudget, LatencyEstimator
from .messages import Reply, Request, RequestKind, Send, Steps, TransportFailure, write_warning
from .ring import Ring

REFRESH_INTERVAL = 60.0
"""Seconds between ring refreshes while all endpoints are healthy. Membership rarely changes, and a
stale ring costs only one forwarding hop."""
REFRESH_RETRY_INTERVAL = 1.0
"""Seconds between ring refreshes while an endpoint is down, to detect its recovery quickly."""
REFRESH_TIMEOUT = 3.0
"""Timeout of a ring request, in seconds. A healthy node responds in milliseconds."""
MIN_DEMOTION = 10.0
"""Minimum seconds for which a demoted endpoint is tried last. An isolated node reports ready until
it detects that its peers are unreachable, and a needless demotion costs only one forwarding hop."""

_UNAVAILABLE_STATUSES = (502, 503)
"""Statuses with which a node or proxy reports that it cannot serve requests."""


class Endpoint:
    """The observed health and latency of an endpoint."""

    __slots__ = (
        "demoted_at",
        "last_response_at",
        "latency",
        "name",
        "silent_since",
        "url",
    )

    def __init__(self, url: str) -> None:
        self.url = url
        self.name: str | None = None
        """The name of the node at this endpoint, if known."""
        self.last_response_at = 0.0
        """Monotonic time of the last response."""
        self.silent_since: float | None = None
        """When the endpoint stopped responding. While this is set, the endpoint is tried last."""
        self.demoted_at: float | None = None
        """When the endpoint last failed to reach a quorum that another one reached. While this is
        set, only unresponsive endpoints are tried later."""
        self.latency = tuple(LatencyEstimator() for _ in RequestKind)


class Nodes:
    """Thread-safe routing and health state of all endpoints."""

    def __init__(
        self,
        urls: Sequence[str],
        clock: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self.endpoints = [Endpoint(url) for url in urls]
        self.clock = clock
        self._time = ClusterTime(clock, wall)
        self.hedge_budget = HedgeBudget()
        self._last_response_at = 0.0
        self._ring: Ring | None = None
        self._round_robin = itertools.count()
        self._feed_endpoints: dict[str, int] = {}
        """The index of the endpoint that last served each table's change feed."""
        self._next_refresh = 0.0
        self._lock = threading.Lock()

    def order(
        self,
        table: str = "",
        partition_key: bytes | None = None,
        avoid: Container[str] = (),
        is_feed: bool = False,
    ) -> list[Endpoint]:
        """Returns all endpoints in order of preference for the partition key, or for the table's
        change feed. `avoid` has the URLs of those that already failed to reach a quorum for this
        request."""
        endpoints = self.endpoints
        if len(endpoints) == 1:
            return endpoints[:]
        # Break ties by round-robin.
        offset = self._feed_endpoints.get(table, 0) if is_feed else next(self._round_robin)
        offset %= len(endpoints)
        order = endpoints[offset:] + endpoints[:offset]
        if self._ring and partition_key is not None:
            primaries = self._ring.primaries_of(table, partition_key)
            ranks: dict[str | None, int] = {name: rank for rank, name in enumerate(primaries)}
            order.sort(key=lambda candidate: ranks.get(candidate.name, len(primaries)))
        order.sort(
            key=lambda candidate: (
                candidate.silent_since is not None,
                candidate.url in avoid,
                candidate.demoted_at is not None,
            )
        )
        return order

    def record_feed(self, table: str, endpoint: Endpoint) -> None:
        """Keeps a table's change feed on the endpoint that has just served it."""
        self._feed_endpoints[table] = self.endpoints.index(endpoint)

    def record_response(
        self, endpoint: Endpoint, kind: RequestKind | None = None, seconds: float = 0.0
    ) -> None:
        """Marks the endpoint healthy and, if `kind` is given, records a latency sample."""
        endpoint.last_response_at = self._last_response_at = self.clock()
        endpoint.silent_since = None
        if kind is not None:
            endpoint.latency[kind].record(seconds)

    def record_outcome(
        self, quorum_failures: set[str], url: str, status: int, code: object
    ) -> None:
        """Records an endpoint's response to one request. `quorum_failures` collects the URLs that
        failed to reach a quorum for that request. They are demoted if another one serves it."""
        if code == "quorum_unmet":
            quorum_failures.add(url)
            return
        is_served = status < 500 and status != 429
        # If this endpoint failed too, the quorum was unavailable to it as well.
        if not quorum_failures or not is_served or url in quorum_failures:
            return
        with self._lock:
            now = self.clock()
            for endpoint in self.endpoints:
                if endpoint.url in quorum_failures:
                    endpoint.demoted_at = now
            self._next_refresh = min(self._next_refresh, now + REFRESH_RETRY_INTERVAL)

    def observe(self, endpoint: Endpoint, headers: Mapping[str, str]) -> None:
        """Updates the clock estimate from response headers, and logs their warning."""
        if date := headers.get("date"):
            self._time.observe(endpoint.url, date)
        if warning := write_warning(headers):
            logging.getLogger("kinfold").warning("%s", warning)

    def time_at(self, instant: float) -> str | None:
        """Converts a monotonic instant to cluster time. Returns None if the offset is unknown."""
        return self._time.http_date(self.clock() - instant)

    def record_failure(self, endpoint: Endpoint) -> None:
        """Records a failed or broken connection."""
        # A different node may restart at this address.
        endpoint.name = None
        self._deprioritize(endpoint)

    def record_silence(self, endpoint: Endpoint, since: float) -> bool:
        """Records that a request sent at `since` is overdue, and returns `is_hung`."""
        if endpoint.last_response_at <= since and endpoint.silent_since is None:
            self._deprioritize(endpoint)
        return self.is_hung(endpoint, since)

    def is_hung(self, endpoint: Endpoint, since: float) -> bool:
        """Returns whether other endpoints have responded since this one became unresponsive."""
        silent = endpoint.silent_since
        # An endpoint that responded after `since` is alive; only this request is slow.
        return (
            endpoint.last_response_at <= since
            and silent is not None
            and self._last_response_at > silent
        )

    def _deprioritize(self, endpoint: Endpoint) -> None:
        with self._lock:
            now = self.clock()
            if endpoint.silent_since is None:
                endpoint.silent_since = now
            self._next_refresh = min(self._next_refresh, now + REFRESH_RETRY_INTERVAL)

    def take_refresh(self) -> Steps[None] | None:
        """Returns the steps of a ring refresh, or None if no refresh is due."""
        if len(self.endpoints) == 1 or self.clock() < self._next_refresh:
            return None
        with self._lock:
            if self.clock() < self._next_refresh:
                return None
            self._next_refresh = self.clock() + REFRESH_INTERVAL
        return self._refresh()

    def _refresh(self) -> Steps[None]:
        demoted = [candidate for candidate in self.endpoints if candidate.demoted_at is not None]
        unknown = [
            candidate
            for candidate in self.endpoints
            if candidate.name is None or candidate.silent_since
        ]
        # If all endpoints are identified, one request is enough to detect ring changes.
        for endpoint in unknown or ([] if demoted else self.order()[:1]):
            request = Request("GET", "/v1/cluster/ring")
            outcome = yield Send(endpoint.url, request, REFRESH_TIMEOUT, is_first=True)
            self._on_ring_response(endpoint, outcome[1] if outcome else None)
        for endpoint in demoted:
            yield from self._restore_if_ready(endpoint)

    def _restore_if_ready(self, endpoint: Endpoint) -> Steps[None]:
        """Ends a demotion that has lasted `MIN_DEMOTION` if the node reports ready. Otherwise
        schedules another check."""
        demoted_at, is_ready = endpoint.demoted_at, False
        if demoted_at is not None and self.clock() >= demoted_at + MIN_DEMOTION:
            request = Request("GET", "/readyz")
            outcome = yield Send(endpoint.url, request, REFRESH_TIMEOUT, is_first=True)
            # Accept a 4xx, because a proxy may not expose this route.
            is_ready = bool(outcome and isinstance(outcome[1], Reply) and outcome[1].status < 500)
        with self._lock:
            if is_ready and endpoint.demoted_at == demoted_at:
                endpoint.demoted_at = None
            else:
                self._next_refresh = min(self._next_refresh, self.clock() + REFRESH_RETRY_INTERVAL)

    def _on_ring_response(
        self, endpoint: Endpoint, outcome: Reply | TransportFailure | None
    ) -> None:
        if not isinstance(outcome, Reply) or outcome.status in _UNAVAILABLE_STATUSES:
            return self.record_failure(endpoint)
        self.record_response(endpoint)
        self.observe(endpoint, outcome.headers)
        try:
            document = json.loads(outcome.body)
            self._ring, endpoint.name = Ring.from_json(document), str(document["node"])
        except (ValueError, LookupError, TypeError):
            pass  # Not a kinfold node, or the access key lacks permission.
        return None
