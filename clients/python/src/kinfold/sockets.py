"""Transport of the synchronous client: non-blocking sockets, polled on the calling thread.

Guarantees: a connection serves one call at a time and is reused only after a complete response, so
an interrupted call cannot leak its response to another call. No locks are held, and a forked
process opens its own connections.
"""

from __future__ import annotations

import os
import select
import socket
import ssl
import time
from collections.abc import Generator, Mapping

from .messages import Outcome, Reply, Send, TransportFailure
from .parser import InvalidResponse, Parser
from .targets import MAX_IDLE, MAX_IDLE_SECONDS, Target, transport_failure

READ, WRITE = 1, 2
CHUNK_BYTES = 256 << 10
"""Maximum bytes per socket read or write."""

IoSteps = Generator[int, None, Reply | TransportFailure]
"""A generator that drives one request and yields the socket events it is waiting for."""


class ConnectionPool:
    """A per-process pool of idle connections."""

    def __init__(self, targets: Mapping[str, Target]) -> None:
        self.targets = targets
        self._pid = os.getpid()
        self._is_closed = False
        self._idle: dict[str, list[tuple[socket.socket, float]]] = {name: [] for name in targets}

    def acquire(self, endpoint: str) -> socket.socket | None:
        if self._pid != os.getpid():
            # Inherited sockets belong to the parent. Close only this process's descriptors.
            self._close_idle()
            self._pid = os.getpid()
        idle = self._idle[endpoint]
        while idle:
            try:
                connection, since = idle.pop()
            except IndexError:
                break  # Another thread took the last connection.
            if abs(time.time() - since) < MAX_IDLE_SECONDS:
                return connection
            connection.close()
        return None

    def release(self, endpoint: str, connection: socket.socket) -> None:
        idle = self._idle[endpoint]
        if len(idle) < MAX_IDLE and not self._is_closed:
            idle.append((connection, time.time()))
        else:
            connection.close()

    def close(self) -> None:
        self._is_closed = True
        self._close_idle()

    def _close_idle(self) -> None:
        for idle in self._idle.values():
            while idle:
                idle.pop()[0].close()


class InFlightRequest:
    """An in-flight request to one endpoint."""

    def __init__(self, connections: ConnectionPool, step: Send) -> None:
        assert step.endpoint is not None
        self._connections = connections
        self._endpoint = step.endpoint
        self._target = connections.targets[step.endpoint]
        self._step = step
        self._socket: socket.socket | None = None
        self._was_sent = False
        self._steps = self._run()
        self.waits_for = 0
        self.outcome: Reply | TransportFailure | None = None

    def fileno(self) -> int:
        assert self._socket is not None
        return self._socket.fileno()

    def advance(self) -> bool:
        """Makes progress without blocking. Returns whether the request has completed."""
        try:
            self.waits_for = next(self._steps)
            return False
        except StopIteration as end:
            self.outcome = end.value
        except (OSError, InvalidResponse, UnicodeError) as error:
            self.outcome = transport_failure(error, self._was_sent)
        self.drop()
        return True

    def drop(self) -> None:
        """Closes the connection unless it was returned to the pool."""
        if self._socket:
            self._socket.close()
            self._socket = None

    def _run(self) -> IoSteps:
        # A pooled connection may be closed already, and the request would have to be resent.
        if self._step.request.is_idempotent:
            self._socket = self._connections.acquire(self._endpoint)
        if self._socket:
            response = Parser()
            try:
                yield from self._round_trip(self._socket, response)
                return self._reply(response)
            except (OSError, InvalidResponse):
                if response.status:
                    raise
                # The pooled connection was closed while idle, which does not imply a node failure.
                self.drop()
        yield from self._connect()
        assert self._socket
        response = Parser()
        yield from self._round_trip(self._socket, response)
        return self._reply(response)

    def _connect(self) -> Generator[int, None, None]:
        """Connects to the first reachable address of the host."""
        target, error = self._target, OSError("the host has no address")
        addresses = socket.getaddrinfo(target.host, target.port, type=socket.SOCK_STREAM)
        for family, kind, protocol, _, address in addresses:
            self._socket = socket.socket(family, kind, protocol)
            self._socket.setblocking(False)
            try:
                self._socket.connect(address)
            except (BlockingIOError, InterruptedError):
                yield WRITE
            except OSError as connect_error:
                error = connect_error
                self.drop()
                continue
            if number := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                error = OSError(number, os.strerror(number))
                self.drop()
                continue
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if target.tls:
                yield from self._tls_handshake(self._socket, target.tls)
            return
        raise error

    def _tls_handshake(
        self, plain: socket.socket, tls: ssl.SSLContext
    ) -> Generator[int, None, None]:
        secure = tls.wrap_socket(
            plain, server_hostname=self._target.host, do_handshake_on_connect=False
        )
        self._socket = secure
        while True:
            try:
                return secure.do_handshake()
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as wait:
                yield _waits_for(wait, READ)

    def _round_trip(
        self, connection: socket.socket, response: Parser
    ) -> Generator[int, None, None]:
        """Sends the request and reads the complete response."""
        remaining = memoryview(self._target.message(self._step.request, self._step.attempts))
        error: OSError | None = None
        while True:
            if remaining:
                try:
                    sent = connection.send(remaining[:CHUNK_BYTES])
                    self._was_sent, remaining = True, remaining[sent:]
                    if remaining:
                        continue
                    yield READ
                except WOULD_BLOCK_ERRORS as wait:
                    yield READ | _waits_for(wait, WRITE)
                except OSError as io_error:
                    # The server may have responded without reading the whole request.
                    error, remaining = io_error, remaining[:0]
            try:
                data = connection.recv(CHUNK_BYTES)
            except WOULD_BLOCK_ERRORS as wait:
                if not remaining:
                    yield _waits_for(wait, READ)
                continue
            except OSError as io_error:
                raise error or io_error from None
            if response.feed(data):
                break
        if response.keep_alive and not remaining and not error:
            self._connections.release(self._endpoint, connection)
            self._socket = None

    def _reply(self, response: Parser) -> Reply:
        return Reply(response.status, response.headers, response.body())


WOULD_BLOCK_ERRORS = (
    BlockingIOError,
    InterruptedError,
    ssl.SSLWantReadError,
    ssl.SSLWantWriteError,
)


def _waits_for(wait: OSError, default: int) -> int:
    """Returns the event that a blocked socket needs. A TLS read may need a write, and vice
    versa."""
    if isinstance(wait, ssl.SSLWantReadError):
        return READ
    return WRITE if isinstance(wait, ssl.SSLWantWriteError) else default


class RequestGroup:
    """The in-flight requests of one call."""

    def __init__(self, connections: ConnectionPool) -> None:
        self._connections = connections
        self._in_flight: dict[int, InFlightRequest] = {}
        self._count = 0

    def execute(self, step: Send) -> Outcome:
        """Executes a `Send` step. Returns None if no request completes in time."""
        if step.is_first:
            self.cancel_all()
        if step.endpoint is not None:
            number, self._count = self._count, self._count + 1
            self._in_flight[number] = pending = InFlightRequest(self._connections, step)
            if pending.advance():
                return self._complete(number)
        deadline = time.monotonic() + step.seconds
        remaining = step.seconds
        while True:
            ready = _ready(self._in_flight, max(remaining, 0.0))
            for number in ready:
                if self._in_flight[number].advance():
                    return self._complete(number)
            remaining = deadline - time.monotonic()
            if remaining <= 0 and not ready:
                return None

    def _complete(self, number: int) -> Outcome:
        outcome = self._in_flight.pop(number).outcome
        assert outcome is not None
        return number, outcome

    def cancel_all(self) -> None:
        """Cancels all in-flight requests."""
        for pending in self._in_flight.values():
            pending.drop()
        self._in_flight.clear()
        self._count = 0


def _ready(requests: Mapping[int, InFlightRequest], seconds: float) -> list[int]:
    """Waits up to `seconds` and returns the indexes of the requests whose sockets are ready."""
    if not requests:
        time.sleep(seconds)
        return []
    if hasattr(select, "poll"):
        poll, numbers = select.poll(), {}
        for number, pending in requests.items():
            events = select.POLLIN if pending.waits_for & READ else 0
            events |= select.POLLOUT if pending.waits_for & WRITE else 0
            poll.register(pending, events)
            numbers[pending.fileno()] = number
        return [numbers[file] for file, _ in poll.poll(seconds * 1000)]
    reads = [pending for pending in requests.values() if pending.waits_for & READ]
    writes = [pending for pending in requests.values() if pending.waits_for & WRITE]
    # On platforms without poll, select reports a failed connect as an exceptional condition.
    ready = set().union(*select.select(reads, writes, writes, seconds))
    return [number for number, pending in requests.items() if pending in ready]
