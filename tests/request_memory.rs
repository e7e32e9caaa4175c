//! Tests that a request takes a small multiple of its size in memory, whatever its shape.

use serde_json::json;

use crate::common::http::with_header;
use crate::common::{Cluster, ClusterConfig, Request, ResponseExt};

/// The approximate size of the large request bodies.
const BODY_BYTES: usize = 4_000_000;
/// The allowed growth of resident memory. The system allocator of debug builds takes 32 bytes for
/// the shortest string.
const MAX_GROWTH_BYTES: usize = 16 * BODY_BYTES;

fn repeat(element: &str, count: usize) -> String {
    vec![element; count].join(",")
}

fn fill(element: &str) -> String {
    repeat(element, BODY_BYTES / (element.len() + 1))
}

/// Builds a request for a DynamoDB operation or a path of the HTTP API.
fn request(target: &str, body: String) -> Request {
    let path = if target.starts_with('/') { target } else { "/" };
    let request = with_header(Request::post(path, body), "content-type", "application/json");
    with_header(request, "x-amz-target", &format!("DynamoDB_20120810.{target}"))
}

#[test]
fn memory_is_proportional_to_request_size() {
    let cluster = Cluster::start(1, ClusterConfig::default());
    let node = &cluster.nodes[0];
    let table = json!({
        "TableName": "big", "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
        "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
    });
    node.http().send(request("CreateTable", table.to_string())).assert_status(200);
    let item = json!({"id": {"S": "k"}, "a": {"L": vec![json!({"S": "0123456789"}); 20_000]}});
    node.http()
        .send(request("PutItem", json!({"TableName": "big", "Item": item}).to_string()))
        .assert_status(200);

    let nested_map = r#"{"M":{"":"#.repeat(20) + r#"{"S":""}"# + &"}}".repeat(20);
    let put =
        r#"{"PutRequest":{"Item":{"a":{"L":[@]}}}}"#.replace('@', &repeat(&nested_map, 1_000));
    let repeated_value = json!({"Delete": {
        "TableName": "big", "Key": {},
        "ConditionExpression": format!("a IN ({})", repeat(":v", 100)),
        "ExpressionAttributeValues": {":v": {"S": "x".repeat(20_000)}},
    }});
    let appends = "list_append(a,".repeat(100) + "a" + &")".repeat(100);
    let objects = || fill(r#"{"a":0}"#);
    let mut failures = Vec::new();
    // Each case is a target, a body, the text that replaces its `@`, and a part of the response.
    for (target, template, content, expected) in [
        ("TransactWriteItems", r#"{"TransactItems":[@]}"#, objects(), "or equal to 100"),
        (
            "TransactWriteItems",
            r#"{"ClientRequestToken":"t","TransactItems":[{"a":[@]}]}"#,
            objects(),
            "exactly one",
        ),
        (
            "TransactWriteItems",
            r#"{"TransactItems":[@]}"#,
            repeat(&repeated_value.to_string(), 100),
            "too often",
        ),
        ("BatchExecuteStatement", r#"{"Statements":[@]}"#, objects(), "or equal to 25"),
        ("BatchGetItem", r#"{"RequestItems":{"big":{"Keys":[@]}}}"#, fill("0"), "or equal to 100"),
        ("BatchWriteItem", r#"{"RequestItems":{"big":[@]}}"#, fill(&put), "Missing the key"),
        ("PutItem", r#"{"TableName":"big","Item":{"a":{"SS":[@]}}}"#, fill(r#""a""#), "Item size"),
        ("TagResource", r#"{"Tags":[@]}"#, fill("{}"), "too many parameters"),
        ("ListTables", r#"{"Limit":"@"}"#, "\x7f".repeat(BODY_BYTES), "SerializationException"),
        (
            "ExecuteStatement",
            r#"{"Statement":"SELECT @ FROM big WHERE id='k'"}"#,
            repeat("a", 200),
            "Items",
        ),
        (
            "ExecuteStatement",
            r#"{"Statement":"UPDATE big SET a=@ WHERE id='k'"}"#,
            appends,
            "Item size",
        ),
        ("/v1/batch", r#"{"requests":[{"get":{"r":[@]}}]}"#, fill("[[0]]"), "r and w"),
        ("/v1/transaction", r#"{"requests":[{"get":{"w":[@]}}]}"#, objects(), "r and w"),
    ] {
        // Writing 5 resets the peak to the current resident size.
        std::fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").expect("a reset");
        let before = node.peak_memory_bytes();
        let response = node.http().send(request(target, template.replace('@', &content))).text();
        let growth = node.peak_memory_bytes().saturating_sub(before);
        if growth > MAX_GROWTH_BYTES || !response.contains(expected) {
            failures.push(format!("{target} {template}: {} MB, {response:.200}", growth >> 20));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
