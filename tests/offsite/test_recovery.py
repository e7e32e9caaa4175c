"""Recovers a lost cluster from object storage, with the commands of the shipped schedules."""

import base64
import json
import random
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from host import DEPLOY, PROGRAMS, Host

ITEM_COUNT = 20_000


@contextmanager
def cluster(host: Host) -> Iterator[None]:
    """Runs an empty cluster for the host's commands, then deletes it with its data."""
    command = [
        PROGRAMS["kinfold"],
        *["dev", "--nodes", "1", "--empty", "--port-base", "0", "--json"],
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout
            started = json.loads(node.stdout.readline())
            host.env["KINFOLD_ENDPOINT"] = started["nodes"][0]["endpoint"]
            yield
        finally:
            node.terminate()
    assert not Path(started["data_dir"]).exists()


def run_systemd_service(host: Host) -> None:
    """Runs the commands of kinfold-backup.service and its drop-in."""
    files = ["systemd/kinfold-backup.service", "offsite/offsite.conf"]
    unit = "".join((DEPLOY / file).read_text() for file in files)
    (metrics,) = re.findall(r"OFFSITE_METRICS=(\S+)", unit)
    for command in re.findall(r"^ExecStart=\S*/(.*)", unit, re.MULTILINE):
        host.run(*command.split(), OFFSITE_METRICS=metrics)


def run_cronjob(host: Host) -> None:
    """Runs the commands of the CronJob's containers. Each image is named after its entry point."""
    _, cronjob = yaml.safe_load_all((DEPLOY / "kubernetes/offsite.yaml").read_text())
    pod = cronjob["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    for container in pod["initContainers"] + pod["containers"]:
        host.run(container["image"].split(":")[0], *container["args"])


def write_items(host: Host, numbers: range, rng: random.Random) -> dict[str, str]:
    """Writes items of 1 kB with random contents, and returns their data by key."""
    items = {f"user-{n}": base64.b64encode(rng.randbytes(750)).decode() for n in numbers}
    lines = (json.dumps({"id": key, "data": data}) + "\n" for key, data in items.items())
    (host.directory / "items.ndjson").write_text("".join(lines))
    host.run("kinfold", "import", "profiles", "items.ndjson", "--partition-key", "id")
    return items


def test_lost_cluster_is_restored_from_incremental_uploads(host: Host) -> None:
    rng = random.Random(1)
    backup = host.directory / "all.backup"
    with cluster(host):
        host.run("kinfold", "table", "set", "profiles", "--reconciler", "lww", "--n", "1")
        expected = write_items(host, range(ITEM_COUNT), rng)
        run_systemd_service(host)
        first_upload = host.stored_bytes()
        assert (
            "\nkinfold_offsite_finished_seconds " in (host.directory / "offsite.prom").read_text()
        )

        # Overwrite 1% of the items, all over the key space. Also add a few and delete one.
        changes = write_items(host, range(0, ITEM_COUNT + 1000, 100), rng)
        expected |= changes
        host.run("kinfold", "delete", "profiles", "user-1")
        del expected["user-1"]
        run_cronjob(host)
        second_upload = host.stored_bytes() - first_upload
    assert len(host.snapshots()) == 2
    original = backup.read_bytes()

    host.lose_disk()
    host.run("kinfold-offsite", "download", "all.backup")
    assert backup.read_bytes() == original
    with cluster(host):
        host.run("kinfold", "restore", "all.backup", "--all")
        host.run("kinfold", "export", "profiles", "restored.ndjson", "--partition-key", "id")
    restored = map(json.loads, (host.directory / "restored.ndjson").read_text().splitlines())
    assert {item["id"]: item["data"] for item in restored} == expected

    changed = sum(map(len, changes.values()))
    print(f"\nbytes: {len(original)=}, {first_upload=}, {changed=}, {second_upload=}")
    # The file also keeps each overwritten value, and rdiff sends whole blocks of 1 KiB.
    assert second_upload < 5 * changed
