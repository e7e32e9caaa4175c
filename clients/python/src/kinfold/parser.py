"""An incremental HTTP/1.1 response parser."""

from __future__ import annotations

from typing import Any

import httptools


class InvalidResponse(Exception):
    """The response is truncated or is not valid HTTP."""


class Parser:
    """Parses a single response."""

    __slots__ = (
        "_has_headers",
        "_is_complete",
        "_parser",
        "_parts",
        "headers",
        "keep_alive",
        "status",
    )

    def __init__(self) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        """Response headers, with lowercase names."""
        self.keep_alive = False
        """Whether the connection can be reused after this response."""
        self._parts: list[bytes] = []
        self._has_headers = False
        self._is_complete = False
        self._parser: Any = httptools.HttpResponseParser(self)

    def feed(self, data: bytes) -> bool:
        """Consumes received bytes, or `b""` at EOF, and returns whether the response is complete.
        Raises `InvalidResponse` if the response is malformed or truncated."""
        if not data:
            has_length = self.headers.keys() & {"content-length", "transfer-encoding"}
            if self._has_headers and not has_length:
                return True  # The body is delimited by EOF.
            raise InvalidResponse("connection closed before the response was complete")
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            raise InvalidResponse(f"invalid HTTP response: {error}") from error
        if self._is_complete:
            self._parser = None  # Break the reference cycle.
        return self._is_complete

    def body(self) -> bytes:
        return self._parts[0] if len(self._parts) == 1 else b"".join(self._parts)

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        self.status = self._parser.get_status_code()
        self._has_headers = self.status >= 200

    def on_body(self, data: bytes) -> None:
        self._parts.append(data)

    def on_message_complete(self) -> None:
        if self.status < 200:
            self.headers.clear()  # Skip informational (1xx) responses.
            return
        self.keep_alive = self._parser.should_keep_alive()
        self._is_complete = True
