"""A multi-process test cluster whose nodes can be killed, paused and restarted."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).parents[3]
BINARY = Path(os.environ.get("KINFOLD_BIN") or REPOSITORY / "target/debug/kinfold").absolute()
MODULE_CACHE = REPOSITORY / "target/tmp/kinfold/compiled"
"""Compiled modules, shared by all test nodes because compilation dominates their startup."""
WAIT_TIMEOUT = 120.0
"""Seconds to wait for a node to become ready. Only failing tests reach this timeout."""


class Cluster:
    """A context manager that runs one node per letter of `names`. `sections` adds or replaces
    sections of the config files."""

    def __init__(
        self, directory: Path, tables: Mapping[str, Any], names: str = "abc", **sections: Any
    ) -> None:
        if not BINARY.is_file():
            raise FileNotFoundError(f"{BINARY} not found: build it or set KINFOLD_BIN")
        self._directory = directory
        self._ports = dict(zip(names, free_ports(len(names)), strict=True))
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        sections |= {f"tables.{table}": settings for table, settings in tables.items()}
        MODULE_CACHE.mkdir(parents=True, exist_ok=True)
        for name in self._ports:
            (directory / name).mkdir()
            (directory / name / "compiled").symlink_to(MODULE_CACHE)
            self._config(name).write_text(self._settings(name, sections))

    @property
    def endpoints(self) -> list[str]:
        return [f"http://127.0.0.1:{port}" for port in self._ports.values()]

    def start(self, *names: str) -> None:
        """Starts these nodes, or all that are down, and waits until they are ready."""
        names = names or tuple(name for name in self._ports if name not in self._nodes)
        for name in names:
            with (self._directory / f"{name}.log").open("ab") as log:
                self._nodes[name] = subprocess.Popen(
                    [BINARY, "serve", "--config", self._config(name)],
                    cwd=self._directory,
                    # Several threads and database files, as in production.
                    env={"PATH": os.environ.get("PATH", ""), "KINFOLD_TEST_MIN_CORES": "6"},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
        for name in names:
            self._wait_for(name, "/readyz", lambda _: True)
        if len(self._ports) == 1:
            return
        # A ready node may still be joining, and killing it then would affect availability.
        for name in self._nodes:
            self._wait_for(name, "/v1/cluster", is_stable)

    def kill(self, name: str) -> None:
        """Kills a node with SIGKILL."""
        node = self._nodes.pop(name)
        node.kill()
        node.wait()

    def pause(self, name: str) -> None:
        """Pauses a node with SIGSTOP. It still accepts connections but does not respond."""
        self._nodes[name].send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self._nodes[name].send_signal(signal.SIGCONT)

    def __enter__(self) -> Cluster:
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self._nodes):
            self.kill(name)

    def _config(self, name: str) -> Path:
        return self._directory / f"{name}.toml"

    def _settings(self, name: str, sections: Mapping[str, Any]) -> str:
        node = {
            "name": name,
            "listen": f"127.0.0.1:{self._ports[name]}",
            "data_dir": str(self._directory / name),
            "seeds": [f"127.0.0.1:{port}" for port in self._ports.values()],
            # These tests do not simulate power loss, so fsync is unnecessary.
            "durability": "os",
        }
        # Few partitions make scans and strict tables cheaper.
        sections = {"node": node, "cluster": {"partitions": 16}, **sections}
        return "".join(
            f"[{section}]\n"
            + "".join(f"{key} = {to_toml(value)}\n" for key, value in settings.items())
            for section, settings in sections.items()
        )

    def _wait_for(self, name: str, path: str, predicate: Callable[[bytes], bool]) -> None:
        """Polls `path` on a node until the response body satisfies `predicate`."""
        node, deadline = self._nodes[name], time.monotonic() + WAIT_TIMEOUT
        while node.poll() is None and time.monotonic() < deadline:
            try:
                url = f"http://127.0.0.1:{self._ports[name]}{path}"
                with urllib.request.urlopen(url, timeout=5) as response:
                    if predicate(response.read()):
                        return
            except OSError:
                pass
            time.sleep(0.05)
        log = (self._directory / f"{name}.log").read_text()
        raise RuntimeError(f"gave up waiting for {path} on node {name}; log:\n{log[-5000:]}")


def to_toml(value: Any) -> str:
    """Formats a setting. Only objects have a different syntax in TOML and JSON."""
    if isinstance(value, dict):
        fields = (f"{json.dumps(key)} = {to_toml(field)}" for key, field in value.items())
        return "{" + ", ".join(fields) + "}"
    return json.dumps(value)


def is_stable(response: bytes) -> bool:
    """Returns whether all three nodes are up and no rebalancing is in progress."""
    status = json.loads(response)
    members = [member["status"] for member in status["members"]]
    return members == ["up"] * 3 and status["layout_read"] == status["layout_version"]


def free_ports(count: int) -> list[int]:
    """Returns unused TCP ports."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    try:
        return [listener.getsockname()[1] for listener in sockets]
    finally:
        for listener in sockets:
            listener.close()
