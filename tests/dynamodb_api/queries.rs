//! Tests `Query` and `Scan` on tables and secondary indexes.

use serde_json::{Value, json};

use crate::{Table, key, key_schema, merged, until};

/// Numeric sort keys in ascending order, which differs from their lexicographic order.
const SORT_KEYS: [i64; 5] = [-21, -2, 0, 9, 10];

fn sort_keys(items: &[Value]) -> Vec<i64> {
    let number = |item: &Value| item["sk"]["N"].as_str()?.parse().ok();
    items.iter().map(|item| number(item).expect("a sort key")).collect()
}

fn attribute_definitions() -> Value {
    let types = [("pk", "S"), ("sk", "N"), ("colour", "S")];
    let define = |(name, kind)| json!({"AttributeName": name, "AttributeType": kind});
    types.into_iter().map(define).collect()
}

fn index(name: &str, partition_key: &str, sort_key: &str) -> Value {
    json!({
        "IndexName": name,
        "KeySchema": key_schema(partition_key, sort_key),
        "Projection": {"ProjectionType": "KEYS_ONLY"},
    })
}

fn coloured(sk: i64, colour: &str) -> Value {
    merged(key("p", sk), json!({"colour": {"S": colour}}))
}

#[test]
fn a_query_pages_through_key_ranges_in_both_directions() {
    let table = Table::create("ranges", json!({}));
    for sk in SORT_KEYS {
        table.put(key("p", sk));
        table.put(key("other", sk));
    }
    for (operator, range) in [("<", 0..2), ("<=", 0..3), ("=", 2..3), (">=", 2..5), (">", 3..5)] {
        for forward in [true, false] {
            let query = json!({
                "KeyConditionExpression": format!("pk = :p AND sk {operator} :zero"),
                "ExpressionAttributeValues": {":p": {"S": "p"}, ":zero": {"N": "0"}},
                "ScanIndexForward": forward,
                "Limit": 2,
            });
            let mut expected = SORT_KEYS[range.clone()].to_vec();
            if !forward {
                expected.reverse();
            }
            assert_eq!(sort_keys(&table.pages("Query", query)), expected, "{operator}");
        }
    }
}

#[test]
fn scan_segments_cover_each_item_once_and_filters_apply_after_reading() {
    let table = Table::create("segments", json!({}));
    for number in 0..20 {
        table.put(key(&format!("p{number}"), number));
    }
    let segment = |n| table.pages("Scan", json!({"Segment": n, "TotalSegments": 3, "Limit": 4}));
    let mut found = sort_keys(&(0..3).flat_map(segment).collect::<Vec<_>>());
    found.sort_unstable();
    assert_eq!(found, (0..20).collect::<Vec<_>>());

    let filter = json!({
        "FilterExpression": "sk < :five",
        "ExpressionAttributeValues": {":five": {"N": "5"}},
    });
    let page = table.call("Scan", filter);
    assert_eq!((&page["Count"], &page["ScannedCount"]), (&json!(5), &json!(20)));
}

#[test]
fn a_local_index_sorts_by_its_own_key() {
    let more = json!({
        "AttributeDefinitions": attribute_definitions(),
        "LocalSecondaryIndexes": [index("local", "pk", "colour")],
    });
    let table = Table::create("local-index", more);
    table.put(merged(coloured(1, "red"), json!({"hidden": {"N": "1"}})));
    table.put(coloured(2, "blue"));
    table.put(key("p", 3));
    let query = json!({
        "IndexName": "local",
        "ConsistentRead": true,
        "KeyConditionExpression": "pk = :p",
        "ExpressionAttributeValues": {":p": {"S": "p"}},
    });
    assert_eq!(table.pages("Query", query), [coloured(2, "blue"), coloured(1, "red")]);
}

#[test]
fn a_global_index_is_backfilled_follows_writes_and_can_be_deleted() {
    let table = Table::create("global-index", json!({}));
    table.put(coloured(1, "red"));
    table.put(coloured(2, "blue"));
    let create = json!({
        "AttributeDefinitions": attribute_definitions(),
        "GlobalSecondaryIndexUpdates": [{"Create": index("global", "colour", "sk")}],
    });
    table.call("UpdateTable", create);
    until("the index is active", || {
        table.describe()["GlobalSecondaryIndexes"][0]["IndexStatus"] == "ACTIVE"
    });
    let red = json!({
        "IndexName": "global",
        "KeyConditionExpression": "colour = :red",
        "ExpressionAttributeValues": {":red": {"S": "red"}},
    });
    let wait_for = |expected: Value| {
        until("the index has caught up", || {
            table.pages("Query", red.clone()) == [expected.clone()]
        });
    };
    wait_for(coloured(1, "red"));
    table.put(coloured(1, "blue"));
    table.put(coloured(2, "red"));
    wait_for(coloured(2, "red"));

    let wrong_type = merged(key("p", 3), json!({"colour": {"N": "1"}}));
    table.rejected("PutItem", json!({"Item": wrong_type}), "ValidationException");
    let delete = json!({"GlobalSecondaryIndexUpdates": [{"Delete": {"IndexName": "global"}}]});
    table.call("UpdateTable", delete);
    table.rejected("Query", red, "ValidationException");
}
