"""Estimates the cluster's clock from the `Date` headers of responses.

Strict tables expire deduplication records by the time a write was first sent, so that timestamp
must use the cluster's clock. Without a reliable estimate the client omits the timestamp, and the
node uses the arrival time.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from email.utils import formatdate, parsedate_to_datetime
from functools import lru_cache

MAX_CLOCK_JUMP = 1.0
"""A sample is discarded once the wall and monotonic clocks diverge by this many seconds, which
indicates a clock step or a suspend."""


class ClusterTime:
    """Tracks the offset between the local clock and the cluster's clock."""

    def __init__(
        self, monotonic: Callable[[], float] = time.monotonic, wall: Callable[[], float] = time.time
    ) -> None:
        self._monotonic = monotonic
        self._wall = wall
        self._dates: dict[str, str] = {}
        """The latest `Date` header from each endpoint, to avoid parsing duplicates."""
        self._offsets: dict[str, tuple[float, float]] = {}
        """Per endpoint: its clock offset in seconds (underestimated by the response latency), and
        the local wall time minus monotonic time when the offset was sampled."""
        self._estimate: tuple[float, float] | None = None
        """The cluster-wide estimate, in the same format as the values of `_offsets`."""

    def observe(self, endpoint: str, date: str) -> None:
        """Records the `Date` header of a response that just arrived."""
        if date == self._dates.get(endpoint):
            return
        self._dates[endpoint] = date
        now = self._wall()
        clock_delta = now - self._monotonic()
        # A proxy may send an invalid date.
        with suppress(ValueError, OverflowError):
            self._offsets[endpoint] = parsedate_to_datetime(date).timestamp() - now, clock_delta
        samples = list(self._offsets.values())
        offsets = sorted(
            offset
            for offset, sampled_delta in samples
            if abs(sampled_delta - clock_delta) < MAX_CLOCK_JUMP
        )
        if offsets:
            # The median tolerates one wrong clock. Use the lower median, because a timestamp that
            # is too late is the more harmful error.
            self._estimate = offsets[(len(offsets) - 1) // 2], clock_delta

    def http_date(self, seconds_ago: float) -> str | None:
        """Returns the cluster time `seconds_ago` as an HTTP date, or None if it is unknown."""
        if self._estimate is None:
            return None
        now, (offset, clock_delta) = self._wall(), self._estimate
        if abs(now - self._monotonic() - clock_delta) >= MAX_CLOCK_JUMP:
            return None
        return _format_date(int(now + offset - seconds_ago))


@lru_cache(maxsize=16)
def _format_date(seconds: int) -> str:
    return formatdate(seconds, usegmt=True)
