"""Tests the HTTP parser, however the input is fragmented."""

from __future__ import annotations

import pytest

from kinfold.parser import InvalidResponse, Parser

FIXED_LENGTH = b"HTTP/1.1 200 OK\r\nETag: x\r\nContent-Length: 3\r\n\r\nabc"
CHUNKED = (
    b"HTTP/1.1 100 Continue\r\nA: b\r\n\r\n"
    b"HTTP/1.1 300 Multiple\r\nETag: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    b"2;a=b\r\nab\r\n1\r\nc\r\n0\r\nTrailer: t\r\n\r\n"
)
NO_CONTENT = b"HTTP/1.1 204 No Content\r\nETag: x\r\nConnection: close\r\n\r\n"


@pytest.mark.parametrize(
    ("data", "status", "body", "keep_alive"),
    [
        (FIXED_LENGTH, 200, b"abc", True),
        (CHUNKED, 300, b"abc", True),
        (NO_CONTENT, 204, b"", False),
    ],
)
@pytest.mark.parametrize("size", [1, 7, 1000])
def test_response_completes_at_last_byte(
    data: bytes, status: int, body: bytes, keep_alive: bool, size: int
) -> None:
    response = Parser()
    pieces = [data[offset : offset + size] for offset in range(0, len(data), size)]
    assert [response.feed(piece) for piece in pieces] == [False] * (len(pieces) - 1) + [True]
    assert (response.status, response.body(), response.keep_alive) == (status, body, keep_alive)
    assert response.headers["etag"] == "x"
    assert "a" not in response.headers


def test_body_can_be_delimited_by_eof() -> None:
    response = Parser()
    assert not response.feed(b"HTTP/1.0 200 OK\r\n\r\nabc")
    assert response.feed(b"")
    assert (response.body(), response.keep_alive) == (b"abc", False)


@pytest.mark.parametrize(
    "data", [b"", b"HTTP/1.1 200", FIXED_LENGTH[:-1], CHUNKED[:-1], b"SSH-2.0\r\n\r\n"]
)
def test_malformed_or_truncated_response_raises(data: bytes) -> None:
    def read() -> None:
        response = Parser()
        assert not (data and response.feed(data))
        response.feed(b"")

    with pytest.raises(InvalidResponse):
        read()
