#!/usr/bin/env python3
"""Runs the pods of deploy/kubernetes/kinfold.yaml locally, without Kubernetes. Tests bootstrap,
reads and writes, a pod address change, a lost volume, and scaling up and down.

    scripts/dist/pods.py DIR

DIR is the image as extracted by `umoci unpack`. Each pod gets the environment, files and user from
the manifest and image, plus its own loopback address. A hosts file replaces DNS. Requires root and
PyYAML.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import yaml

MANIFEST = Path(__file__).parents[2] / "deploy/kubernetes/kinfold.yaml"

TIMEOUT_SECONDS = 120.0
"""The timeout per step, generous enough for a heavily loaded machine."""

MOUNT_SCRIPT = """
while [ "$1" != -- ]; do mount --bind "$1" "$2"; shift 2; done
shift
exec "$@"
"""
"""Bind-mounts volumes into the image, then runs a command. Used in a private mount namespace."""


class Pods:
    """The pods of the StatefulSet, identified by ordinal."""

    def __init__(self, image: Path, work: Path) -> None:
        documents = list(yaml.safe_load_all(MANIFEST.read_text(encoding="utf-8")))
        kinds = {document["kind"]: document for document in documents}
        self._stateful_set = kinds["StatefulSet"]
        self._root = image / "rootfs"
        self._process = json.loads((image / "config.json").read_text(encoding="utf-8"))["process"]
        self._work = work
        self._volumes = {"config": work / "config", "secret": work / "secret"}
        for directory in self._volumes.values():
            directory.mkdir()
        for name, text in kinds["ConfigMap"]["data"].items():
            (self._volumes["config"] / name).write_text(text, encoding="utf-8")
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._addresses: dict[int, str] = {}
        self._started = 0

    @property
    def replicas(self) -> int:
        return int(self._stateful_set["spec"]["replicas"])

    def _spec(self) -> dict[str, Any]:
        spec: dict[str, Any] = self._stateful_set["spec"]["template"]["spec"]
        return spec

    def _environment(self, ordinal: int) -> dict[str, str]:
        """Merges the image's and the pod's environment, expanding `$(NAME)` references."""
        environment = dict(pair.split("=", 1) for pair in self._process["env"])
        for variable in self._spec()["containers"][0]["env"]:
            value = variable.get("value")
            if value is None:
                assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
                value = self.name(ordinal)
            environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], value)
        return environment

    def name(self, ordinal: int) -> str:
        return f"{self._stateful_set['metadata']['name']}-{ordinal}"

    def _host(self, ordinal: int) -> str:
        return f"{self.name(ordinal)}.{self._stateful_set['spec']['serviceName']}"

    def _command(self, ordinal: int, *command: str) -> list[str]:
        mounts: list[str] = []
        for volume in self._spec()["containers"][0]["volumeMounts"]:
            directory = self._volumes.get(volume["name"], self._work / f"{volume['name']}-{ordinal}")
            directory.mkdir(exist_ok=True)
            user = self._spec()["securityContext"]["runAsUser"]
            os.chown(directory, user, user)
            mount_point = self._root / volume["mountPath"].lstrip("/")
            mount_point.mkdir(parents=True, exist_ok=True)
            mounts += [str(directory), str(mount_point)]
        user = f"{self._process['user']['uid']}:{self._process['user']['gid']}"
        chroot = [str(shutil.which("chroot")), f"--userspec={user}", "--groups=", str(self._root), *command]
        return ["unshare", "--mount", "sh", "-c", MOUNT_SCRIPT, "sh", *mounts, "--", *chroot]

    def run(self, ordinal: int, *command: str, key: str | None = None) -> str:
        """Runs a command in a pod, like `kubectl exec`, and returns its output."""
        environment = self._environment(ordinal)
        # The pods share one loopback interface, so `localhost` would not reach this one.
        environment["KINFOLD_ENDPOINT"] = f"https://{self._host(ordinal)}:8101"
        if key:
            environment["KINFOLD_KEY"] = key
        result = subprocess.run(
            self._command(ordinal, *command), env=environment, capture_output=True, check=False
        )
        if result.returncode:
            sys.exit(f"{self.name(ordinal)}: {' '.join(command)} failed:\n{result.stderr.decode()}")
        return result.stdout.decode()

    def start(self, ordinal: int) -> None:
        """Starts a pod with a new IP address."""
        self._started += 1
        address = f"127.0.{self._started}.1"
        self._addresses[ordinal] = address
        hosts = (f"{ip} {self._host(pod)}\n" for pod, ip in self._addresses.items())
        (self._root / "etc/hosts").write_text("".join(hosts), encoding="utf-8")
        environment = {**self._environment(ordinal), "KINFOLD_LISTEN": f"{address}:8101"}
        with (self._work / f"{self.name(ordinal)}.log").open("ab") as log:
            self._running[ordinal] = subprocess.Popen(
                self._command(ordinal, *self._process["args"]), env=environment, stderr=log
            )

    def kill(self, ordinal: int) -> None:
        """Kills a pod to simulate a host failure."""
        self._running[ordinal].send_signal(signal.SIGKILL)
        self._running[ordinal].wait()

    def delete_volume(self, ordinal: int) -> None:
        shutil.rmtree(self._work / f"data-{ordinal}")

    def wait_ready(self, *ordinals: int) -> None:
        """Waits until the readiness probe succeeds for each of the given pods."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        for ordinal in ordinals:
            probe = ["curl", "--silent", "--fail", "--insecure", "--output", "/dev/null"]
            probe.append(f"https://{self._addresses[ordinal]}:8101/readyz")
            while subprocess.run(probe, check=False).returncode:
                if time.monotonic() > deadline or self._running[ordinal].poll() is not None:
                    log = (self._work / f"{self.name(ordinal)}.log").read_text(encoding="utf-8")
                    sys.exit(f"{self.name(ordinal)} is not ready:\n{log}")
                time.sleep(0.1)

    def kill_all(self) -> None:
        for ordinal in self._running:
            self.kill(ordinal)


def run_scenario(pods: Pods) -> None:
    initial_pods = range(pods.replicas)
    pods.run(0, "kinfold", "access", "init", "/run/kinfold/kinfold.secret")
    hosts = ["kinfold", "localhost", *(f"kinfold-{ordinal}.kinfold-peers" for ordinal in range(20))]
    pods.run(0, "kinfold", "access", "certificates", "--dir", "/run/kinfold", ",".join(hosts))
    for ordinal in initial_pods:
        pods.start(ordinal)
    pods.wait_ready(*initial_pods)
    allow = "read,write,define,operate,observe,grant:*"
    secret = ("--secret-file", "/run/kinfold/kinfold.secret")
    key = pods.run(0, "kinfold", "access", "create", "admin", "--allow", allow, *secret).strip()

    def put(ordinal: int, basket: str) -> None:
        pods.run(ordinal, "kinfold", "put", "baskets", "bob", basket, key=key)

    def expect(ordinal: int, basket: str) -> None:
        actual = pods.run(ordinal, "kinfold", "get", "baskets", "bob", key=key)
        if json.loads(actual) != json.loads(basket):
            sys.exit(f"{pods.name(ordinal)} returned {actual}, expected {basket}")

    pods.run(0, "kinfold", "table", "set", "baskets", "--reconciler", "cart-union", key=key)
    put(0, '{"apple":1}')
    put(1, '{"pear":2}')
    expect(2, '{"apple":1,"pear":2}')
    print("three pods formed a cluster and merged concurrent writes")

    pods.kill(1)
    put(0, '{"plum":3}')
    pods.start(1)
    pods.wait_ready(1)
    expect(1, '{"apple":1,"pear":2,"plum":3}')
    print("a pod rejoined with a new address")

    pods.kill(0)
    pods.delete_volume(0)
    pods.start(0)
    pods.wait_ready(0)
    expect(0, '{"apple":1,"pear":2,"plum":3}')
    print("a pod was rebuilt after losing its volume")

    pods.start(pods.replicas)
    pods.wait_ready(pods.replicas)
    expect(pods.replicas, '{"apple":1,"pear":2,"plum":3}')
    print("a fourth pod joined")

    pods.run(pods.replicas, "kinfold", "cluster", "leave", key=key)
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while pods.name(pods.replicas) in pods.run(0, "kinfold", "cluster", "status", key=key):
        if time.monotonic() > deadline:
            sys.exit(f"{pods.name(pods.replicas)} did not leave the cluster")
        time.sleep(0.2)
    print("the fourth pod left")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: scripts/dist/pods.py DIR")
    with tempfile.TemporaryDirectory() as work:
        # The pods' unprivileged user must be able to traverse this directory.
        Path(work).chmod(0o755)
        pods = Pods(Path(sys.argv[1]), Path(work))
        try:
            run_scenario(pods)
        finally:
            pods.kill_all()


if __name__ == "__main__":
    main()
