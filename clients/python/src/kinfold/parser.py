"""Incremental HTTP/1.1 response parsers."""

from __future__ import annotations

from typing import Any, Protocol

import h11

httptools: Any
try:
    import httptools
except ImportError:  # httptools requires CPython and is not available on every platform.
    httptools = None


class InvalidResponse(Exception):
    """The response is truncated or is not valid HTTP."""


class Parser(Protocol):
    """Parses a single response."""

    status: int
    headers: dict[str, str]
    """Response headers, with lowercase names."""
    keep_alive: bool
    """Whether the connection can be reused after this response."""

    def feed(self, data: bytes) -> bool:
        """Consumes received bytes, or `b""` at EOF, and returns whether the response is complete.
        Raises `InvalidResponse` if the response is malformed or truncated."""

    def body(self) -> bytes: ...


class HttptoolsParser:
    """Parser based on httptools (the Node.js parser), about 20 times faster than h11."""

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
        self.keep_alive = False
        self._parts: list[bytes] = []
        self._has_headers = False
        self._is_complete = False
        self._parser = httptools.HttpResponseParser(self)

    def feed(self, data: bytes) -> bool:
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


class H11Parser:
    """Pure-Python fallback parser."""

    def __init__(self) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        self.keep_alive = False
        self._parts: list[bytes] = []
        self._connection = h11.Connection(h11.CLIENT, max_incomplete_event_size=MAX_HEADER_BYTES)
        # h11 parses a response only after sending a request, so send a placeholder.
        request = h11.Request(method="GET", target="/", headers=[("host", "node")])
        self._connection.send(request)
        self._connection.send(h11.EndOfMessage())

    def feed(self, data: bytes) -> bool:
        try:
            self._connection.receive_data(data)
            while (event := self._connection.next_event()) is not h11.NEED_DATA:
                if isinstance(event, h11.Response):
                    self.status = event.status_code
                    self.headers = {
                        name.decode("latin-1"): value.decode("latin-1")
                        for name, value in event.headers
                    }
                elif isinstance(event, h11.Data):
                    self._parts.append(bytes(event.data))
                elif isinstance(event, h11.EndOfMessage):
                    self.keep_alive = self._connection.their_state is h11.DONE
                    return True
                elif isinstance(event, h11.ConnectionClosed):
                    break
        except h11.RemoteProtocolError as error:
            raise InvalidResponse(f"invalid HTTP response: {error}") from error
        if not data:
            raise InvalidResponse("connection closed before the response was complete")
        return False

    def body(self) -> bytes:
        return b"".join(self._parts)


MAX_HEADER_BYTES = 256 << 10
"""Maximum size of the response headers. Fits the largest causal context plus other headers."""


def parser() -> Parser:
    """Returns the fastest available parser, for one response."""
    return HttptoolsParser() if httptools else H11Parser()
