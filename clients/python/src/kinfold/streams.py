"""Transport of the asyncio client.

Guarantees: each event loop has its own connections, which close when the loop shuts down as it does
in `asyncio.run`. A connection serves one call at a time and is reused only after a complete
response. A forked process opens its own connections.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress
from typing import cast
from weakref import WeakKeyDictionary

from .messages import Outcome, Reply, Send, TransportFailure
from .parser import InvalidResponse, Parser
from .targets import MAX_IDLE, MAX_IDLE_SECONDS, Target, transport_failure


class Connection(asyncio.Protocol):
    """An HTTP connection that serves one request at a time."""

    def __init__(self) -> None:
        self.idle_since = 0.0
        self._pending: InFlightRequest | None = None
        self._response: Parser | None = None
        self.transport: asyncio.Transport | None = None

    def send(self, pending: InFlightRequest, message: bytes) -> None:
        assert self.transport
        self._pending, self._response = pending, Parser()
        self.transport.write(message)

    def drop(self) -> None:
        """Aborts the connection, discarding any in-flight request."""
        self._pending = None
        if self.transport:
            self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        pending, response = self._pending, self._response
        if pending is None or response is None:
            self.drop()  # Unsolicited data.
            return
        assert self.transport
        try:
            if not response.feed(data):
                return
        except InvalidResponse as error:
            self.drop()
            pending.on_error(error, response_started=True)
            return
        # The response may have arrived before the whole request was sent.
        keep_alive = response.keep_alive and not self.transport.get_write_buffer_size()
        self._pending = self._response = None
        if not keep_alive:
            self.drop()
        pending.on_response(response, self if keep_alive else None)

    def connection_lost(self, error: Exception | None) -> None:
        pending, response, self._pending = self._pending, self._response, None
        self.transport = None
        if pending is None or response is None:
            return
        try:
            response.feed(b"")
            pending.on_response(response, None)
        except InvalidResponse as parse_error:
            pending.on_error(error or parse_error, response_started=response.status != 0)


class ConnectionPool:
    """The idle connections of one event loop."""

    def __init__(self, targets: Mapping[str, Target]) -> None:
        self.targets = targets
        self.loop = asyncio.get_running_loop()
        self.pid = os.getpid()
        self._is_closed = False
        self._idle: dict[str, list[Connection]] = {name: [] for name in targets}
        self._shutdown_hook: AsyncGenerator[None, None] | None = None

    async def open(self) -> None:
        """Registers cleanup at loop shutdown, when asyncio finalizes running async generators."""
        self._shutdown_hook = self._close_on_shutdown()
        await anext(self._shutdown_hook)

    async def _close_on_shutdown(self) -> AsyncGenerator[None, None]:
        try:
            yield
        finally:
            self.close()
            # Transports close on the next iteration of the event loop.
            await asyncio.sleep(0)

    def acquire(self, endpoint: str) -> Connection | None:
        idle = self._idle[endpoint]
        while idle:
            connection = idle.pop()
            is_open = connection.transport and not connection.transport.is_closing()
            if is_open and abs(time.time() - connection.idle_since) < MAX_IDLE_SECONDS:
                return connection
            connection.drop()
        return None

    def release(self, endpoint: str, connection: Connection) -> None:
        idle = self._idle[endpoint]
        if len(idle) < MAX_IDLE and not self._is_closed:
            connection.idle_since = time.time()
            idle.append(connection)
        else:
            connection.drop()

    def close(self) -> None:
        self._is_closed = True
        for idle in self._idle.values():
            while idle:
                idle.pop().drop()


class LoopPools:
    """One connection pool for each event loop that uses the client."""

    def __init__(self, targets: Mapping[str, Target]) -> None:
        self._targets = targets
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, ConnectionPool] = (
            WeakKeyDictionary()
        )

    async def current(self) -> ConnectionPool:
        """Returns the running loop's pool, creating it if needed."""
        loop = asyncio.get_running_loop()
        pool = self._loops.get(loop)
        # A pool created before a fork belongs to the parent process.
        if pool is None or pool.pid != os.getpid():
            pool = self._loops[loop] = ConnectionPool(self._targets)
            await pool.open()
        return pool

    def close(self) -> None:
        """Closes every pool on its own event loop."""
        for loop, connections in list(self._loops.items()):
            if connections.pid != os.getpid() or loop.is_closed():
                continue
            # The loop may shut down concurrently, which also closes its pool.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(connections.close)


class InFlightRequest:
    """An in-flight request to one endpoint."""

    def __init__(self, group: RequestGroup, number: int, step: Send) -> None:
        assert step.endpoint is not None
        self._group = group
        self._number = number
        self._endpoint = step.endpoint
        self._target = group.connections.targets[step.endpoint]
        self._step = step
        self._was_sent = False
        self._connecting: asyncio.Task[None] | None = None
        # A pooled connection may be closed already, and the request would have to be resent.
        self._connection = (
            group.connections.acquire(step.endpoint) if step.request.is_idempotent else None
        )
        self._is_reused = self._connection is not None
        if self._connection:
            self._send()
        else:
            self._connect()

    def drop(self) -> None:
        """Cancels the request."""
        if self._connecting:
            self._connecting.cancel()
        if self._connection:
            self._connection.drop()

    def on_response(self, response: Parser, connection: Connection | None) -> None:
        """Completes the request and returns `connection`, if reusable, to the pool."""
        self._connection = None
        if connection:
            self._group.connections.release(self._endpoint, connection)
        reply = Reply(response.status, response.headers, response.body())
        self._group.complete(self._number, reply)

    def on_error(self, error: BaseException, response_started: bool) -> None:
        self._connection = None
        if self._is_reused and not response_started:
            # The pooled connection was closed while idle, which does not imply a node failure.
            self._is_reused = False
            return self._connect()
        return self._group.complete(self._number, transport_failure(error, self._was_sent))

    def _connect(self) -> None:
        self._connecting = self._group.connections.loop.create_task(self._dial())

    async def _dial(self) -> None:
        target = self._target
        try:
            _, self._connection = await self._group.connections.loop.create_connection(
                Connection, target.host, target.port, ssl=target.tls
            )
        except (OSError, UnicodeError) as error:
            self._connecting = None
            return self.on_error(error, response_started=False)
        self._connecting = None
        return self._send()

    def _send(self) -> None:
        assert self._connection
        self._was_sent = True
        message = self._target.message(self._step.request, self._step.attempts)
        self._connection.send(self, message)


class RequestGroup:
    """The in-flight requests of one call."""

    def __init__(self, connections: ConnectionPool) -> None:
        self.connections = connections
        self._in_flight: dict[int, InFlightRequest] = {}
        self._count = 0
        self._completed: deque[tuple[int, Reply | TransportFailure]] = deque()
        self._waiter: asyncio.Future[None] | None = None

    async def execute(self, step: Send) -> Outcome:
        """Executes a `Send` step. Returns None if no request completes in time."""
        if step.is_first:
            self.cancel_all()
        if step.endpoint is not None:
            number, self._count = self._count, self._count + 1
            self._in_flight[number] = InFlightRequest(self, number, step)
        if not self._completed:
            loop = self.connections.loop
            self._waiter = loop.create_future()
            timer = loop.call_later(step.seconds, self._wake)
            try:
                await self._waiter
            finally:
                timer.cancel()
                self._waiter = None
        return self._completed.popleft() if self._completed else None

    def complete(self, number: int, outcome: Reply | TransportFailure) -> None:
        """Queues a request's result and wakes the caller."""
        self._in_flight.pop(number, None)
        self._completed.append((number, outcome))
        self._wake()

    def _wake(self) -> None:
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)

    def cancel_all(self) -> None:
        """Cancels all in-flight requests."""
        for pending in self._in_flight.values():
            pending.drop()
        self._in_flight.clear()
        self._completed.clear()
        self._count = 0
