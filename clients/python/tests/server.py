"""A mock server that returns the client's port as every item's value, to identify connections."""

from __future__ import annotations

import json
import os
import pickle
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit


class Server(ThreadingHTTPServer):
    """The mock server, as a context manager. Reads of the key `slow` block until `release` is
    set."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.release = threading.Event()
        self.slow_request_received = threading.Event()
        self.close_after_response = False
        """Whether to close each connection after responding, without `Connection: close`."""
        self.writes_to_drop = 0
        """Number of upcoming writes to read and then disconnect without a response."""
        self.attempts: list[str | None] = []
        """The `Kinfold-Attempt` header of each write received."""
        self.preferences: list[str | None] = []
        """The `Prefer` header of each operation received."""
        self.honours_minimal = True
        """Whether `Prefer: return=minimal` omits an operation's result, which is always 3."""
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.release.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Server

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        port = self.client_address[1]
        if url.path.endswith("/slow"):
            self.server.slow_request_received.set()
            self.server.release.wait()
        if url.path.endswith("/items"):
            # Three pages of two items each.
            page = int(parse_qs(url.query).get("cursor", ["0"])[0])
            key = {"value": port, "content_type": "application/json"}
            items = [key | {"partition_key": f"{page}{letter}"} for letter in "ab"]
            self._respond({"items": items, "cursor": str(page + 1) if page < 2 else None})
        else:
            self._respond(port)

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.server.attempts.append(self.headers["kinfold-attempt"])
        if self.server.writes_to_drop:
            self.server.writes_to_drop -= 1
            self.close_connection = True
        else:
            self._respond("")

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.server.preferences.append(self.headers["prefer"])
        if self.server.honours_minimal and self.headers["prefer"] == "return=minimal":
            self.send_response(204)
            self.send_header("Kinfold-Context", "c")
            self.end_headers()
        else:
            self._respond(3)

    def _respond(self, result: Any) -> None:
        body = json.dumps(result).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Kinfold-Context", "c")
        self.end_headers()
        self.wfile.write(body)
        if self.server.close_after_response:
            self.close_connection = True

    def log_message(self, *_: object) -> None:
        """Suppresses request logging."""


def in_child(work: Callable[[], Any]) -> Any:
    """Runs `work` in a forked process and returns its result."""
    source, target = os.pipe()
    child = os.fork()
    if not child:
        try:
            result: Any = work()
        except BaseException as error:
            result = repr(error)
        with os.fdopen(target, "wb") as pipe:
            pickle.dump(result, pipe)
        os._exit(0)
    os.close(target)
    with os.fdopen(source, "rb") as pipe:
        result = pickle.load(pipe)
    os.waitpid(child, 0)
    return result
