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

PATIENCE = 120.0
"""The timeout per step, generous enough for a heavily loaded machine."""

MOUNT = """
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
        self._set = kinds["StatefulSet"]
        self._root = image / "rootfs"
        self._process = json.loads((image / "config.json").read_text(encoding="utf-8"))["process"]
        self._work = work
        self._volumes = {"config": work / "config", "secret": work / "secret"}
        for folder in self._volumes.values():
            folder.mkdir()
        for name, text in kinds["ConfigMap"]["data"].items():
            (self._volumes["config"] / name).write_text(text, encoding="utf-8")
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._addresses: dict[int, str] = {}
        self._started = 0

    @property
    def replicas(self) -> int:
        return int(self._set["spec"]["replicas"])

    def _spec(self) -> dict[str, Any]:
        spec: dict[str, Any] = self._set["spec"]["template"]["spec"]
        return spec

    def _environment(self, number: int) -> dict[str, str]:
        """Merges the image's and the pod's environment, expanding `$(NAME)` references."""
        said = dict(pair.split("=", 1) for pair in self._process["env"])
        for variable in self._spec()["containers"][0]["env"]:
            value = variable.get("value")
            if value is None:
                assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
                value = self.name(number)
            said[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda name: said[name[1]], value)
        return said

    def name(self, number: int) -> str:
        return f"{self._set['metadata']['name']}-{number}"

    def _command(self, number: int, *command: str) -> list[str]:
        mounts: list[str] = []
        for volume in self._spec()["containers"][0]["volumeMounts"]:
            folder = self._volumes.get(volume["name"], self._work / f"{volume['name']}-{number}")
            folder.mkdir(exist_ok=True)
            user = self._spec()["securityContext"]["runAsUser"]
            os.chown(folder, user, user)
            inside = self._root / volume["mountPath"].lstrip("/")
            inside.mkdir(parents=True, exist_ok=True)
            mounts += [str(folder), str(inside)]
        user = f"{self._process['user']['uid']}:{self._process['user']['gid']}"
        chroot = [str(shutil.which("chroot")), f"--userspec={user}", "--groups=", str(self._root), *command]
        return ["unshare", "--mount", "sh", "-c", MOUNT, "sh", *mounts, "--", *chroot]

    def run(self, number: int, *command: str, key: str | None = None) -> str:
        """Runs a command in a pod, like `kubectl exec`, and returns its output."""
        environment = self._environment(number)
        environment["KINFOLD_ENDPOINT"] = f"http://{self._addresses.get(number, 'nowhere')}:8101"
        if key:
            environment["KINFOLD_KEY"] = key
        told = subprocess.run(
            self._command(number, *command), env=environment, capture_output=True, check=False
        )
        if told.returncode:
            sys.exit(f"{self.name(number)}: {' '.join(command)} failed:\n{told.stderr.decode()}")
        return told.stdout.decode()

    def start(self, number: int) -> None:
        """Starts a pod with a new IP address."""
        self._started += 1
        address = f"127.0.{self._started}.1"
        self._addresses[number] = address
        service = self._set["spec"]["serviceName"]
        hosts = (f"{at} {self.name(pod)}.{service}\n" for pod, at in self._addresses.items())
        (self._root / "etc/hosts").write_text("".join(hosts), encoding="utf-8")
        environment = {**self._environment(number), "KINFOLD_LISTEN": f"{address}:8101"}
        with (self._work / f"{self.name(number)}.log").open("ab") as log:
            self._running[number] = subprocess.Popen(
                self._command(number, *self._process["args"]), env=environment, stderr=log
            )

    def lose(self, number: int) -> None:
        """Kills a pod to simulate a host failure."""
        self._running[number].send_signal(signal.SIGKILL)
        self._running[number].wait()

    def lose_volume(self, number: int) -> None:
        shutil.rmtree(self._work / f"data-{number}")

    def wait_ready(self, *numbers: int) -> None:
        """Waits until the readiness probe succeeds for each of the given pods."""
        until = time.monotonic() + PATIENCE
        for number in numbers:
            probe = ["curl", "--silent", "--fail", "--output", "/dev/null"]
            probe.append(f"http://{self._addresses[number]}:8101/readyz")
            while subprocess.run(probe, check=False).returncode:
                if time.monotonic() > until or self._running[number].poll() is not None:
                    log = (self._work / f"{self.name(number)}.log").read_text(encoding="utf-8")
                    sys.exit(f"{self.name(number)} is not ready:\n{log}")
                time.sleep(0.1)

    def end(self) -> None:
        for number in self._running:
            self.lose(number)


def play(pods: Pods) -> None:
    first = range(pods.replicas)
    pods.run(0, "kinfold", "access", "init", "/run/kinfold/kinfold.secret")
    for number in first:
        pods.start(number)
    pods.wait_ready(*first)
    allow = "read,write,define,operate,observe,grant:*"
    secret = ("--secret-file", "/run/kinfold/kinfold.secret")
    key = pods.run(0, "kinfold", "access", "create", "admin", "--allow", allow, *secret).strip()

    def put(number: int, basket: str) -> None:
        pods.run(number, "kinfold", "put", "baskets", "bob", basket, key=key)

    def expect(number: int, basket: str) -> None:
        found = pods.run(number, "kinfold", "get", "baskets", "bob", key=key)
        if json.loads(found) != json.loads(basket):
            sys.exit(f"{pods.name(number)} returned {found}, expected {basket}")

    pods.run(0, "kinfold", "table", "set", "baskets", "--reconciler", "cart-union", key=key)
    put(0, '{"apple":1}')
    put(1, '{"pear":2}')
    expect(2, '{"apple":1,"pear":2}')
    print("three pods formed a cluster and merged concurrent writes")

    pods.lose(1)
    put(0, '{"plum":3}')
    pods.start(1)
    pods.wait_ready(1)
    expect(1, '{"apple":1,"pear":2,"plum":3}')
    print("a pod rejoined with a new address")

    pods.lose(0)
    pods.lose_volume(0)
    pods.start(0)
    pods.wait_ready(0)
    expect(0, '{"apple":1,"pear":2,"plum":3}')
    print("a pod was rebuilt after losing its volume")

    pods.start(pods.replicas)
    pods.wait_ready(pods.replicas)
    expect(pods.replicas, '{"apple":1,"pear":2,"plum":3}')
    print("a fourth pod joined")

    pods.run(pods.replicas, "kinfold", "cluster", "leave", key=key)
    until = time.monotonic() + PATIENCE
    while pods.name(pods.replicas) in pods.run(0, "kinfold", "cluster", "status", key=key):
        if time.monotonic() > until:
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
            play(pods)
        finally:
            pods.end()


if __name__ == "__main__":
    main()
