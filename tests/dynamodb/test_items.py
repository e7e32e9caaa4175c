"""Items, pages, indexes, streams and time to live, on three nodes."""

import itertools
import json
import time
import zlib

import pytest

from helpers import (
    attribute_definitions,
    client,
    create_table,
    expect_error,
    http,
    index,
    item,
    put_items,
    raw_request,
    read_all_pages,
    wait_until,
)


def test_wire_protocol(cluster):
    node = cluster.endpoints[0]
    assert http(node)[2] == b"healthy: dynamodb.us-east-1.amazonaws.com "
    json_type, listing = "application/x-amz-json-1.0", "DynamoDB_20120810.ListTables"
    for body, content_type, target, status, message in [
        (b"{}", "text/plain", listing, 404, b"<UnknownOperationException/>"),
        (b"{", json_type, "nothing", 400, b"service#SerializationException"),
        (b"{}", json_type, "nothing", 400, b"service#UnknownOperationException"),
        (b'{"Limit":"1"}', json_type, listing, 400, b"service#SerializationException"),
        (b'{"Limit":0}', json_type, listing, 400, b"validate#ValidationException"),
        (b"{}", json_type, listing, 200, b"TableNames"),
    ]:
        actual_status, headers, text = http(
            node, body, Content_Type=content_type, X_Amz_Target=target
        )
        assert (actual_status, message in text) == (status, True), text
        assert headers["x-amz-crc32"] == str(zlib.crc32(text))
        assert len(headers["x-amzn-RequestId"]) == 52
    metric_labels = b'kind="ListTables",status="400",code="ValidationException"'
    assert metric_labels in http(f"{node}/metrics")[2]


def test_conditions_and_updates(clients):
    table = create_table(clients[0])
    key = {"TableName": table, "Key": item(pk="a")}
    clients[0].put_item(TableName=table, Item=item(pk="a", stock=1))
    sale = key | {
        "UpdateExpression": "SET stock = stock - :one",
        "ConditionExpression": "stock >= :one",
        "ExpressionAttributeValues": {":one": {"N": "1.0"}},
        "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
    }
    sold = clients[1].update_item(
        **sale, ReturnValues="UPDATED_OLD", ReturnConsumedCapacity="TOTAL"
    )
    assert sold["Attributes"] == item(stock=1)
    assert sold["ConsumedCapacity"] == {"TableName": table, "CapacityUnits": 1}
    with expect_error("ConditionalCheckFailedException") as caught:
        clients[2].update_item(**sale)
    assert caught.value.response["Item"] == item(pk="a", stock=0)
    with expect_error("ValidationException", "attribute that does not exist"):
        clients[0].update_item(**key, UpdateExpression="SET a = nothing")
    more = {"tags": {"Action": "ADD", "Value": {"SS": ["x"]}}}
    clients[0].update_item(**key, AttributeUpdates=more, Expected={"tags": {"Exists": False}})
    assert clients[1].get_item(**key, AttributesToGet=["tags"])["Item"] == {"tags": {"SS": ["x"]}}
    assert "Attributes" in clients[2].delete_item(**key, ReturnValues="ALL_OLD")
    assert clients[0].batch_get_item(RequestItems={table: {"Keys": [key["Key"]]}})["Responses"] == {
        table: []
    }


def test_maximum_size_item_with_longest_encoding(db):
    table = create_table(db)
    largest = item(pk="a") | {"l": {"L": [{"NULL": True}] * ((409_600 - 7) // 2)}}
    db.put_item(TableName=table, Item=largest)
    with expect_error("ValidationException", "Item size to update has exceeded"):
        db.update_item(TableName=table, Key=item(pk="a"), UpdateExpression="SET more = pk")


def test_native_api_is_read_only_for_dynamodb_tables(cluster, db):
    table = create_table(db, name="x" * 255)
    db.put_item(TableName=table, Item=item(pk="a"))
    path = f"{cluster.endpoints[1]}/v1/tables/{table}"
    assert json.loads(http(path)[2])["api"] == "dynamodb"
    assert json.loads(http(f"{path}/items/a")[2]) == item(pk="a")
    for method in ("PUT", "DELETE"):
        assert b"DynamoDB API" in http(f"{path}/items/a", b"{}", method)[2]
    for change, status in [(b'{"indexes":{"a":"/a"}}', 422), (b'{"changes":"1h"}', 200)]:
        assert http(path, change, "PATCH", Content_Type="application/json")[0] == status
    with expect_error("ResourceInUseException"):
        create_table(db, name=table)


@pytest.mark.parametrize(
    ("key_type", "ordered"),
    [
        ("N", [-100, -21, -2, 0, 2, 10, 100]),
        ("B", [b"\0", b"\0\0", b"\1", b"\x7f", b"\x80", b"\xff", b"\xff\xff"]),
        ("S", ["A", "a", "a\0", "ab", "é", "\uff5e", "😀"]),
    ],
)
def test_key_conditions_in_both_directions(db, key_type, ordered):
    table = create_table(
        db,
        ("pk", "sk"),
        {"pk": "S", "sk": key_type, "same": key_type, "g": "N"},
        LocalSecondaryIndexes=[index("local", "pk", "same", projection="KEYS_ONLY")],
        GlobalSecondaryIndexes=[index("global", "g", "same")],
    )
    items = [item(pk="p", sk=key, same=key, g=7) for key in ordered]
    put_items(db, table, items)
    wait_until(lambda: db.scan(TableName=table, IndexName="global")["Count"] == len(items))
    ranges = {"<": items[:3], "<=": items[:4], "=": items[3:4], ">=": items[3:], ">": items[4:]}
    sources = [({}, "pk", "sk"), ({"IndexName": "local"}, "pk", "same")]
    sources.append(({"IndexName": "global"}, "g", "same"))
    for (source, first, second), operator, step in itertools.product(sources, ranges, (1, -1)):
        results = read_all_pages(
            db.query,
            TableName=table,
            KeyConditionExpression=f"{first} = :p AND {second} {operator} :s",
            ExpressionAttributeValues={":p": items[0][first], ":s": items[3]["sk"]},
            ScanIndexForward=step == 1,
            Limit=2,
            **source,
        )
        assert [entry["sk"] for entry in results] == [
            entry["sk"] for entry in ranges[operator][::step]
        ], source


def test_backfilled_index_paginates_duplicate_keys_and_segments(db):
    table = create_table(db)
    put_items(db, table, [item(pk=f"{n:04}", colour="red", more=n) for n in range(2_000)])
    put_items(db, table, [item(pk="other type", colour=1), item(pk="without")])
    change = {"Create": index("by_colour", "colour", projection="KEYS_ONLY")}
    db.update_table(
        TableName=table,
        AttributeDefinitions=attribute_definitions(colour="S"),
        GlobalSecondaryIndexUpdates=[change],
    )

    def status():
        return db.describe_table(TableName=table)["Table"]["GlobalSecondaryIndexes"][0]

    wait_until(lambda: status()["IndexStatus"] == "ACTIVE" and status()["ItemCount"] == 2_000)
    red = {
        "KeyConditionExpression": "colour = :c",
        "ExpressionAttributeValues": {":c": {"S": "red"}},
    }
    source = {"TableName": table, "IndexName": "by_colour"}
    expected = [item(pk=f"{n:04}", colour="red") for n in range(2_000)]
    assert read_all_pages(db.query, **source, **red, Limit=171) == expected
    for scanned, count in [({"TableName": table}, 2_002), (source, 2_000)]:
        segments = [
            read_all_pages(db.scan, **scanned, Segment=n, TotalSegments=7, Limit=99)
            for n in range(7)
        ]
        results = [entry["pk"]["S"] for segment in segments for entry in segment]
        assert len(results) == len(set(results)) == count
    with expect_error("ValidationException", "Type mismatch for Index Key colour"):
        db.put_item(TableName=table, Item=item(pk="new", colour=2))
    deletion = {"Delete": {"IndexName": "by_colour"}}
    db.update_table(TableName=table, GlobalSecondaryIndexUpdates=[deletion])
    with expect_error("ValidationException", "does not have the specified index"):
        db.query(**source, **red)


def test_page_size_limit_applies_before_filter(db):
    table = create_table(db, ("pk", "sk"))
    put_items(db, table, [item(pk="p", sk=str(n), text="x" * 300_000) for n in range(6)])
    page = db.scan(TableName=table, FilterExpression="attribute_exists(nothing)")
    assert (page["Count"], page["ScannedCount"]) == (0, 4)
    assert page["LastEvaluatedKey"] == item(pk="p", sk="3")


def test_retried_request_returns_original_result(cluster, db):
    table = create_table(db)
    for pk, text in [("short", "x"), ("long", "x" * 5_000)]:
        request = {
            "TableName": table,
            "Key": item(pk=pk),
            "UpdateExpression": "ADD n :one SET t = :t",
            "ExpressionAttributeValues": {":one": {"N": "1"}, ":t": {"S": text}},
            "ReturnValues": "ALL_NEW",
        }
        for attempt, node in enumerate(cluster.endpoints, 1):
            http_headers = {"amz_sdk_invocation_id": "one", "amz_sdk_request": f"attempt={attempt}"}
            assert raw_request(node, "UpdateItem", request, **http_headers)["Attributes"] == item(
                pk=pk, n=1, t=text
            )
        assert raw_request(node, "UpdateItem", request)["Attributes"]["n"] == {"N": "2"}


def test_partiql_statements(db):
    table = create_table(db, ("pk", "sk"), {"pk": "S", "sk": "N"})

    def run(statement, *parameters, **options):
        given = {"Parameters": list(parameters)} if parameters else {}
        return db.execute_statement(Statement=statement.replace("@", table), **given, **options)

    for pk, sk in itertools.product("ab", range(3)):
        run(f"INSERT INTO @ VALUE {{'pk': '{pk}', 'sk': ?, 'tags': <<'it''s'>>}}", {"N": str(sk)})
    with expect_error("DuplicateItemException"):
        run("insert into @ value {'pk': 'a', 'sk': 0}")
    with expect_error("ConditionalCheckFailedException"):
        run("UPDATE @ SET n = 1 WHERE pk = 'a' AND sk = 9")
    with expect_error("ValidationException", "equality on all key attributes"):
        run("DELETE FROM @ WHERE pk = 'a'")
    changed = "UPDATE @ SET tags = set_add(tags, <<'x'>>) WHERE pk = 'a' AND sk = 1"
    assert run(f"{changed} RETURNING MODIFIED NEW *")["Items"] == [{"tags": {"SS": ["it's", "x"]}}]
    select = "SELECT pk, sk FROM \"@\" WHERE pk IN ['b', 'a'] AND sk > 0 ORDER BY sk DESC"
    first = run(select, Limit=3)
    results = first["Items"] + run(select, NextToken=first["NextToken"])["Items"]
    assert results == [item(pk=pk, sk=sk) for pk in "ab" for sk in (2, 1)]
    assert run("SELECT sk FROM @ WHERE contains(tags, 'x')")["Items"] == [item(sk=1)]


def test_stream_records_writes_and_expirations(cluster, db):
    stream_spec = {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}
    table, now = create_table(db, StreamSpecification=stream_spec), int(time.time())
    versions = [item(pk="a", ends=now + 3_600), item(pk="a", ends=now - 1)]
    for version in [versions[0], versions[0], versions[1], item(pk="long ago", ends=1)]:
        db.put_item(TableName=table, Item=version)
    ttl_spec = {"AttributeName": "ends", "Enabled": True}
    db.update_time_to_live(TableName=table, TimeToLiveSpecification=ttl_spec)
    db.put_item(TableName=table, Item=item(pk="later", ends=now))
    wait_until(lambda: read_all_pages(db.scan, TableName=table) == [item(pk="long ago", ends=1)])

    readers = [client(endpoint, "dynamodbstreams") for endpoint in cluster.endpoints]
    arn = readers[0].list_streams(TableName=table)["Streams"][0]["StreamArn"]

    def read(shard, **position):
        iterator = readers[1].get_shard_iterator(
            StreamArn=arn, ShardId=shard["ShardId"], **position
        )
        records = readers[2].get_records(ShardIterator=iterator["ShardIterator"])["Records"]
        return [entry for entry in records if entry["dynamodb"]["Keys"] == item(pk="a")]

    shards = readers[0].describe_stream(StreamArn=arn)["StreamDescription"]["Shards"]
    results = ((shard, read(shard, ShardIteratorType="TRIM_HORIZON")) for shard in shards)
    shard, records = next(pair for pair in results if pair[1])
    images = [
        (entry["dynamodb"].get("OldImage"), entry["dynamodb"].get("NewImage")) for entry in records
    ]
    assert images == [(None, versions[0]), tuple(versions), (versions[1], None)]
    assert [entry.get("userIdentity", {}).get("Type") for entry in records] == [
        None,
        None,
        "Service",
    ]
    second = {"SequenceNumber": records[1]["dynamodb"]["SequenceNumber"]}
    assert read(shard, ShardIteratorType="AT_SEQUENCE_NUMBER", **second) == records[1:]
    assert read(shard, ShardIteratorType="AFTER_SEQUENCE_NUMBER", **second) == records[2:]
    assert read(shard, ShardIteratorType="LATEST") == []


def test_disabling_ttl_clears_expiry_times(cluster, db):
    table = create_table(db)

    def has_expiry():
        return "Kinfold-Expires" in http(f"{cluster.endpoints[0]}/v1/tables/{table}/items/a")[1]

    db.put_item(TableName=table, Item=item(pk="a", ends=int(time.time()) + 3_600))
    for enabled in (True, False):
        ttl_spec = {"AttributeName": "ends", "Enabled": enabled}
        db.update_time_to_live(TableName=table, TimeToLiveSpecification=ttl_spec)
        wait_until(lambda enabled=enabled: has_expiry() == enabled)
