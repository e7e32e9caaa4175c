"""Tests `kinfold import`, `kinfold export` and backups of DynamoDB tables."""

import gzip
import json
import subprocess

import pytest
from cluster import BINARY

from helpers import create_table, http, index, item, kinfold, put_items, read_all_pages, wait_until

ALL_TYPES = {
    "n": {"N": "1234567890123456789012345678.9012345678"},
    "sets": {"L": [{"SS": ["a"]}, {"NS": ["1"]}, {"BS": [b"\0"]}]},
    "rest": {"M": {"b": {"B": b"\xff"}, "so": {"BOOL": True}, "none": {"NULL": True}}},
}


@pytest.fixture
def run(cluster, tmp_path):
    def run(*arguments, **options):
        return kinfold(*arguments, "--endpoint", cluster.endpoints[0], cwd=tmp_path, **options)

    return run


def scan_sorted(db, table, **options):
    return sorted(
        read_all_pages(db.scan, TableName=table, **options), key=lambda entry: str(entry["pk"])
    )


def test_export_and_backup_round_trip(db, run, tmp_path):
    table = create_table(
        db, types={"pk": "N", "g": "B"}, GlobalSecondaryIndexes=[index("by_g", "g")]
    )
    put_items(db, table, [item(pk=n, g=b"g", text="x" * 30_000) | ALL_TYPES for n in range(60)])
    run("export", table, "out")
    assert "exists" in run("export", table, "out", fails=True)
    first = json.loads(
        gzip.decompress((tmp_path / "out/data/items.json.gz").read_bytes()).split()[0]
    )
    assert first["Item"]["n"] == ALL_TYPES["n"]
    (tmp_path / "out/manifest-files.json").write_text('{"itemCount":60}')
    run("import", "imported", "out")
    run("backup", "all.backup", "--table", table)
    run("restore", "all.backup", "--table", table, "--as", "restored")
    expected = scan_sorted(db, table)
    for copy in ("imported", "restored"):
        assert scan_sorted(db, copy) == expected
        wait_until(lambda copy=copy: scan_sorted(db, copy, IndexName="by_g") == expected)


@pytest.mark.parametrize(
    "saved",
    [
        b'pk,name\n1,"Zo\xc3\xab, jr"\n2,\n',
        b"\xef\xbb\xbfsep=;\r\n pk ;name\r\n;\r\n1;Zo\xc3\xab, jr\r\n2;old\r\n2\r\n",
        "pk; name\n1; Zoë, jr\n2; \n".encode(),
        "pk\tname\r\n1\tZoë, jr\r\n2\t\r\n".encode("utf-16"),
        gzip.compress('name,pk\n"Zoë, jr",1.0\n,2'.encode()),
    ],
)
def test_import_accepts_common_csv_dialects(db, run, tmp_path, saved):
    table = create_table(db, types={"pk": "N"})
    (tmp_path / "in.csv").write_bytes(saved)
    run("import", table, "in.csv")
    assert scan_sorted(db, table) == [item(pk=1, name="Zoë, jr"), item(pk=2)]
    run("export", table, "out.csv")
    assert sorted((tmp_path / "out.csv").read_text().splitlines()) == [
        '"Zoë, jr",1',
        ",2",
        "name,pk",
    ]


def test_invalid_line_is_reported_and_nothing_is_written(db, run, tmp_path):
    table = create_table(db)
    for last, reason in [
        ('{"other":1}', 'is missing the key "pk"'),
        ("{", "a complete JSON object"),
    ]:
        (tmp_path / "in.ndjson").write_text('{"pk":"a"}\n' * 2_000 + last)
        stderr = run("import", table, "in.ndjson", fails=True)
        assert "in.ndjson, line 2001" in stderr and reason in stderr
    assert scan_sorted(db, table) == []


@pytest.mark.parametrize("settings", [("--consistency", "strict"), ()])
def test_native_table_import_resumes_after_interruption(cluster, run, tmp_path, settings):
    table, copy = f"own{len(settings)}", f"copy{len(settings)}"
    lines = [f'{{"id":{n},"n":1.10000000000000000001}}' for n in range(4_000)]
    (tmp_path / "in.ndjson").write_text("\n".join(lines))
    for name in (table, copy):
        run("table", "set", name, *settings)
    command = ["import", table, "in.ndjson", "--partition-key", "id", "--json"]
    checkpoint = tmp_path / f"{table}.import"
    with subprocess.Popen(
        [BINARY, *command, "--endpoint", cluster.endpoints[0]], cwd=tmp_path
    ) as first:
        wait_until(
            lambda: (
                checkpoint.exists() and json.loads(checkpoint.read_text())["reached"]["items"] > 0
            )
        )
        first.kill()
    assert json.loads(run(*command))["before"] > 0 and not checkpoint.exists()
    run("export", table, "out.ndjson", "--partition-key", "id")
    assert sorted((tmp_path / "out.ndjson").read_text().split()) == sorted(lines)
    http(f"{cluster.endpoints[0]}/v1/tables/{table}/items/%FF", b"\xfe", "PUT")
    run("export", table, "whole.ndjson.gz")
    run("import", copy, "whole.ndjson.gz")
    assert http(f"{cluster.endpoints[0]}/v1/tables/{copy}/items/%FF")[2] == b"\xfe"
