"""Tests `json_schema`, `validator` and `check_values` on the write paths of both APIs."""

import json
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from helpers import (
    TABLE_NAMES,
    client,
    create_table,
    expect_error,
    http,
    item,
    kinfold,
    put_items,
    wait_until,
    with_failover,
)

# A balance never goes below zero, and a non-empty account cannot be deleted.
VALIDATOR = Path(__file__).parents[2] / "reconcilers/prebuilt/test/accounts/validator.wasm"
SCHEMA = {"required": ["balance"], "properties": {"balance": {"type": "number", "minimum": 0}}}
EACH_RULE = pytest.mark.parametrize(
    ("rule", "message"),
    [({"json_schema": SCHEMA}, "/balance"), ({"validator": "accounts"}, "below zero")],
)
EACH_CONSISTENCY = pytest.mark.parametrize("consistency", ["eventual", "strict"])


def send(endpoint, method, path, body=None, **headers):
    """Sends a request to the native API. Returns the status and the JSON response."""
    body = None if body is None else json.dumps(body).encode()
    url = f"{endpoint}/v1/{path}"
    status, _, response = http(url, body, method, Content_Type="application/json", **headers)
    return status, json.loads(response or "null")


def upload_validator(endpoint, **headers):
    response = http(f"{endpoint}/v1/reconcilers/accounts", VALIDATOR.read_bytes(), "PUT", **headers)
    assert response[0] in (200, 201), response[2]


@pytest.fixture(scope="module", autouse=True)
def _validator(nodes):
    nodes.start()
    upload_validator(nodes.endpoints[0])
    # Each node coordinates its own eventual writes, and responds with 503 until it has the module.
    path = f"tables/{configure(nodes, validator='accounts')}/items/a"
    wait_until(lambda: all(send(node, "PUT", path, {})[0] == 422 for node in nodes.endpoints))


def configure(cluster, table=None, **settings):
    """Changes `table` or creates a new one, and waits for all nodes. Returns the table's name."""
    method, table = ("PATCH", table) if table else ("PUT", next(TABLE_NAMES))
    path = f"tables/{table}"
    status, response = send(cluster.endpoints[0], method, f"{path}?confirm={table}", settings)
    assert status in (200, 201), response
    settings.pop("consistency", None)

    def has_settings(endpoint):
        return settings.items() <= send(endpoint, "GET", path)[1].items()

    wait_until(lambda: all(map(has_settings, cluster.endpoints)))
    return table


def add(table, account, amount):
    update = {"UpdateExpression": "ADD balance :n", "TableName": table, "Key": item(pk=account)}
    return update | {"ExpressionAttributeValues": {":n": {"N": str(amount)}}}


def assert_rejected(response, message):
    assert response[0] == 422, response
    assert response[1]["code"] == "value_refused"
    assert message in response[1]["detail"]


@EACH_RULE
@EACH_CONSISTENCY
def test_native_writes_are_validated(cluster, consistency, rule, message):
    table = configure(cluster, consistency=consistency, **rule)
    call, items = partial(send, cluster.endpoints[1]), f"tables/{table}/items"
    assert_rejected(call("PUT", f"{items}/a", {"balance": -1}), message)
    puts = [
        {"put": {"table": table, "partition_key": key, "value": {"balance": balance}}}
        for key, balance in [("a", -1), ("b", 5)]
    ]

    def statuses(path, requests):
        return [
            entry["status"] for entry in call("POST", path, {"requests": requests})[1]["answers"]
        ]

    if consistency == "strict":
        assert statuses("transaction", puts) == [422, 424]
        assert statuses("transaction", puts[:1]) == [422]
        assert call("GET", f"{items}/b")[0] == 404
    assert statuses("batch", puts) == [422, 204]
    assert call("GET", f"{items}/a")[0] == 404
    sees_old_value = consistency == "strict" and "validator" in rule
    assert call("DELETE", f"{items}/b")[0] == (422 if sees_old_value else 204)


@EACH_CONSISTENCY
def test_view_of_an_operation_is_validated(cluster, consistency):
    schema = {"maximum": 5}
    table = configure(cluster, consistency=consistency, reconciler="pn-counter", json_schema=schema)
    call, path = partial(send, cluster.endpoints[1]), f"tables/{table}/items/a"
    accepted = call("POST", f"{path}/operations", {"add": 3})
    configure(cluster, table, validator="accounts")
    assert_rejected(call("POST", f"{path}/operations", {"add": 3}), "maximum")
    assert_rejected(call("POST", f"{path}/operations", {"add": 1}), "numeric balance")
    assert call("GET", path) == accepted


@EACH_CONSISTENCY
def test_check_values_combines_with_a_validator(cluster, consistency):
    rules = {"reconciler": "cart-union", "check_values": True, "validator": "accounts"}
    table = configure(cluster, consistency=consistency, **rules)
    put = partial(send, cluster.endpoints[1], "PUT", f"tables/{table}/items/a")
    assert put({"balance": 1, "fig": "many"})[0] == 422
    assert_rejected(put({"fig": 1}), "numeric balance")
    assert put({"balance": 1})[0] == 204
    assert send(cluster.endpoints[0], "DELETE", "reconcilers/accounts?confirm=accounts")[0] == 409


@EACH_CONSISTENCY
def test_trap_rejects_the_write(cluster, consistency):
    path = f"tables/{configure(cluster, consistency=consistency, validator='accounts')}/items/a"
    assert send(cluster.endpoints[1], "PUT", path, {"balance": 1, "trap": True})[0] >= 500
    assert send(cluster.endpoints[1], "GET", path)[0] == 404


@EACH_RULE
def test_dynamodb_writes_are_validated(cluster, db, rule, message):
    table = configure(cluster, create_table(db), **rule)
    valid, invalid = item(pk="a", balance=5), item(pk="a", balance=-1)
    db.put_item(TableName=table, Item=valid)
    for write in [
        lambda: db.put_item(TableName=table, Item=invalid),
        lambda: db.update_item(**add(table, "a", -6)),
        lambda: put_items(db, table, [valid | item(pk="b"), invalid]),
        lambda: db.execute_statement(Statement=f"UPDATE {table} SET balance = -1 WHERE pk = 'a'"),
    ]:
        with expect_error("ValidationException", message):
            write()
    transfer = [{"Update": add(table, "c", 6)}, {"Update": add(table, "a", -6)}]
    with expect_error("TransactionCanceledException", "[None, ValidationError]"):
        db.transact_write_items(TransactItems=transfer)
    assert db.get_item(TableName=table, Key=item(pk="a"), ConsistentRead=True)["Item"] == valid


def test_ttl_is_not_validated(cluster, db):
    table = create_table(db)
    db.put_item(TableName=table, Item=item(pk="a", balance=-1, expiry=int(time.time()) - 60))
    configure(cluster, table, json_schema=SCHEMA, validator="accounts")
    ttl = {"Enabled": True, "AttributeName": "expiry"}
    db.update_time_to_live(TableName=table, TimeToLiveSpecification=ttl)
    wait_until(lambda: "Item" not in db.get_item(TableName=table, Key=item(pk="a")))


def test_validator_message_needs_read_permission(server):
    token, credentials = server.key("rules-admin", "read,write,define,operate,observe:*")
    admin = {"Authorization": f"Bearer {token}"}
    upload_validator(server.endpoint, **admin)
    table = create_table(client(server.endpoint, credentials=credentials))
    call, settings = (
        partial(send, server.endpoint),
        {"validator": "accounts", "consistency": "strict"},
    )
    assert call("PATCH", f"tables/{table}", settings, **admin)[0] == 200
    assert call("PUT", "tables/redacted", settings, **admin)[0] == 201

    token, credentials = server.key("rules-writer", "write:*")
    path = "tables/redacted/items/a"
    call("PUT", path, {"balance": 77}, **admin)
    assert_rejected(call("DELETE", path, **admin), "77")
    assert_rejected(call("DELETE", path, Authorization=f"Bearer {token}"), "read permission")
    db = client(server.endpoint, credentials=credentials)
    db.put_item(TableName=table, Item=item(pk="a", balance=77))
    with expect_error("ValidationException", "read permission"):
        db.delete_item(TableName=table, Key=item(pk="a"))
    with expect_error("InternalServerError", "read permission"):
        db.put_item(TableName=table, Item=item(pk="a", balance=1) | {"trap": {"BOOL": True}})


def test_rule_holds_for_fifty_clients_while_a_node_is_killed(cluster, clients):
    """Writes without conditions, then checks every committed change in the tables' histories."""
    rules = {"validator": "accounts", "history": "1h"}
    native = configure(cluster, consistency="strict", **rules)
    dynamodb = configure(cluster, create_table(clients[0]), **rules)
    outcomes, stop = [], threading.Event()

    def write_native(rng):
        value = rng.choice([None, {"balance": rng.randint(-1, 1)}])
        path = f"tables/{native}/items/{rng.choice('abcd')}"
        with suppress(OSError, HTTPException):
            status, _ = send(
                rng.choice(cluster.endpoints), "PUT" if value else "DELETE", path, value
            )
            outcomes.append(status)

    def write_dynamodb(rng):
        source, target = rng.sample("abcd", 2)
        withdrawal, deposit = add(dynamodb, source, -1), add(dynamodb, target, 1)
        transfer = [{"Update": withdrawal}, {"Update": deposit}]
        writes = [
            lambda db: db.update_item(**rng.choice([withdrawal, withdrawal, deposit])),
            lambda db: db.delete_item(TableName=dynamodb, Key=item(pk=source)),
            lambda db: db.transact_write_items(TransactItems=transfer),
        ]
        try:
            with_failover(rng.sample(clients, 3), rng.choices(writes, [6, 3, 1])[0])
            outcomes.append(200)
        except ClientError as error:
            outcomes.append(error.response["Error"]["Code"])

    def work(seed):
        rng, write = random.Random(seed), [write_native, write_dynamodb][seed % 2]
        while not stop.is_set():
            write(rng)

    def wait_for_progress():
        outcomes.clear()
        expected = (204, 422, 200, "ValidationException")
        wait_until(lambda: min(map(outcomes.count, expected)) >= 50)

    with ThreadPoolExecutor(50) as pool:
        workers = [pool.submit(work, seed) for seed in range(50)]
        try:
            wait_for_progress()
            cluster.kill("b")
            wait_for_progress()
        finally:
            stop.set()
    for worker in workers:
        worker.result()
    for table in (native, dynamodb):
        changes = list(balance_changes(cluster.endpoints[0], table))
        assert {old for old, new in changes if new is None} == {0}
        assert min(new for _, new in changes if new is not None) == 0


def balance_changes(endpoint, table):
    """Yields the old and new balance of each change in a table's history, or None for no item."""

    def balance(record):
        number = record.get("value", {}).get("balance")
        return int(number["N"]) if isinstance(number, dict) else number

    def read_page(cursor):
        status, page = send(endpoint, "GET", f"tables/{table}/changes?every=true&cursor={cursor}")
        return status == 200 and page

    cursor = "start"
    while (page := wait_until(partial(read_page, cursor)))["items"]:
        cursor = page["cursor"]
        yield from ((balance(change.get("old", {})), balance(change)) for change in page["items"])


@EACH_RULE
@pytest.mark.parametrize("is_native", [False, True])
def test_import_names_the_invalid_item(cluster, db, tmp_path, rule, message, is_native):
    table = configure(cluster, None if is_native else create_table(db), **rule)
    rows = [{"pk": f"account{n}", "balance": 5} for n in range(100)]
    rows[57] = {"pk": "overdrawn", "balance": -1}
    (tmp_path / "rows.ndjson").write_text("".join(json.dumps(row) + "\n" for row in rows))
    run = partial(kinfold, "--endpoint", cluster.endpoints[0], cwd=tmp_path)
    flags = ["--partition-key", "pk"] if is_native else []
    error = run("import", table, "rows.ndjson", *flags, fails=True)
    assert "line 58: the item overdrawn" in error
    assert message in error
    path = f"tables/{table}/items"
    stored = sum(send(cluster.endpoints[0], "GET", f"{path}/{row['pk']}")[0] == 200 for row in rows)
    assert stored == (99 if "validator" in rule else 0)
    assert ("after writing 99 other items" if stored else "nothing was imported") in error
    assert "nothing was written" not in error


def test_export_and_import_report_missing_rules(cluster, db, tmp_path):
    table = configure(cluster, create_table(db), json_schema=SCHEMA, validator="accounts")
    put_items(db, table, [item(pk="ada", balance=1)])
    run = partial(kinfold, "--endpoint", cluster.endpoints[0], "--json", cwd=tmp_path)
    rules = 'a json_schema and the validator "accounts"'
    assert rules in json.loads(run("export", table, "items.ndjson"))["warnings"][0]
    assert json.loads(run("export", table, "out"))["warnings"] == []
    assert rules in json.loads(run("import", next(TABLE_NAMES), "out"))["warnings"][0]
    assert json.loads(run("import", table, "out"))["warnings"] == []


@EACH_CONSISTENCY
def test_validator_sees_the_ttl(cluster, consistency):
    table = configure(cluster, consistency=consistency, validator="accounts")
    put = partial(send, cluster.endpoints[0], "PUT")
    path = f"tables/{table}/items/ada"
    for expires in ("1h", "2100-01-01T00:00:00Z"):
        status, error = put(f"{path}?expires={expires}", {"balance": 5})
        assert (status, "cannot expire" in error["detail"]) == (422, True)
        assert put(f"{path}?expires={expires}", {"balance": 0})[0] < 300
    configure(cluster, table, expire_after="1h")
    assert "cannot expire in 3600000 ms" in put(path, {"balance": 5})[1]["detail"]
    assert put(f"{path}?expires=never", {"balance": 5})[0] < 300


def test_validator_sees_the_ttl_attribute(cluster, db):
    table = configure(cluster, create_table(db), validator="accounts")
    ttl = {"Enabled": True, "AttributeName": "ttl"}
    db.update_time_to_live(TableName=table, TimeToLiveSpecification=ttl)
    for offset in (-60, 3600):
        values = {"pk": "ada", "ttl": int(time.time()) + offset}
        db.put_item(TableName=table, Item=item(balance=0, **values))
        with pytest.raises(ClientError, match="cannot expire"):
            db.put_item(TableName=table, Item=item(balance=5, **values))


@EACH_CONSISTENCY
def test_large_values_are_validated(cluster, consistency):
    """These validations run on another thread."""
    schema = {"items": {"pattern": "^(?!0{8})[0-9a-f]{8}-[0-9a-f]{4}$"}}
    path = f"tables/{configure(cluster, consistency=consistency, json_schema=schema)}/items/ids"
    ids = [f"{n:08x}-abcd" for n in range(1, 10_001)]
    assert send(cluster.endpoints[0], "PUT", path, ids)[0] < 300
    status, error = send(cluster.endpoints[0], "PUT", path, [*ids, "00000000-abcd"])
    assert (status, "/10000" in error["detail"]) == (422, True)
