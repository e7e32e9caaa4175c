"""Wire formats of durations and timestamps."""

from __future__ import annotations

import re
from datetime import datetime, timedelta

Expiry = str | timedelta | datetime
"""A TTL or expiry time: "30d", "2027-01-31T12:00:00Z", "never", a timedelta or a datetime. With
"keep", an existing item keeps its own."""

MAX_WAIT = 60.0
"""The server's maximum long-poll duration, in seconds."""

_SECONDS = {"ms": 0.001, "s": 1.0, "sec": 1.0, "m": 60.0, "min": 60.0}


def format_expiry(expires: Expiry | None) -> str | None:
    """Formats a TTL or expiry time for the `expires` parameter. Passes None through."""
    if isinstance(expires, timedelta):
        return f"{int(expires / timedelta(milliseconds=1))}ms"
    if isinstance(expires, datetime):
        if expires.tzinfo is None:
            raise ValueError(
                f"{expires!r} has no time zone: use datetime.now(timezone.utc) + …, or a timedelta"
            )
        return expires.isoformat()
    if expires is not None and not isinstance(expires, str):
        raise TypeError(f'invalid expires {expires!r}: expected a duration with a unit, like "30d"')
    return expires


def parse_timestamp(text: str | None) -> datetime | None:
    """Parses an RFC 3339 timestamp. Returns None if `text` is missing or empty."""
    return datetime.fromisoformat(text.replace("Z", "+00:00")) if text else None


def seconds(duration: str) -> float:
    """Returns an upper bound in seconds for a long-poll duration such as "30s"."""
    if not isinstance(duration, str):
        raise TypeError(f'invalid wait {duration!r}: expected a duration with a unit, like "30s"')
    match = re.fullmatch(r"\s*([0-9.]+)\s*([a-z]+)\s*", duration)
    unit = _SECONDS.get(match[2]) if match else None
    # Leave validation of other formats to the server.
    return min(float(match[1]) * unit, MAX_WAIT) if match and unit else MAX_WAIT
