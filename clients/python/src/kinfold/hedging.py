"""Timing and budget of hedged requests.

Guarantees: a hung node delays a call by only a small multiple of the normal latency, and hedging
adds little load to a cluster that is uniformly slow.
"""

from __future__ import annotations

from .messages import Request

INITIAL_HEDGE_DELAY = 0.1
"""Hedge delay in seconds before any latency sample. Allows for intercontinental TLS connections."""
MIN_HEDGE_DELAY = (0.005, 0.005, 0.005, 0.5, 10.0)
"""Minimum hedge delay in seconds, by `RequestKind`. Healthy processes pause for a few milliseconds,
and the latency of multi-item requests varies with their size."""
MIN_BYTES_PER_SECOND = 10e6
"""Assumed throughput of a slow network or disk. Extends the hedge delay for large bodies."""

HEDGE_RATIO = 0.1
"""Maximum ratio of unsuccessful hedges to requests. Low enough not to worsen an overload."""
HEDGE_BURST = 10.0
"""Maximum burst of hedges when a node hangs. After the first hedge succeeds, the node is known to
be hung, and other calls fail over without using the budget."""


class LatencyEstimator:
    """Estimates response latency with TCP's round-trip time algorithm (RFC 6298)."""

    __slots__ = ("_deviation", "_mean")

    def __init__(self) -> None:
        self._mean = 0.0
        self._deviation = 0.0

    def record(self, seconds: float) -> None:
        if not self._mean:
            self._mean, self._deviation = seconds, seconds / 2
            return
        # Clamp outliers, which are poor predictors of the next latency.
        error = min(seconds, max(2 * self._upper_estimate(), INITIAL_HEDGE_DELAY)) - self._mean
        self._deviation += (abs(error) - self._deviation) / 4
        self._mean += error / 8

    def hedge_delay(self, request: Request) -> float:
        """Returns the seconds after which the response to `request` is overdue."""
        estimate = self._upper_estimate() or INITIAL_HEDGE_DELAY
        return (
            max(estimate, MIN_HEDGE_DELAY[request.kind]) + len(request.body) / MIN_BYTES_PER_SECOND
        )

    def _upper_estimate(self) -> float:
        return self._mean + 4 * self._deviation


class HedgeBudget:
    """A token bucket that limits hedged requests."""

    __slots__ = ("_tokens",)

    def __init__(self) -> None:
        self._tokens = HEDGE_BURST

    def deposit(self, tokens: float = HEDGE_RATIO) -> None:
        """Adds tokens: a fraction for a completed request, or a full refund for a winning hedge."""
        self._tokens = min(self._tokens + tokens, HEDGE_BURST)

    def try_withdraw(self) -> bool:
        """Takes a token for a hedged request. Returns false if the budget is exhausted."""
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True
