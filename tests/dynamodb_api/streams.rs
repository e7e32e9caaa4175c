//! Tests DynamoDB Streams, including the records of TTL deletions.

use kinfold_base::clock::{Clock, SystemClock};
use serde_json::{Value, json};

use crate::{TestTable, call, key, merge_objects, wait_until};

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
