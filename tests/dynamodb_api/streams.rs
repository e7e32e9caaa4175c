//! Tests DynamoDB Streams, including the records of TTL deletions.

use hyper::Method;
use kinfold_base::clock::{Clock, SystemClock};
use serde_json::{Value, json};

use crate::{Request, SERVER, TestTable, assert_rejected, call, key, merge_objects, wait_until};

fn create_table_with_stream(name: &'static str) -> TestTable {
    let stream = json!({"StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES"});
    TestTable::create(name, json!({"StreamSpecification": stream}))
}

/// Reads the records of all shards of a table's stream, using the given shard iterator type.
fn records(table: &TestTable, iterator_type: &str) -> Vec<Value> {
    let arn = table.call("ListStreams", json!({}))["Streams"][0]["StreamArn"].take();
    let stream = call("DescribeStream", json!({"StreamArn": arn}));
    let mut records = Vec::new();
    for shard in stream["StreamDescription"]["Shards"].as_array().expect("shards") {
        let request = json!({
            "StreamArn": arn,
            "ShardId": shard["ShardId"],
            "ShardIteratorType": iterator_type,
        });
        let iterator = call("GetShardIterator", request)["ShardIterator"].take();
        let mut page = call("GetRecords", json!({"ShardIterator": iterator}));
        records.append(page["Records"].as_array_mut().expect("records"));
    }
    records
}

#[test]
fn a_stream_has_each_change_of_an_item_in_order() {
    let table = create_table_with_stream("stream");
    let item_with_number = |n: &str| merge_objects(key("a", 1), json!({"n": {"N": n}}));
    for n in ["1", "1", "2"] {
        table.put(item_with_number(n));
    }
    table.call("DeleteItem", json!({"Key": key("a", 1)}));
    let summary = |record: &Value| {
        let images = &record["dynamodb"];
        json!([record["eventName"], images["OldImage"], images["NewImage"]])
    };
    let actual: Value = records(&table, "TRIM_HORIZON").iter().map(summary).collect();
    let expected = json!([
        ["INSERT", null, item_with_number("1")],
        ["MODIFY", item_with_number("1"), item_with_number("2")],
        ["REMOVE", item_with_number("2"), null],
    ]);
    assert_eq!(actual, expected);
    assert!(records(&table, "LATEST").is_empty());
}

#[test]
fn ttl_deletion_appears_in_stream_with_service_identity() {
    let table = create_table_with_stream("expiring");
    let now_s = SystemClock::new().now().wall_us / 1_000_000;
    let item_expiring_at =
        |pk, at_s: u64| merge_objects(key(pk, 1), json!({"until": {"N": at_s.to_string()}}));
    table.put(item_expiring_at("expired", now_s - 60));
    table.put(item_expiring_at("tomorrow", now_s + 86_400));
    let ttl = json!({"AttributeName": "until", "Enabled": true});
    table.call("UpdateTimeToLive", json!({"TimeToLiveSpecification": ttl}));
    let description = table.call("DescribeTimeToLive", json!({}));
    assert_eq!(description["TimeToLiveDescription"]["AttributeName"], "until");

    wait_until("the stream has the deletion", || {
        let is_expiry = |record: &Value| {
            record["eventName"] == "REMOVE" && record["userIdentity"]["Type"] == "Service"
        };
        records(&table, "TRIM_HORIZON").iter().any(is_expiry)
    });
    assert_eq!(
        table.collect_pages("Scan", json!({})),
        [item_expiring_at("tomorrow", now_s + 86_400)]
    );
}

/// Returns the `StreamArn` and `ShardId` of each shard of a stream.
fn shards(arn: &Value) -> Vec<Value> {
    let stream = call("DescribeStream", json!({"StreamArn": arn}));
    let shards = stream["StreamDescription"]["Shards"].as_array().expect("shards").iter();
    shards.map(|shard| json!({"StreamArn": arn, "ShardId": shard["ShardId"]})).collect()
}

/// Reads all of a disabled stream, one record at a time. Returns the records' sort keys.
fn drain(arn: &Value, position: &Value) -> Value {
    let mut keys = Vec::new();
    for shard in shards(arn) {
        let request = merge_objects(shard, position.clone());
        let mut iterator = call("GetShardIterator", request)["ShardIterator"].take();
        while !iterator.is_null() {
            let mut page = call("GetRecords", json!({"ShardIterator": iterator, "Limit": 1}));
            iterator = page["NextShardIterator"].take();
            match page["Records"].get(0) {
                Some(record) => keys.push(record["dynamodb"]["Keys"]["sk"]["N"].clone()),
                None => assert!(iterator.is_null(), "the shard does not end"),
            }
        }
    }
    keys.into()
}

#[test]
fn disabled_streams_stay_readable_and_end() {
    let table = create_table_with_stream("disabled_stream");
    let update = |stream| {
        let mut response = table.call("UpdateTable", json!({"StreamSpecification": stream}));
        response["TableDescription"]["LatestStreamArn"].take()
    };
    (0..2).for_each(|n| table.put(key("a", n)));
    let first = update(json!({"StreamEnabled": false}));
    (2..30).for_each(|n| table.put(key("a", n)));
    update(json!({"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"}));
    table.put(key("a", 30));
    let second = update(json!({"StreamEnabled": false}));
    for position in [
        json!({"ShardIteratorType": "TRIM_HORIZON"}),
        json!({"ShardIteratorType": "AT_TIMESTAMP", "Timestamp": 1.5}),
    ] {
        assert_eq!(drain(&first, &position), json!(["0", "1"]));
        assert_eq!(drain(&second, &position), json!(["30"]));
    }
    let stream = call("DescribeStream", json!({"StreamArn": first}))["StreamDescription"].take();
    assert_eq!(stream["StreamStatus"], "DISABLED");
    let end = &stream["Shards"][0]["SequenceNumberRange"]["EndingSequenceNumber"];
    let now_s = SystemClock::new().now().wall_us as f64 / 1e6;
    for position in [
        json!({"ShardIteratorType": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": end}),
        json!({"ShardIteratorType": "AT_TIMESTAMP", "Timestamp": now_s}),
    ] {
        assert_eq!(drain(&first, &position), json!([]));
    }
    assert_eq!(table.call("ListStreams", json!({"Limit": 1}))["LastEvaluatedStreamArn"], second);
    let rest = table.call("ListStreams", json!({"ExclusiveStartStreamArn": second}));
    assert_eq!(rest["Streams"][0]["StreamArn"], first);
}

#[test]
fn shards_split_when_the_setting_is_raised() {
    let table = create_table_with_stream("split_stream");
    let arn = table.describe()["LatestStreamArn"].take();
    let describe = |params| {
        let request = merge_objects(json!({"StreamArn": arn}), params);
        call("DescribeStream", request)["StreamDescription"].take()
    };
    assert_eq!(shards(&arn).len(), 1);
    (0..10).for_each(|n| table.put(key(&n.to_string(), n)));
    let last_record = records(&table, "TRIM_HORIZON").pop().expect("a record");

    let patch =
        Request::new(Method::PATCH, "/v1/tables/split_stream").body(r#"{"stream_shards": 2}"#);
    let response = SERVER.runtime.block_on(SERVER.client.send(patch)).expect("a response");
    assert!(response.status.is_success(), "{response:?}");
    let page = describe(json!({"Limit": 1}));
    let (parent, id) = (&page["Shards"][0], &page["LastEvaluatedShardId"]);
    let last_number = &last_record["dynamodb"]["SequenceNumber"];
    assert_eq!(&parent["SequenceNumberRange"]["EndingSequenceNumber"], last_number);
    let children = describe(json!({"ShardFilter": {"Type": "CHILD_SHARDS", "ShardId": id}}));
    assert_eq!(children, describe(json!({"ExclusiveStartShardId": id})));
    let children = children["Shards"].as_array().expect("shards");
    assert_eq!(Vec::from_iter(children.iter().map(|child| &child["ParentShardId"])), [id, id]);
    assert_eq!(describe(json!({"ExclusiveStartShardId": "z".repeat(40)}))["Shards"], json!([]));

    (10..20).for_each(|n| table.put(key(&n.to_string(), n)));
    assert_eq!(records(&table, "TRIM_HORIZON").len(), 20);
}

#[test]
fn invalid_stream_parameters_are_rejected() {
    let table = create_table_with_stream("stream_parameters");
    let arn = table.describe()["LatestStreamArn"].take();
    let shard = shards(&arn).remove(0);
    let at =
        |number: &str| json!({"ShardIteratorType": "AT_SEQUENCE_NUMBER", "SequenceNumber": number});
    for (operation, params) in [
        ("ListStreams", json!({"ExclusiveStartStreamArn": "x".repeat(40)})),
        ("DescribeStream", json!({"ExclusiveStartShardId": "short"})),
        ("DescribeStream", json!({"ShardFilter": {"ShardId": shard["ShardId"]}})),
        ("DescribeStream", json!({"ShardFilter": {"Type": "CHILD_SHARDS", "ShardId": "short"}})),
        ("GetShardIterator", json!({"ShardIteratorType": "AT_TIMESTAMP"})),
        ("GetShardIterator", json!({"ShardIteratorType": "AT_TIMESTAMP", "Timestamp": 1e300})),
        ("GetShardIterator", json!({"ShardIteratorType": "LATEST", "Timestamp": 1})),
        ("GetShardIterator", at("1")),
        ("GetShardIterator", at(&"8".repeat(26))),
    ] {
        assert_rejected(operation, merge_objects(shard.clone(), params), "ValidationException");
    }
}

#[test]
fn restored_table_has_a_new_stream() {
    let send = |request| SERVER.runtime.block_on(SERVER.client.send(request)).expect("a response");
    let path = "/v1/tables/restored_stream";
    let table = create_table_with_stream("restored_stream");
    let arn = table.describe()["LatestStreamArn"].take();
    let definition: Value = serde_json::from_slice(&send(Request::get(path)).body).expect("JSON");
    let close_and_open = || {
        for restoring in [json!("run"), Value::Null] {
            let body = merge_objects(definition.clone(), json!({"restoring": restoring}));
            let response =
                send(Request::put(path, body.to_string()).query("confirm", "restored_stream"));
            assert!(response.status.is_success(), "{response:?}");
        }
    };
    table.put(key("a", 1));
    close_and_open();
    assert_eq!(table.describe()["LatestStreamArn"], arn, "an existing table keeps its stream");
    assert_eq!(records(&table, "TRIM_HORIZON").len(), 1);

    table.call("DeleteTable", json!({}));
    close_and_open();
    assert_rejected("DescribeStream", json!({"StreamArn": arn}), "ResourceNotFoundException");
    table.put(key("a", 2));
    assert_eq!(records(&table, "TRIM_HORIZON").len(), 1);
}
