"""A temporary node and pytest fixtures for application tests. See docs/clients.md.

Add `pytest_plugins = ["kinfold.testing"]` to `conftest.py`. The `kinfold_client` fixture then
provides a client of an empty node. The kinfold binary comes from KINFOLD_BIN, the `kinfold-server`
package or the PATH.
"""

from __future__ import annotations

import atexit
import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from .client import Client

TMPFS = Path("/dev/shm")
"""An in-memory file system for the node's data."""

SHUTDOWN_TIMEOUT = 10.0
"""Seconds to wait for a graceful shutdown."""

REPLICATION_SETTINGS = ("n", "r", "w")
"""Table settings that depend on the number of nodes."""

Tables = Mapping[str, Mapping[str, Any]]


class Node:
    """A temporary node that runs until `stop()` or interpreter exit. It has `tables`, and the
    tables and modules of the file `config`. With neither, it has the tables of `kinfold dev`."""

    def __init__(
        self,
        tables: Tables | None = None,
        program: str | None = None,
        *,
        config: str | os.PathLike[str] | None = None,
    ) -> None:
        name = program or os.environ.get("KINFOLD_BIN") or "kinfold"
        # pip installs binaries next to the interpreter, which may not be on the PATH.
        directories = (sysconfig.get_path("scripts"), os.environ.get("PATH", os.defpath))
        binary = shutil.which(name, path=os.pathsep.join(directories))
        if binary is None:
            raise FileNotFoundError(
                f"binary {name} not found: install kinfold-server or set KINFOLD_BIN"
            )
        self._log_file = tempfile.TemporaryFile()  # noqa: SIM115
        options = [] if tables is None else ["--empty"]
        self._process = self._start(binary, ["--config", os.fspath(config)] if config else options)
        line = self._read_ready_line()
        # The counterexample of a rejected module takes the place of the endpoints.
        if "nodes" not in json.loads(line or "{}"):
            self._terminate()
            with self._log_file:
                log = (self._log() + line).decode(errors="replace")
            raise RuntimeError(f"{binary} failed to start:\n{log}")
        self.endpoints: list[str] = [node["endpoint"] for node in json.loads(line)["nodes"]]
        self.client = Client(self.endpoints)
        self._tables = self.client.tables()
        if tables:
            self._tables |= {name: self._adapt_settings(tables[name]) for name in tables}
            self.reset()

    def reset(self) -> None:
        """Drops all tables and recreates the configured ones, empty."""
        for table, settings in self.client.tables().items():
            if settings.get("deletion_protection") or settings.get("api") == "dynamodb":
                self.client.make_table(table, **settings | {"deletion_protection": False})
        with ThreadPoolExecutor() as threads:
            list(threads.map(self.client.drop_table, {*self.client.tables(), *self._tables}))
            list(threads.map(self._create_table, self._tables))

    def stop(self) -> None:
        self.client.close()
        self._terminate()
        self._log_file.close()

    def _terminate(self) -> None:
        """Stops the node's process."""
        atexit.unregister(self._terminate)
        with self._process:
            # On SIGTERM the node removes its data directory.
            self._process.terminate()
            try:
                self._process.wait(SHUTDOWN_TIMEOUT)
            except subprocess.TimeoutExpired:
                self._process.kill()

    def _adapt_settings(self, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the table settings, reduced to one replica."""
        return {
            name: value for name, value in settings.items() if name not in REPLICATION_SETTINGS
        } | {"n": 1}

    def _create_table(self, table: str) -> None:
        self.client.make_table(table, **self._tables[table])

    def _start(self, program: str, options: list[str]) -> subprocess.Popen[bytes]:
        memory = {"TMPDIR": str(TMPFS)} if os.access(TMPFS, os.W_OK) else {}
        atexit.register(self._terminate)
        return subprocess.Popen(
            [program, "dev", "--nodes", "1", "--port-base", "0", "--json", *options],
            env={**os.environ, **memory},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self._log_file,
        )

    def _read_ready_line(self) -> bytes:
        """Returns the line that the node prints when ready, or empty bytes if it exits first."""
        assert self._process.stdout
        return self._process.stdout.readline()

    def _log(self) -> bytes:
        self._log_file.seek(0)
        return self._log_file.read()


@pytest.fixture(scope="session")
def kinfold_tables() -> Tables | None:
    """The tables to create. Override this fixture to define your own."""
    return None


@pytest.fixture(scope="session")
def kinfold_config() -> str | os.PathLike[str] | None:
    """A config file with the tables and modules to deploy. Override this fixture to name one."""
    return None


@pytest.fixture(scope="session")
def kinfold_node(
    kinfold_tables: Tables | None, kinfold_config: str | os.PathLike[str] | None
) -> Iterator[Node]:
    """A node shared by all tests in the process."""
    node = Node(kinfold_tables, config=kinfold_config)
    try:
        yield node
    finally:
        node.stop()


@pytest.fixture
def kinfold_client(kinfold_node: Node, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of the test node, with empty tables. Also sets KINFOLD_ENDPOINT for `Client()`."""
    kinfold_node.reset()
    monkeypatch.setenv("KINFOLD_ENDPOINT", ",".join(kinfold_node.endpoints))
    with Client(kinfold_node.endpoints) as client:
        yield client
