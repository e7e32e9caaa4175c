"""HTTP messages and the I/O steps of a call.

A call is a generator that performs no I/O itself: it yields steps, receives their outcomes and
returns its result. The synchronous and asyncio clients drive the same generators.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TypeVar

T = TypeVar("T")


class RequestKind(IntEnum):
    """Classes of requests with similar latency."""

    READ = 0
    """A single-item read."""
    WRITE = 1
    """A single-item put or delete."""
    OPERATE = 2
    """A single-item operation. The item's first primary applies it while other nodes wait."""
    MANY = 3
    """A multi-item or metadata request."""
    TABLE = 4
    """A change to a table definition, which waits for all nodes."""


@dataclass(slots=True)
class Request:
    """An HTTP request for any endpoint. Unless `is_idempotent` is false, it is safe to retry,
    because it either reads or carries an idempotency key for each write."""

    method: str
    path: str
    """The percent-encoded path and query string."""
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    table: str = ""
    partition_key: bytes | None = None
    """The partition key to route by, if the request addresses only one."""
    kind: RequestKind = RequestKind.MANY
    wait: float = 0.0
    """Long-poll duration in seconds."""
    has_generated_key: bool = False
    """Whether the idempotency key was generated for this call, so no earlier call has sent it."""
    is_idempotent: bool = True
    """Whether the request may be retried after a node may have received it."""
    avoid: frozenset[str] = frozenset()
    """URLs of endpoints to try last, because they failed to reach a quorum for part of a batch."""
    is_feed: bool = False
    """Whether the request reads the change feed or history of `table`."""

    @property
    def is_write(self) -> bool:
        return self.method != "GET"


def check_headers(headers: Mapping[str, str]) -> None:
    """Rejects header values that cannot be sent safely."""
    for name, value in headers.items():
        if not isinstance(value, str):
            raise TypeError(f"{name} must be a string, got {value!r}")
        if not (value.isascii() and value.isprintable()):
            raise ValueError(f"{name} must contain only printable ASCII, got {value!r}")


def write_warning(headers: Mapping[str, str]) -> str:
    """Returns a response's warning about a write, or "" if it has none."""
    warning = headers.get("kinfold-warning", "")
    return warning if warning.startswith("not_") else ""


@dataclass(slots=True)
class Attempts:
    """A write's attempt count and first send time, which strict tables use for deduplication."""

    count: int = 0
    sent: str | None = None
    """Cluster time of the first attempt, if known."""

    def head(self) -> str:
        """Counts an attempt and returns its header lines."""
        self.count += 1
        sent = f"kinfold-sent: {self.sent}\r\n" if self.sent else ""
        return f"kinfold-attempt: {self.count}\r\n{sent}"


@dataclass(slots=True)
class Reply:
    """An HTTP response of any status. Header names are lowercase."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    table: str = ""
    """The table that the request addressed."""
    may_be_stored: bool = False
    """Whether the request was a write that may have been stored despite an error."""
    idempotency_key: str = ""
    """The request's idempotency key."""
    endpoint: str = ""
    """The URL of the endpoint that responded."""


@dataclass(slots=True)
class TransportFailure:
    """An attempt that failed without a response."""

    reason: str
    was_sent: bool
    """Whether the node may have received the request."""


@dataclass(slots=True)
class Send:
    """Step that sends `request` to `endpoint`, if set, then waits up to `seconds` for any in-flight
    request to complete.

    The outcome is the completed request's index (in send order) and result, or None on timeout.
    """

    endpoint: str | None
    request: Request
    seconds: float
    is_first: bool = False
    """Whether to cancel earlier requests and restart the indexes at 0."""
    attempts: Attempts | None = None
    """The attempt counter, if the request should carry attempt headers."""


@dataclass(slots=True)
class Pause:
    """Step that sleeps for `seconds`."""

    seconds: float


@dataclass(slots=True)
class Spawn:
    """Step that runs `steps` in the background without blocking the call."""

    steps: Steps[None]


Step = Send | Pause | Spawn
Outcome = tuple[int, Reply | TransportFailure] | None
Steps = Generator[Step, Outcome, T]
