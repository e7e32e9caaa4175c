"""Runs an S3-compatible server on the loopback interface, with a restic repository per test."""

import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from host import Host

ACCESS_KEY = "test-access-key"
SECRET_KEY = "test-secret-key"


def free_ports(count: int) -> list[int]:
    """Returns distinct ports that are currently unused."""
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [listener.getsockname()[1] for listener in sockets]


def is_listening(port: int) -> bool:
    """Returns whether a loopback port accepts connections."""
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(scope="session")
def s3_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Runs SeaweedFS with authentication and yields the URL of its S3 API."""
    directory = tmp_path_factory.mktemp("s3")
    credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    services = ("master", "volume", "filer", "s3")
    options = [f"{service}.port{suffix}" for service in services for suffix in ("", ".grpc")]
    ports = dict(zip(options, free_ports(len(options)), strict=True))
    command = [
        *["weed", "server", f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"],
        *["-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=200"],
        *["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"],
        *[f"-{option}={port}" for option, port in ports.items()],
    ]
    log_path = directory / "weed.log"
    env = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    with (
        log_path.open("w") as log,
        subprocess.Popen(command, cwd=directory, env=env, stdout=log, stderr=log) as server,
    ):
        try:
            while not is_listening(ports["s3.port"]):
                assert server.poll() is None, log_path.read_text()
                time.sleep(0.1)
            yield f"http://127.0.0.1:{ports['s3.port']}"
        finally:
            server.kill()
            # SeaweedFS also listens on Unix sockets, outside its data directory.
            for port in ports.values():
                for path in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    path.unlink()


@pytest.fixture
def host(s3_url: str, tmp_path: Path) -> Host:
    """Returns a backup host with an empty repository."""
    # The environment is not inherited, and has explicit credentials and a region, so that restic
    # contacts no other address.
    env = {
        "PATH": os.environ["PATH"],
        "RESTIC_REPOSITORY": f"s3:{s3_url}/backups/{tmp_path.name}",
        "RESTIC_PASSWORD": "test-password",
        "RESTIC_CACHE_DIR": str(tmp_path / "host/cache"),
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    host = Host(tmp_path / "host", env)
    host.run("restic", "init")
    return host
