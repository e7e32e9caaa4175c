//! Tests `Query` and `Scan` on tables and secondary indexes.

use serde_json::{Value, json};

use crate::{TestTable, key, key_schema, merge_objects, wait_until};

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

fn index_definition(name: &str, partition_key: &str, sort_key: &str) -> Value {
    json!({
        "IndexName": name,
        "KeySchema": key_schema(partition_key, sort_key),
        "Projection": {"ProjectionType": "KEYS_ONLY"},
    })
}

fn item_with_colour(sk: i64, colour: &str) -> Value {
    merge_objects(key("p", sk), json!({"colour": {"S": colour}}))
}

#[test]
fn a_query_pages_through_key_ranges_in_both_directions() {
    let table = TestTable::create("ranges", json!({}));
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
            assert_eq!(sort_keys(&table.collect_pages("Query", query)), expected, "{operator}");
        }
    }
}

#[test]
fn scan_segments_cover_each_item_once_and_filters_apply_after_reading() {
    let table = TestTable::create("segments", json!({}));
    for number in 0..20 {
        table.put(key(&format!("p{number}"), number));
    }
    let segment =
        |n| table.collect_pages("Scan", json!({"Segment": n, "TotalSegments": 3, "Limit": 4}));
    let mut scanned_keys = sort_keys(&(0..3).flat_map(segment).collect::<Vec<_>>());
    scanned_keys.sort_unstable();
    assert_eq!(scanned_keys, (0..20).collect::<Vec<_>>());

    let filter = json!({
        "FilterExpression": "sk < :five",
        "ExpressionAttributeValues": {":five": {"N": "5"}},
    });
    let page = table.call("Scan", filter);
    assert_eq!((&page["Count"], &page["ScannedCount"]), (&json!(5), &json!(20)));
}

#[test]
fn a_local_index_sorts_by_its_own_key() {
    let index_params = json!({
        "AttributeDefinitions": attribute_definitions(),
        "LocalSecondaryIndexes": [index_definition("local", "pk", "colour")],
    });
    let table = TestTable::create("local-index", index_params);
    table.put(merge_objects(item_with_colour(1, "red"), json!({"hidden": {"N": "1"}})));
    table.put(item_with_colour(2, "blue"));
    table.put(key("p", 3));
    let query = json!({
        "IndexName": "local",
        "ConsistentRead": true,
        "KeyConditionExpression": "pk = :p",
        "ExpressionAttributeValues": {":p": {"S": "p"}},
    });
    assert_eq!(
        table.collect_pages("Query", query),
        [item_with_colour(2, "blue"), item_with_colour(1, "red")]
    );
}

#[test]
fn a_global_index_is_backfilled_follows_writes_and_can_be_deleted() {
    let table = TestTable::create("global-index", json!({}));
    table.put(item_with_colour(1, "red"));
    table.put(item_with_colour(2, "blue"));
    let create = json!({
        "AttributeDefinitions": attribute_definitions(),
        "GlobalSecondaryIndexUpdates": [{"Create": index_definition("global", "colour", "sk")}],
    });
    table.call("UpdateTable", create);
    wait_until("the index is active", || {
        table.describe()["GlobalSecondaryIndexes"][0]["IndexStatus"] == "ACTIVE"
    });
    let red_query = json!({
        "IndexName": "global",
        "KeyConditionExpression": "colour = :red",
        "ExpressionAttributeValues": {":red": {"S": "red"}},
    });
    let wait_for = |expected: Value| {
        wait_until("the index has caught up", || {
            table.collect_pages("Query", red_query.clone()) == [expected.clone()]
        });
    };
    wait_for(item_with_colour(1, "red"));
    table.put(item_with_colour(1, "blue"));
    table.put(item_with_colour(2, "red"));
    wait_for(item_with_colour(2, "red"));

    let wrong_type = merge_objects(key("p", 3), json!({"colour": {"N": "1"}}));
    table.assert_rejected("PutItem", json!({"Item": wrong_type}), "ValidationException");
    let delete = json!({"GlobalSecondaryIndexUpdates": [{"Delete": {"IndexName": "global"}}]});
    table.call("UpdateTable", delete);
    table.assert_rejected("Query", red_query, "ValidationException");
}

#[test]
fn item_whose_index_sort_key_keeps_changing_is_in_every_query() {
    let mut attributes = attribute_definitions();
    attributes
        .as_array_mut()
        .expect("a list")
        .push(json!({"AttributeName": "score", "AttributeType": "N"}));
    let indexes = [index_definition("top", "colour", "score")];
    let table = TestTable::create(
        "scores",
        json!({"AttributeDefinitions": attributes, "GlobalSecondaryIndexes": indexes}),
    );
    let save = |sk, score: i64| {
        table.put(merge_objects(
            item_with_colour(sk, "red"),
            json!({"score": {"N": score.to_string()}}),
        ));
    };
    (1..=3).for_each(|sk| save(sk, sk));
    let query = json!({
        "IndexName": "top",
        "KeyConditionExpression": "colour = :red",
        "ExpressionAttributeValues": {":red": {"S": "red"}},
        "ScanIndexForward": false,
    });
    wait_until("the index has all items", || {
        table.collect_pages("Query", query.clone()).len() == 3
    });
    for score in (100..200).rev() {
        save(3, score);
        let page = table.call("Query", merge_objects(query.clone(), json!({"Limit": 2})));
        assert_eq!(sort_keys(page["Items"].as_array().expect("items"))[0], 3, "{page}");
    }
}
