"""Tests `kinfold import`, `kinfold export` and backups of DynamoDB tables."""

import csv
import gzip
import json
import subprocess

import pytest
from cluster import BINARY

from helpers import (
    attribute_definitions,
    client,
    create_table,
    http,
    index,
    item,
    key_schema,
    kinfold,
    put_items,
    read_all_pages,
    standalone_node,
    wait_until,
)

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
    assert json.loads((tmp_path / "out/manifest-files.json").read_text())["itemCount"] == 60
    run("import", "imported", "out")
    run("backup", "all.backup", "--table", table)
    run("restore", "all.backup", "--table", table, "--as", "restored")
    expected = scan_sorted(db, table)
    for copy in ("imported", "restored"):
        assert scan_sorted(db, copy) == expected
        wait_until(lambda copy=copy: scan_sorted(db, copy, IndexName="by_g") == expected)


def test_import_replaces_existing_items(db, run):
    tables = source, empty, full = [create_table(db, key=("pk", "sk")) for _ in range(3)]
    for table in tables:
        db.update_time_to_live(
            TableName=table, TimeToLiveSpecification={"Enabled": True, "AttributeName": "until"}
        )
    items = [item(pk="a", sk="1", until=4_000_000_000) | ALL_TYPES, item(pk="b", sk="2")]
    put_items(db, source, items)
    put_items(db, full, [item(pk="a", sk="1", old=1), item(pk="b", sk="2", until=4_100_000_000)])
    run("export", source, "out")
    for table in (empty, empty, full, full):
        assert json.loads(run("import", table, "out", "--json"))["warnings"] == []
        assert scan_sorted(db, table) == items
    lines = run("export", source, "-").splitlines()
    assert sorted(json.loads(line)["Item"]["pk"]["S"] for line in lines) == ["a", "b"]


@pytest.mark.parametrize(
    "saved",
    [
        b'pk,name\n1,"Zo\xc3\xab, jr"\n2,\n',
        b"\xef\xbb\xbfsep=;\r\n pk ;name\r\n;\r\n1;Zo\xc3\xab, jr\r\n2;\r\n",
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


def write_definition(path, name):
    keys = {"KeySchema": key_schema("pk"), "AttributeDefinitions": attribute_definitions(pk="S")}
    path.write_text(json.dumps({"Table": {"TableName": name, **keys}}))


def test_invalid_input_creates_no_table(db, run, tmp_path):
    write_definition(tmp_path / "table.json", "any")
    (tmp_path / "in.json").write_text('{"pk":"a"}\n{}')
    assert "line 2" in run("import", "absent", ".", fails=True)
    assert "absent" not in db.list_tables()["TableNames"]
    assert "create-table" in run("import", "absent", "in.json", fails=True)
    assert "table set" in run("import", "absent", "in.json", "--partition-key", "pk", fails=True)


def test_round_trip_keeps_ttl_and_items_that_predate_an_index(db, run):
    table, items = create_table(db), [item(pk="a", g="x"), item(pk="b", g=""), item(pk="c", g=1)]
    put_items(db, table, items)
    db.update_time_to_live(
        TableName=table, TimeToLiveSpecification={"Enabled": True, "AttributeName": "until"}
    )
    db.update_table(
        TableName=table,
        AttributeDefinitions=attribute_definitions(g="S"),
        GlobalSecondaryIndexUpdates=[{"Create": index("by_g", "g")}],
    )
    run("export", table, "out")
    run("import", "predating", "out")
    assert scan_sorted(db, "predating") == items
    wait_until(lambda: scan_sorted(db, "predating", IndexName="by_g") == items[:1])
    ttl = db.describe_time_to_live(TableName="predating")["TimeToLiveDescription"]
    assert ttl == {"TimeToLiveStatus": "ENABLED", "AttributeName": "until"}


def test_csv_export_escapes_formulas_and_import_restores_them(db, run, tmp_path):
    table, copy = create_table(db), create_table(db)
    texts = ["=1+1", "+1", "-x", "@a", "\tb", "\r=c", " =d", "'=e", "''@f", "'g", " ", '=h("i",\n)']
    put_items(db, table, [item(pk=text, n=-1, **{"=2": text, " a;b": "c"}) for text in texts])
    run("export", table, "out.csv")
    with open(tmp_path / "out.csv", newline="") as file:
        cells = {cell for row in csv.reader(file) for cell in row}
    assert {cell for cell in cells if cell.lstrip(" ").startswith(tuple("=+-@\t\r"))} == {"-1"}
    run("import", copy, "out.csv", "--infer-types")
    assert scan_sorted(db, copy) == scan_sorted(db, table)


def test_seed_data_is_loaded_once(tmp_path):
    seed, data = tmp_path / "seed", tmp_path / "data"
    seed.mkdir()
    arguments = ["--import", seed, "--data-dir", data]
    for name in ("First", "Second"):
        write_definition(seed / f"{name}.table.json", name)
    (seed / "first.csv").write_text("pk,n\nold,1")
    (seed / "second.json").write_text("[{}]")
    stderr = kinfold("dynamodb", "--port", 0, *arguments, fails=True, timeout=60)
    assert "second.json, line 1" in stderr
    (seed / "first.csv").write_text("pk,n\na,0\na,1")
    (seed / "second.json").write_text('[{"pk":"a","n":1}]')
    assert "duplicate key" in kinfold("dynamodb", "--port", 0, *arguments, fails=True, timeout=60)
    with standalone_node(*arguments, "--allow-loss") as endpoint:
        db = client(endpoint)
        for name in ("First", "Second"):
            assert scan_sorted(db, name) == [item(pk="a", n=1)]
            db.delete_item(TableName=name, Key=item(pk="a"))
    # A checkpoint marks a table whose import was interrupted.
    (data / "Second.import").touch()
    with standalone_node(*arguments) as endpoint:
        assert scan_sorted(client(endpoint), "First") == []
        assert scan_sorted(client(endpoint), "Second") == [item(pk="a", n=1)]


def test_corrected_operations_are_not_applied_twice(cluster, run, tmp_path):
    run("table", "set", "tally", "--reconciler", "pn-counter")
    command = ["import", "tally", "in.ndjson", "--operations"]

    def write(*operations):
        records = [{"partition_key": key, "value": value} for key, value in operations]
        (tmp_path / "in.ndjson").write_text("\n".join(map(json.dumps, records)))

    write(("a", {"ad": 5}))
    assert "was rejected" in run(*command, fails=True)
    write(("a", {"add": 5}), ("b", {"ad": 1}), ("c", {"add": 1}))
    assert "was rejected" in run(*command, fails=True)
    write(("a", {"add": 5}), ("b", {"add": 1}), ("c", {"add": 1}))
    assert "has applied its first 3 records, except number 2;" in run(*command, fails=True)
    assert http(f"{cluster.endpoints[0]}/v1/tables/tally/items/a")[2] == b"5"

    (tmp_path / "tally.import").unlink()
    (tmp_path / "in.csv").write_text("id,add\na,2\n")
    run("import", "tally", "in.csv", "--operations", "--partition-key", "id", "--infer-types")
    assert http(f"{cluster.endpoints[0]}/v1/tables/tally/items/a")[2] == b"7"


def test_checkpoint_of_a_table_that_was_created_again_is_ignored(cluster, run, tmp_path):
    def create(*states):
        options = json.dumps({"fields": {"/state": {"order": states}}})
        run("table", "set", "fresh", "--reconciler", "json", "--reconciler-options", options)

    # A repeated key starts a new round, so the checkpoint passes the first two records.
    records = [("a", "new"), ("b", "new"), ("b", "old")]
    lines = [json.dumps({"id": key, "state": state}) for key, state in records]
    (tmp_path / "in.ndjson").write_text("\n".join(lines))
    command = ["import", "fresh", "in.ndjson", "--partition-key", "id", "--allow-loss", "--json"]
    create("new")
    assert "was rejected" in run(*command, fails=True)
    http(f"{cluster.endpoints[0]}/v1/tables/fresh?confirm=fresh", None, "DELETE")
    create("new", "old")
    run("put", "fresh", "unrelated", '{"state":"new"}')
    assert json.loads(run(*command))["before"] == 0
    assert http(f"{cluster.endpoints[0]}/v1/tables/fresh/items/a")[0] == 200


def test_import_resumes_after_the_table_accepts_a_rejected_item(cluster, run, tmp_path):
    def allow(*states):
        options = {"fields": {"/state": {"order": states}, "/visits": "sum"}}
        settings = ["--reconciler", "json", "--reconciler-options", json.dumps(options)]
        run("table", "set", "members", *settings, "--yes")

    lines = ['{"id":"ada","state":"new","visits":1}', '{"id":"bob","state":"banned"}']
    (tmp_path / "in.ndjson").write_text("\n".join(lines))
    command = ["import", "members", "in.ndjson", "--partition-key", "id", "--json"]
    allow("new", "active")
    assert "was rejected" in run(*command, fails=True)
    allow("new", "active", "banned")
    assert json.loads(run(*command))["warnings"] == []
    items = f"{cluster.endpoints[0]}/v1/tables/members/items"
    for key, line in zip(["ada", "bob"], lines, strict=True):
        assert json.loads(http(f"{items}/{key}")[2]) == json.loads(line)
