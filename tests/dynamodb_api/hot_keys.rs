//! Tests that DynamoDB operations count for a table's hot keys.

use std::collections::BTreeMap;

use kinfold_client::Request;
use serde_json::{Value, json};

use crate::wait::eventually;
use crate::{SERVER, TestTable, call, key};

/// Returns the DynamoDB JSON of each hot key, and whether the key has reads and writes.
fn hot_keys(table: &TestTable) -> BTreeMap<String, [bool; 2]> {
    let request = Request::get(format!("/v1/tables/{}/hot-keys", table.0));
    let response = SERVER.runtime.block_on(SERVER.client.send(request)).expect("a response");
    let document: Value = response.json().expect("a JSON body");
    let summarize = |key: &Value| {
        let rates = ["reads_per_second", "writes_per_second"].map(|field| key[field] != 0.0);
        (key["dynamodb_key"].to_string(), rates)
    };
    document["keys"].as_array().expect("keys").iter().map(summarize).collect()
}

/// Repeats `send_requests` until exactly the `expected` values of `pk` are hot, because requests
/// leave the window if the test stalls.
fn assert_become_hot(table: &TestTable, expected: &[(Value, [bool; 2])], send_requests: impl Fn()) {
    let expected = expected.iter().map(|(pk, rates)| (json!({"pk": pk}).to_string(), *rates));
    let expected: BTreeMap<_, _> = expected.collect();
    eventually("the keys are hot", || {
        (0..8).for_each(|_| send_requests());
        let actual = hot_keys(table);
        if actual == expected { Ok(()) } else { Err(format!("{actual:?}")) }
    });
}

#[test]
fn every_operation_on_a_partition_key_counts() {
    let table = TestTable::create("skewed", json!({}));
    let reads = ["get", "query", "batch get", "transact get", "check", "select"];
    let writes = ["put", "batch put", "transact delete", "partiql delete"];
    let reads = reads.map(|pk| (json!({"S": pk}), [true, false]));
    let writes = writes.map(|pk| (json!({"S": pk}), [false, true]));
    assert_become_hot(&table, &[&reads[..], &writes].concat(), || {
        table.get(key("get", 0));
        table.put(key("put", 0));
        table.call("Scan", json!({}));
        let query = json!({
            "KeyConditionExpression": "pk = :pk",
            "ExpressionAttributeValues": {":pk": {"S": "query"}},
        });
        table.call("Query", query);
        call("BatchGetItem", json!({"RequestItems": {"skewed": {"Keys": [key("batch get", 0)]}}}));
        let put = json!({"PutRequest": {"Item": key("batch put", 0)}});
        call("BatchWriteItem", json!({"RequestItems": {"skewed": [put]}}));
        let get = table.request(json!({"Key": key("transact get", 0)}));
        call("TransactGetItems", json!({"TransactItems": [{"Get": get}]}));
        let check =
            json!({"Key": key("check", 0), "ConditionExpression": "attribute_not_exists(pk)"});
        let actions = json!([
            {"ConditionCheck": table.request(check)},
            {"Delete": table.request(json!({"Key": key("transact delete", 0)}))},
        ]);
        call("TransactWriteItems", json!({"TransactItems": actions}));
        for statement in [
            "SELECT * FROM skewed WHERE pk = 'select'",
            "DELETE FROM skewed WHERE pk = 'partiql delete' AND sk = 0",
        ] {
            call("ExecuteStatement", json!({"Statement": statement}));
        }
    });
}

#[test]
fn number_and_binary_keys_are_shown_as_attribute_values() {
    // The binary key is also valid UTF-8.
    for (name, type_name, value) in [("skewed-n", "N", "-1.5"), ("skewed-b", "B", "YWI=")] {
        let schema = json!({
            "AttributeDefinitions": [{"AttributeName": "pk", "AttributeType": type_name}],
            "KeySchema": [{"AttributeName": "pk", "KeyType": "HASH"}],
        });
        let (table, pk) = (TestTable::create(name, schema), json!({type_name: value}));
        assert_become_hot(&table, &[(pk.clone(), [true, false])], || {
            table.get(json!({"pk": pk}));
        });
    }
}
