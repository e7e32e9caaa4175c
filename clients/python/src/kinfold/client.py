"""The synchronous client."""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import TracebackType
from typing import Any

from .batch import BatchRequest, BatchResult, Check, batch
from .datatypes import Cart, Counter, Map, Set
from .definitions import drop_table, ensure_table, make_table, read_tables
from .delivery import Delivery
from .endpoints import endpoints as read_endpoints
from .errors import Closed
from .items import Item, Written
from .messages import Outcome, Pause, Send, Spawn, Steps, T
from .raw import Response, send_raw
from .sockets import ConnectionPool, RequestGroup
from .table import Table
from .targets import targets
from .transactions import MAX_RUNS, Transaction, Work, atomic_batch, commit


class Client:
    """A synchronous kinfold client.

    `endpoints` is a list or comma-separated string of node or load balancer URLs. Requests go to a
    replica of the item and fail over if that node is down or overloaded. `key` is the access key,
    if authentication is on. `ca` is the path of the certificate authority's PEM file. These three
    default to KINFOLD_ENDPOINT, KINFOLD_KEY and KINFOLD_CA. `timeout` limits each attempt, in
    seconds; a call fails after three times that duration.

    The client is thread-safe and fork-safe. Call `close()` or use a `with` block to release its
    connections.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        key: str | None = None,
        ca: str | None = None,
        timeout: float = 10.0,
    ) -> None:
        urls = read_endpoints(endpoints)
        self._connections = ConnectionPool(targets(urls, key, ca))
        self._delivery = Delivery(urls, timeout)
        self._is_closed = False
        # Applications rarely close a module-level client explicitly.
        weakref.finalize(self, self._connections.close)

    def table(self, name: str) -> Table:
        """Returns a table handle without contacting the cluster. If the table does not exist, calls
        on the handle fail with `no_such_table`."""
        return Table(self._run, self._delivery, name)

    def cart(self, name: str) -> Cart:
        """Returns a handle to an `or-cart` table."""
        return Cart(self.table(name))

    def counter(self, name: str) -> Counter:
        """Returns a handle to a `pn-counter` table or a strict `counter` table."""
        return Counter(self.table(name))

    def set(self, name: str) -> Set:
        """Returns a handle to an `or-set` table."""
        return Set(self.table(name))

    def map(self, name: str) -> Map:
        """Returns a handle to an `lww-map` table."""
        return Map(self.table(name))

    def tables(self) -> dict[str, dict[str, Any]]:
        """Returns the settings of all tables, by name."""
        return self._run(read_tables(self._delivery))

    def ensure_table(self, name: str, *, confirm: bool = False, **settings: Any) -> None:
        """Creates a table, or changes only the given settings of an existing one and keeps the
        indexes that they do not list. Any number of services can call this at startup.

        Example settings: `reconciler="lww"`, `sort_keys=True`, `expire_after="30m"`. See
        docs/config.md for the full list. `None` resets a setting. `confirm=True` accepts a change
        that would fail with `needs_confirm`. The server's warnings go to the logger `kinfold`.

        With `json_schema={"required": ["id"]}` or `validator="name"`, an invalid write raises
        `Rejected` with the code `value_refused`.
        """
        self._run(ensure_table(self._delivery, name, settings, confirm))

    def make_table(self, name: str, *, confirm: bool = False, **settings: Any) -> None:
        """Like `ensure_table`, but replaces the whole definition of an existing table.

        The items are kept. Resetting a setting or dropping an index raises `Rejected` with the code
        `needs_confirm`, unless `confirm=True`. A table with `deletion_protection` keeps omitted
        ones.
        """
        self._run(make_table(self._delivery, name, settings, confirm))

    def drop_table(self, name: str) -> None:
        """Drops a table and all its items. Succeeds if the table does not exist.

        Raises `Rejected` with the code `deletion_protected` if the table has `deletion_protection`.
        """
        self._run(drop_table(self._delivery, name))

    def batch(
        self, asks: Iterable[BatchRequest], *, timeout_ms: int | None = None
    ) -> list[BatchResult]:
        """Sends any number of requests for distinct items and returns their results in order.

        A batch is not atomic: the result of a failed request is a `Rejected`. If the server rejects
        the batch itself, `Rejected` is raised, and earlier chunks may have been applied.
        """
        return self._run(batch(self._delivery, asks, timeout_ms))

    def transact(self, work: Work[T]) -> T:
        """Runs `work` as an atomic transaction on strict tables and returns its result.

        `work(t)` reads with `t.get` and writes with `t.put`, `t.delete` and `t.operate`. The
        transaction commits only if the items it read are unchanged. Otherwise `work` runs again, up
        to five times in total, so it should have no side effects. To get a write's result, return
        the `PendingResult` of `t.write`.

        Raises `PreconditionFailed` if every attempt conflicts or an `if_absent` item exists, and
        `OperationRefused` if an item's state does not allow an operation.
        """
        for runs in range(1, MAX_RUNS + 1):
            transaction = Transaction(self._run, self._delivery)
            result = work(transaction)
            if self._run(commit(self._delivery, transaction, runs)):
                break
        return result

    def atomic_batch(
        self,
        requests: Iterable[BatchRequest | Check],
        *,
        idempotency_key: str | None = None,
        timeout_ms: int | None = None,
    ) -> list[Item | Written]:
        """Executes up to 100 requests on strict tables as one transaction, and returns their
        results in order. Either all are `Get`s, which read a consistent snapshot, or none is.

        If a request is rejected, nothing is applied and that request's error is raised.
        """
        return self._run(atomic_batch(self._delivery, requests, idempotency_key, timeout_ms))

    def request(
        self, method: str, path: str, body: Any = None, *, headers: Mapping[str, str] | None = None
    ) -> Response:
        """Sends any HTTP API request and returns the response, whatever its status. `path` is
        percent-encoded and includes the query string. `body` is encoded like an item's value.

        Only a GET is retried. Other requests fail over only if they were not sent.
        """
        return self._run(send_raw(self._delivery, method, path, body, headers))

    def close(self) -> None:
        """Closes the connections of this process."""
        self._is_closed = True
        self._connections.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _run(self, steps: Steps[T]) -> T:
        """Executes a call's I/O steps and returns its result."""
        if self._is_closed:
            raise Closed
        outcome: Outcome = None
        requests = RequestGroup(self._connections)
        try:
            while True:
                step = steps.send(outcome)
                outcome = None
                if isinstance(step, Send):
                    outcome = requests.execute(step)
                elif isinstance(step, Pause):
                    time.sleep(step.seconds)
                elif isinstance(step, Spawn):
                    self._spawn(step.steps)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            requests.cancel_all()

    def _spawn(self, steps: Steps[None]) -> None:
        # Threads cannot start during interpreter shutdown.
        with suppress(RuntimeError):
            threading.Thread(target=self._run_background, args=(steps,), daemon=True).start()

    def _run_background(self, steps: Steps[None]) -> None:
        with suppress(Closed):
            self._run(steps)
