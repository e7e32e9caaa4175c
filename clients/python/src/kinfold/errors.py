"""Exception types, and their construction from error responses."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any

from .messages import Reply
from .values import DECIMAL_PATTERN, from_json, with_floats

if TYPE_CHECKING:
    from .items import Item

SORT_KEY_HINT = 'the table has sort keys: pass (partition key, sort key), like ("ada", "0001")'


class KinfoldError(Exception):
    """Base class of server and transport errors."""


class Closed(KinfoldError, RuntimeError):
    """The client was closed before this call."""

    def __init__(self) -> None:
        super().__init__("the client is closed; create a new one")


class Conflict(KinfoldError):
    """An item has unmerged siblings."""


class Unavailable(KinfoldError):
    """No node responded."""

    def __init__(self, message: str, may_be_stored: bool = False) -> None:
        super().__init__(message, may_be_stored)
        self.may_be_stored = may_be_stored
        """Whether the write may have been stored despite the error. If so, read before
        rewriting."""

    def __str__(self) -> str:
        return str(self.args[0])


class Rejected(KinfoldError):
    """The server rejected the request."""

    def __init__(
        self, status: int, code: str, detail: str, table: str = "", may_be_stored: bool = False
    ) -> None:
        super().__init__(status, code, detail, table, may_be_stored)
        self.status = status
        """The HTTP status."""
        self.code = code
        """Stable, machine-readable error code. Empty if the response did not come from a node."""
        self.detail = detail
        """Human-readable description of the error."""
        self.table = table
        """The table that the request addressed, if any."""
        self.may_be_stored = may_be_stored
        """Whether the write may have been stored despite the error. If so, read before
        rewriting."""

    def __str__(self) -> str:
        details = ", ".join(filter(None, [self.code, self.table and f"table {self.table!r}"]))
        return f"{self.detail} ({details})" if details else self.detail


class PreconditionFailed(Rejected):
    """The precondition of a write to a strict table failed. Nothing was changed."""

    etag: str = ""
    """The item's current ETag, or empty if the item does not exist."""
    version: int | None = None
    """The item's current version, if the item exists."""
    item: Item | None = None
    """The current item, if the response included it. Otherwise use `get`."""


class OperationRefused(Rejected):
    """The item's current state does not allow the operation. Nothing was changed."""


class DeduplicationExpired(Rejected):
    """The retry arrived after the deduplication window and was not applied. Read the item to learn
    whether the original write succeeded."""


class OutcomeUnknown(KinfoldError):
    """The write may or may not have been applied: no node responded, or none reached a quorum. The
    exception is also a `Rejected` if there was a response, and an `Unavailable` otherwise.

    To learn the outcome, repeat the call with this `idempotency_key`. The retry is deduplicated.
    """

    idempotency_key: str = ""


class UnknownRefused(Rejected, OutcomeUnknown):
    """The outcome of a write is unknown after an error response."""


class UnknownUnavailable(Unavailable, OutcomeUnknown):
    """The outcome of a write is unknown because no node responded."""


ERRORS_BY_CODE: Mapping[str, tuple[type[Rejected], bool]] = {
    "precondition_failed": (PreconditionFailed, False),
    "operation_refused": (OperationRefused, False),
    "outcome_forgotten": (DeduplicationExpired, True),
}
"""Maps an error code to its exception class and `may_be_stored` value, which holds regardless of
earlier attempts."""

_DECIMAL_IN_JSON = re.compile(rb'(?i:numbers)=(?:\\")?decimal')
"""Matches the parameter `numbers=decimal` inside a JSON string."""


def json_body(reply: Reply) -> Mapping[str, Any]:
    """Parses a response body. Returns an empty mapping if the body is not a JSON object."""
    has_decimals = b"decimal" in reply.body and bool(_DECIMAL_IN_JSON.search(reply.body))
    try:
        body = from_json(reply.body, Decimal if has_decimals else float)
    except ValueError:
        return {}
    if not isinstance(body, dict):
        return {}
    if has_decimals:
        single = [body["item"]] if "item" in body else []
        for item in [*body.get("items", []), *body.get("answers", []), *single]:
            for version in [item, item.get("old", {}), *item.get("conflict", [])]:
                is_decimal = DECIMAL_PATTERN.search(version.get("content_type", ""))
                if "value" in version and not is_decimal:
                    version["value"] = with_floats(version["value"])
    return body


def _error_detail(body: Mapping[str, Any], request_indexes: Sequence[int]) -> str:
    """Returns a server's error message, with the caller's key syntax and request index."""
    index = body.get("request")
    detail = str(body.get("request_detail") or body.get("detail") or "")
    if body.get("missing_sort_key"):
        detail = SORT_KEY_HINT
    if not isinstance(index, int):
        return detail
    if 0 <= index < len(request_indexes):
        index = request_indexes[index]
    return f"request {index}: {detail}"


def error_from_reply(reply: Reply, request_indexes: Sequence[int] = ()) -> Rejected:
    """Builds the exception for an error response or a response from a non-kinfold server. For a
    chunk of a batch, `request_indexes` has each request's index in the caller's list."""
    body = json_body(reply) if reply.status >= 400 else {}
    detail = _error_detail(body, request_indexes) or (
        f"the response (HTTP {reply.status}) is not from a kinfold node: check the endpoint and "
        "any proxies"
    )
    code = str(body.get("code", ""))
    is_unknown = reply.may_be_stored and reply.status >= 429
    default = UnknownRefused if is_unknown else Rejected, reply.may_be_stored
    error_type, may_be_stored = ERRORS_BY_CODE.get(code, default)
    if may_be_stored and body.get("stored") == "no":
        detail = f"another attempt of this write may have been stored; this one failed: {detail}"
    error = error_type(reply.status, code, detail, reply.table, may_be_stored)
    if isinstance(error, OutcomeUnknown):
        error.idempotency_key = reply.idempotency_key
    return error


def may_have_stored(status: int, body: Mapping[str, Any]) -> bool:
    """Returns whether a failed write may have been stored. Assumes so for a proxy's 5xx."""
    return bool(body.get("stored", "maybe" if status >= 500 else "no") == "maybe")


def is_absent(status: int, code: object) -> bool:
    """Returns whether the item does not exist. Other 404s, such as an unknown table, are errors."""
    return status == 404 and code == "not_found"
