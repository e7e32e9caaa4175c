//! Tests global secondary indexes with several attributes per key.
//!
//! The first letter of an attribute's name is its type, and the index is named `multi`.

mod model;

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kinfold_client::Request;
use serde_json::{Value, json};

use crate::{
    SERVER, TestTable, assert_invalid, call, key, merge_objects, send, table_definition, wait_until,
};

fn binary(bytes: &[u8]) -> Value {
    json!({"B": STANDARD.encode(bytes)})
}

fn ids(items: &[Value]) -> Vec<i64> {
    items
        .iter()
        .map(|item| item["sk"]["N"].as_str().and_then(|id| id.parse().ok()).expect("an id"))
        .collect()
}

/// Builds the `CreateTable` parameters for an index, from space-separated attribute names.
fn index_params(partition_key: &str, sort_key: &str) -> Value {
    let (mut elements, mut types) = (Vec::new(), BTreeMap::from([("pk", "S"), ("sk", "N")]));
    for (names, key_type) in [(partition_key, "HASH"), (sort_key, "RANGE")] {
        for name in names.split_whitespace() {
            elements.push(json!({"AttributeName": name, "KeyType": key_type}));
            types.entry(name).or_insert(&name[..1]);
        }
    }
    let definitions =
        types.iter().map(|(name, kind)| json!({"AttributeName": name, "AttributeType": kind}));
    json!({
        "AttributeDefinitions": definitions.collect::<Value>(),
        "GlobalSecondaryIndexes": [{
            "IndexName": "multi",
            "KeySchema": elements,
            "Projection": {"ProjectionType": "KEYS_ONLY"},
        }],
    })
}

/// Converts the result of [`index_params`] into `UpdateTable` parameters.
fn as_update(params: &Value) -> Value {
    json!({
        "AttributeDefinitions": params["AttributeDefinitions"],
        "GlobalSecondaryIndexUpdates": [{"Create": params["GlobalSecondaryIndexes"][0]}],
    })
}

fn add_index(table: &TestTable, partition_key: &str, sort_key: &str) {
    let params = index_params(partition_key, sort_key);
    table.call("UpdateTable", as_update(&params));
    let key_schema = "/GlobalSecondaryIndexes/0/KeySchema";
    assert_eq!(table.describe().pointer(key_schema), params.pointer(key_schema));
}

fn wait_for_entries(table: &TestTable, count: usize) {
    let scan = table.request(json!({"IndexName": "multi"}));
    wait_until("the index is up to date", || send("Scan", &scan, &[]).1["Count"] == count);
}

fn statement(table: &TestTable, clauses: &str, values: &[Value]) -> Value {
    let text = format!(r#"SELECT * FROM "{}"."multi" WHERE {clauses}"#, table.0);
    json!({"Statement": text, "Parameters": values, "Limit": 3})
}

/// Returns the ids from all pages of a PartiQL `SELECT` on the index.
fn select(table: &TestTable, clauses: &str, values: &[Value]) -> Vec<i64> {
    let (mut request, mut found) = (statement(table, clauses, values), Vec::new());
    loop {
        let mut page = call("ExecuteStatement", request.clone());
        found.extend(ids(page["Items"].as_array().expect("items")));
        request["NextToken"] = page["NextToken"].take();
        if request["NextToken"].is_null() {
            return found;
        }
    }
}

/// Queries the index through the native API. Returns the number of items, or the error status.
fn native_count(table: &TestTable, suffix: &str) -> Result<usize, u16> {
    let suffix = suffix.replace('"', "%22").replace('{', "%7B").replace('}', "%7D");
    let request = Request::get(format!("/v1/tables/{}/indexes/multi{suffix}", table.0));
    let response = SERVER.runtime.block_on(SERVER.client.send(request)).expect("a response");
    let page: Value = response.json().expect("a JSON body");
    page["items"].as_array().map(Vec::len).ok_or(response.status.as_u16())
}

#[test]
fn invalid_key_schemas_are_rejected() {
    let table = TestTable::create("multi-definitions", json!({}));
    let create = |params| merge_objects(table_definition("multi-invalid"), params);
    let with_last_element = |member: &str, value: &str| {
        let mut params = index_params("S1", "S2 S3");
        params["GlobalSecondaryIndexes"][0]["KeySchema"][2][member] = json!(value);
        params
    };
    for (params, reason) in [
        (index_params("S1 S2 S3 S4 S5", ""), "at most 4 HASH"),
        (index_params("S0", "S1 S2 S3 S4 S5"), "at most 4 RANGE"),
        (index_params("", ""), "greater than or equal to 1"),
        (index_params("", "S1 S2"), "not a HASH"),
        (index_params("S1 S1", ""), "same name"),
        (index_params("S1", "S2 S2"), "same name"),
        (index_params("S1 S2", "S3 S2"), "same name"),
        (with_last_element("KeyType", "HASH"), "must precede"),
        (with_last_element("AttributeName", "S9"), "AttributeDefinitions"),
    ] {
        assert_invalid("UpdateTable", table.request(as_update(&params)), reason);
        assert_invalid("CreateTable", create(params), reason);
    }
    let indexes = index_params("S1", "S2 S3")["GlobalSecondaryIndexes"].take();
    for params in
        [json!({"LocalSecondaryIndexes": indexes}), json!({"KeySchema": indexes[0]["KeySchema"]})]
    {
        assert_invalid("CreateTable", create(params), "less than or equal to 2");
    }
}

#[test]
fn invalid_queries_are_rejected() {
    let table = TestTable::create("multi-conditions", index_params("S1 S2", "S3 S4 N5"));
    let query = |condition: &str, value: &str| {
        table.request(json!({
            "IndexName": "multi",
            "KeyConditionExpression": format!("S1 = :v AND {condition}"),
            "ExpressionAttributeValues": {":v": {"S": value}},
        }))
    };
    for (condition, length, reason) in [
        ("S3 = :v", 1, "missed key schema element: S2"),
        ("S2 > :v", 1, "HASH key attribute S2 must have an equality condition"),
        ("S2 BETWEEN :v AND :v", 1, "not supported"),
        ("S2 = :v AND S4 = :v", 1, "missed key schema element: S3"),
        (
            "S2 = :v AND S3 > :v AND S4 = :v",
            1,
            "RANGE key attribute S3 must have an equality condition",
        ),
        ("S2 = :v AND begins_with(S3, :v) AND S4 < :v", 1, "not supported"),
        ("S2 = :v AND S3 > :v AND S3 < :v", 1, "one condition per key"),
        ("S2 = :v AND S3 = :v AND S4 = :v AND N5 = :v", 1, "does not match schema type"),
        ("S2 = :v", 0, "empty string"),
        ("S2 = :v", 1_025, "2048 bytes"),
        ("S2 = :v AND S3 = :v AND S4 > :v", 513, "1024 bytes"),
    ] {
        assert_invalid("Query", query(condition, &"x".repeat(length)), reason);
    }
    for (params, reason) in [
        (json!({"FilterExpression": "S2 = :v"}), "key attribute: S2"),
        (json!({"FilterExpression": "S4 = :v"}), "key attribute: S4"),
        (json!({"ExclusiveStartKey": key("p", 1)}), "starting key is invalid"),
    ] {
        assert_invalid("Query", merge_objects(query("S2 = :v", "x"), params), reason);
    }
}

#[test]
fn invalid_key_values_are_rejected_by_writes_and_skipped_by_backfill() {
    let table = TestTable::create("multi-values", json!({}));
    // Both keys have exactly the maximum size.
    let (long, short) = (binary(&[0; 1_024]), binary(&[0; 512]));
    let item =
        |id| merge_objects(key("p", id), json!({"B1": long, "B2": long, "B3": short, "B4": short}));
    let update = |id: i64, name: &str, value: &Value| {
        table.request(json!({
            "Key": key("p", id),
            "AttributeUpdates": {name: {"Value": value}},
            "ReturnConsumedCapacity": "INDEXES",
        }))
    };
    let violations = [
        (1, "B2", json!({"N": "1"}), "Type mismatch"),
        (2, "B4", binary(&[]), "empty binary"),
        (3, "B2", binary(&[0; 1_025]), "Max Size: 2048"),
        (4, "B4", binary(&[0; 513]), "Max Size: 1024"),
        (5, "B4", binary(&[0; 3_000]), "Max Size: 1024"),
    ];
    for (id, name, value, _) in &violations {
        table.put(merge_objects(item(*id), json!({*name: value})));
    }
    add_index(&table, "B1 B2", "B3 B4");
    table.put(merge_objects(item(0), json!({"unprojected": {"N": "1"}})));
    wait_for_entries(&table, 1);
    for (id, name, value, reason) in violations {
        let put = json!({"Item": merge_objects(item(0), json!({name: value}))});
        assert_invalid("PutItem", table.request(put), reason);
        assert_invalid("UpdateItem", update(0, name, &value), reason);
        call("UpdateItem", update(id, "unrelated", &value));
    }
    assert_eq!(table.collect_pages("Scan", json!({"IndexName": "multi", "Limit": 1})), [item(0)]);
    // Changing the last attribute deletes an entry of four units and writes one of three.
    let response = call("UpdateItem", update(0, "B4", &binary(&[1])));
    let capacity = &response["ConsumedCapacity"]["GlobalSecondaryIndexes"]["multi"];
    assert_eq!(capacity["CapacityUnits"], 7.0);
}

#[test]
fn primary_key_that_violates_a_later_index_can_be_updated_and_deleted() {
    let table = TestTable::create("multi-primary-key", json!({}));
    let [old_key, new_key] = [1, 2].map(|id| key(&"x".repeat(1_024), id));
    table.put(old_key.clone());
    add_index(&table, "S1", "pk sk");
    let update = |key: &Value| {
        table.request(json!({"Key": key, "AttributeUpdates": {"n": {"Value": {"N": "1"}}}}))
    };
    assert_invalid("UpdateItem", update(&new_key), "Max Size: 1024");
    call("UpdateItem", update(&old_key));
    table.call("DeleteItem", json!({"Key": old_key}));
}

#[test]
fn partiql_and_native_queries_take_several_attributes() {
    let table = TestTable::create("multi-partiql", index_params("N1 N2", "N3 N4"));
    for id in 0..16_i64 {
        let [a, b, c, d] = [3, 2, 1, 0].map(|bit| json!({"N": ((id >> bit) & 1).to_string()}));
        table.put(merge_objects(key("p", id), json!({"N1": a, "N2": b, "N3": c, "N4": d})));
    }
    wait_for_entries(&table, 16);
    let one = [json!({"N": "1"})];
    let clauses = "N1 IN [1, 0, 1] AND N2 IN [0, 1] AND N3 = ? ORDER BY N2 DESC, N4 DESC";
    assert_eq!(select(&table, clauses, &one), [7, 6, 15, 14, 3, 2, 11, 10]);
    assert_eq!(select(&table, "N1 = 0 AND N2 = 0 AND N4 = ?", &one), [1, 3]);
    assert_eq!(select(&table, "N2 = ?", &one).len(), 8);
    for order in ["N4", "N3 ASC, N4 DESC"] {
        let request = statement(&table, &format!("N1 = 0 AND N2 = ? ORDER BY {order}"), &one);
        assert_invalid("ExecuteStatement", request, "ORDER BY must list");
    }
    let oversized = format!(r#"/[0,1]?end=["{0}","{0}"]"#, "x".repeat(1_000));
    for (suffix, expected) in [
        ("/[0,1]", Ok(4)),
        ("/[0,1]?prefix=[1]", Ok(2)),
        ("/[0,1]?start=[0,1]", Ok(3)),
        ("/[0,1]?start=[0,1]&end=[1]", Ok(1)),
        ("/[0]", Err(400)),
        ("/[0,1]?start=0", Err(400)),
        (oversized.as_str(), Err(400)),
    ] {
        assert_eq!(native_count(&table, suffix), expected, "{suffix}");
    }
}

#[test]
fn native_queries_accept_keys_that_are_not_utf8() {
    let mut params = index_params("B1", "B2");
    params["AttributeDefinitions"]
        .as_array_mut()
        .expect("a list")
        .retain(|definition| definition["AttributeName"] != "pk");
    params["KeySchema"] = crate::key_schema("B1", "sk");
    params["LocalSecondaryIndexes"] = params["GlobalSecondaryIndexes"].take();
    let table = TestTable::create("binary-lookups", params);
    table.put(json!({"B1": binary(&[0xff]), "sk": {"N": "1"}, "B2": binary(&[0x80])}));
    assert_eq!(native_count(&table, "?partition_key=%FF"), Ok(1));
    assert_eq!(native_count(&table, r#"/{"B":"gA=="}?partition_key=%FF"#), Ok(1));
    assert_eq!(native_count(&table, r#"/{"B":"gQ=="}?partition_key=%FF"#), Ok(0));
}
