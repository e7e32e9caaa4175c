"""Tests the retention and the error handling of kinfold-offsite, which accepts any file."""

from pathlib import Path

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
    (chain(host) / "0/full").write_text("b" * 4096)
    upload(host, text)
    assert "wrong checksum" in host.run("kinfold-offsite", "download", "downloaded", code=1)
    assert not list(host.directory.glob("downloaded*"))
    assert download(host, host.snapshots()[0]) == text
