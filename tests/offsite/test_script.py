"""Tests the retention and the error handling of kinfold-offsite, which accepts any file."""

import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from host import Host


def upload(host: Host, text: str, **env: str) -> None:
    """Uploads a file with the given contents."""
    (host.directory / "all.backup").write_text(text)
    host.run("kinfold-offsite", "upload", "all.backup", code=0, **env)


def download(host: Host, snapshot: str = "latest") -> str:
    """Returns the contents of the file in a snapshot."""
    host.run("kinfold-offsite", "download", "downloaded", snapshot)
    path = host.directory / "downloaded"
    text = path.read_text()
    path.unlink()
    return text


def chain(host: Host) -> Path:
    """Returns the directory of the local chain."""
    return host.directory / "all.backup.offsite/chain"


def test_retention_keeps_complete_chains_and_other_clusters(host: Host) -> None:
    upload(host, "other cluster", OFFSITE_NAME="other")
    host.lose_disk()
    for night in range(4):
        upload(host, f"night {night}", OFFSITE_MAX_DELTAS="2", OFFSITE_RETENTION="--keep-last 2")
    # Night 2 needs the files of two expired snapshots, and night 3 started a new chain.
    assert [path.name for path in chain(host).iterdir()] == ["0"]
    contents = [download(host, snapshot) for snapshot in host.snapshots()]
    assert contents == ["other cluster", "night 2", "night 3"]
    upload(host, "other cluster again", OFFSITE_NAME="other")
    assert download(host) == "night 3"


def test_failed_upload_changes_neither_chain_nor_metric(host: Host) -> None:
    upload(host, "first")
    command = ("kinfold-offsite", "upload", "all.backup")
    host.env["OFFSITE_METRICS"] = "offsite.prom"
    assert "cannot open the repository" in host.run(*command, code=1, RESTIC_PASSWORD="wrong")
    (host.directory / "all.backup-journal").touch()
    assert "unfinished transaction" in host.run(*command, code=1)
    assert [path.name for path in chain(host).iterdir()] == ["0"]
    assert not (host.directory / "offsite.prom").exists()


def test_download_rejects_existing_file_and_corrupt_chain(host: Host) -> None:
    text = "a" * 4096
    upload(host, text)
    assert "exists" in host.run("kinfold-offsite", "download", "all.backup", code=1)
    # Release 0.5 uploaded a chain without checking it.
    command = ("kinfold-offsite", "download", "downloaded")
    upload_chain = ("sh", "-c", f"cd {chain(host)} && restic backup --host kinfold --tag kinfold .")
    (chain(host) / "0/full").write_text("b" * 4096)
    host.run(*upload_chain)
    assert "wrong checksum" in host.run(*command, code=1)
    (chain(host) / "0/full").write_text(text)
    shutil.copytree(chain(host) / "0", chain(host) / "2")
    host.run(*upload_chain)
    assert "incomplete" in host.run(*command, code=1)
    assert not list(host.directory.glob("downloaded*"))
    assert download(host, host.snapshots()[0]) == text


@pytest.mark.parametrize(
    ("name", "is_lost"),
    [("1", True), ("1/delta", True), ("0/manifest", True)]
    + [(name, False) for name in ("0/full", "1/delta", "2/signature")],
)
def test_damaged_chain_is_replaced(host: Host, name: str, is_lost: bool) -> None:
    for night in range(3):
        upload(host, "a" * 4096 + str(night))
    path = chain(host) / name
    if is_lost:
        host.run("rm", "-r", str(path))
    else:
        path.write_bytes(path.read_bytes()[:-1] + b"?")
    text = "a" * 4096 + "last"
    upload(host, text)
    assert [path.name for path in chain(host).iterdir()] == ["0"]
    assert download(host) == text


def test_upload_fails_if_its_snapshot_is_unreadable(host: Host) -> None:
    repository = host.directory / "repository"
    host.env["RESTIC_REPOSITORY"] = str(repository)
    host.run("restic", "init")
    text = random.Random(1).randbytes(50_000).hex()
    upload(host, text)
    pack = max(repository.glob("data/*/*"), key=lambda path: path.stat().st_size)
    data = bytearray(pack.read_bytes())
    data[len(data) // 2] ^= 1
    pack.chmod(0o600)
    pack.write_bytes(data)

    host.env |= {"OFFSITE_METRICS": "offsite.prom", "OFFSITE_RETENTION": "--keep-last 1"}
    assert "cannot be read back" in host.run("kinfold-offsite", "upload", "all.backup", code=1)
    assert len(host.snapshots()) == 2
    assert not (host.directory / "offsite.prom").exists()
    upload(host, text + "changed")
    assert download(host) == text + "changed"


def test_lock_does_not_block_download(host: Host) -> None:
    upload(host, "text")
    # The lock of a lost host looks like that of a live process. This one holds an exclusive lock
    # while it reads its password file.
    os.mkfifo(host.directory / "password")
    command = ["restic", "key", "passwd", "--new-password-file", "password"]
    with subprocess.Popen(command, cwd=host.directory, env=host.env) as owner:
        try:
            with (host.directory / "password").open("w"):
                assert host.run("restic", "list", "locks", "--no-lock", "--quiet")
                assert download(host) == "text"
        finally:
            owner.kill()
