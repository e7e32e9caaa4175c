"""Tests `kinfold dynamodb` as a replacement for DynamoDB Local."""

import pytest

from helpers import (
    client,
    create_table,
    http,
    index,
    item,
    kinfold,
    put_items,
    raw_request,
    standalone_node,
)


@pytest.fixture(scope="module")
def emulator():
    options = "-jar DynamoDBLocal.jar -sharedDb -inMemory -cors localhost:5173,https://app.test"
    with standalone_node(*options.split()) as endpoint:
        yield endpoint


def test_index_reads_reflect_every_acknowledged_write(emulator):
    db = client(emulator)
    indexes = [index("by_tag", "tag")]
    table = create_table(db, types={"pk": "S", "tag": "S"}, GlobalSecondaryIndexes=indexes)
    source = {"TableName": table, "IndexName": "by_tag"}

    def put(tag):
        return {"TableName": table, "Item": item(pk="a", tag=tag)}

    def update(tag):
        return {"Statement": f"UPDATE {table} SET tag = '{tag}' WHERE pk = 'a'"}

    writes = [
        lambda tag: db.put_item(**put(tag)),
        lambda tag: put_items(db, table, [put(tag)["Item"]]),
        lambda tag: db.transact_write_items(TransactItems=[{"Put": put(tag)}]),
        lambda tag: db.execute_statement(**update(tag)),
        lambda tag: db.batch_execute_statement(Statements=[update(tag)]),
        lambda tag: db.execute_transaction(TransactStatements=[update(tag)]),
    ]
    reads = [
        lambda tag: db.query(
            **source,
            KeyConditionExpression="tag = :t",
            ExpressionAttributeValues={":t": {"S": tag}},
        ),
        lambda _: db.scan(**source),
        lambda _: db.execute_statement(Statement=f'SELECT * FROM "{table}"."by_tag"'),
    ]
    for read in reads:
        for number, write in enumerate(writes):
            tag = f"tag{number}"
            write(tag)
            assert read(tag)["Items"] == [item(pk="a", tag=tag)]


def test_stream_has_one_shard(emulator):
    db = client(emulator)
    stream = {"StreamEnabled": True, "StreamViewType": "KEYS_ONLY"}
    table = db.describe_table(TableName=create_table(db, StreamSpecification=stream))["Table"]
    streams = client(emulator, "dynamodbstreams")
    description = streams.describe_stream(StreamArn=table["LatestStreamArn"])
    assert len(description["StreamDescription"]["Shards"]) == 1


def preflight(endpoint, origin):
    """Returns whether the origin is allowed, and the response body."""
    request = {"Origin": origin, "Access_Control_Request_Method": "POST"}
    _, headers, body = http(endpoint, method="OPTIONS", **request)
    return headers["Access-Control-Allow-Origin"] == origin, body


def test_cors_allows_only_the_given_origins(emulator):
    assert preflight(emulator, "http://localhost:5173")[0]
    assert preflight(emulator, "https://app.test")[0]
    is_allowed, body = preflight(emulator, "https://other.test")
    assert not is_allowed and b"--origin" in body
    with standalone_node("-cors", "*") as endpoint:
        assert preflight(endpoint, "https://other.test")[0]


def test_only_browsers_are_restricted_to_local_host_names(emulator):
    for host in ["dynamodb-local:8000", "host.docker.internal:8000", "dynamodb.shop_default"]:
        assert "TableNames" in raw_request(emulator, "ListTables", {}, Host=host)
    browser = {"Host": "other.test", "Origin": "http://other.test"}
    assert "TableNames" not in raw_request(emulator, "ListTables", {}, **browser)
    assert http(f"{emulator}/v1/tables", Host="other.test")[0] == 421
    assert http(f"{emulator}/readyz", Host="host.docker.internal")[0] == 200


def test_scan_rejects_start_key_of_another_segment(emulator):
    db = client(emulator)
    table = create_table(db)
    scan = {"TableName": table, "TotalSegments": 8, "ExclusiveStartKey": item(pk="a")}
    responses = [raw_request(emulator, "Scan", scan | {"Segment": n}) for n in range(8)]
    assert sum("Items" in response for response in responses) == 1


def test_only_the_emulator_describes_encryption(emulator, cluster, db, tmp_path):
    local = client(emulator)
    table = create_table(local, name="encrypted", SSESpecification={"Enabled": True})
    assert local.describe_table(TableName=table)["Table"]["SSEDescription"]["Status"] == "ENABLED"

    # A restore stores the setting on a regular node, as release 0.8 did.
    backup = tmp_path / "emulator.backup"
    kinfold("--endpoint", emulator, "backup", backup, "--table", table)
    kinfold("--endpoint", cluster.endpoints[0], "restore", backup, "--table", table, "--as", table)
    assert "SSEDescription" not in db.describe_table(TableName=table)["Table"]
    updated = db.update_table(TableName=table, TableClass="STANDARD")
    assert "SSEDescription" not in updated["TableDescription"]
