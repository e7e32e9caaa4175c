//! Tests DynamoDB single-item reads and writes, batches and PartiQL statements.

use serde_json::json;

use crate::{TestTable, assert_rejected, call, key, merge_objects, send};

#[test]
fn every_attribute_type_round_trips() {
    let table = TestTable::create("types", json!({}));
    let attributes = json!({
        "string": {"S": "é"}, "number": {"N": "-1.5"}, "binary": {"B": "AP8="},
        "flag": {"BOOL": true}, "nothing": {"NULL": true},
        "strings": {"SS": ["a", "b"]}, "numbers": {"NS": ["1", "2"]}, "binaries": {"BS": ["AA=="]},
        "list": {"L": [{"N": "1"}, {"M": {"inner": {"S": "x"}}}]},
    });
    let item = merge_objects(key("a", 1), attributes);
    table.put(item.clone());
    assert_eq!(table.get(key("a", 1)), item);

    let projection = json!({
        "Key": key("a", 1),
        "ProjectionExpression": "#l[1].#i",
        "ExpressionAttributeNames": {"#l": "list", "#i": "inner"},
    });
    let expected = json!({"list": {"L": [{"M": {"inner": {"S": "x"}}}]}});
    assert_eq!(table.call("GetItem", projection)["Item"], expected);

    let delete = json!({"Key": key("a", 1), "ReturnValues": "ALL_OLD"});
    assert_eq!(table.call("DeleteItem", delete)["Attributes"], item);
    assert_eq!(table.get(key("a", 1)), json!(null));
}

#[test]
fn invalid_items_are_rejected_and_not_stored() {
    let table = TestTable::create("invalid-items", json!({}));
    for item in [
        json!({"pk": {"S": "a"}}),
        json!({"pk": {"S": "a"}, "sk": {"S": "1"}}),
        merge_objects(key("a", 1), json!({"empty": {"SS": []}})),
        merge_objects(key("a", 1), json!({"large": {"S": "x".repeat(409_600)}})),
    ] {
        table.assert_rejected("PutItem", json!({"Item": item}), "ValidationException");
    }
    assert_eq!(table.call("Scan", json!({}))["Count"], 0);
}

#[test]
fn a_conditional_update_applies_only_while_its_condition_holds() {
    let table = TestTable::create("conditions", json!({}));
    let with_stock = |stock: &str| merge_objects(key("a", 1), json!({"stock": {"N": stock}}));
    table.put(with_stock("1"));
    let decrement_request = json!({
        "Key": key("a", 1),
        "UpdateExpression": "SET stock = stock - :one",
        "ConditionExpression": "stock >= :one",
        "ExpressionAttributeValues": {":one": {"N": "1.0"}},
        "ReturnValues": "UPDATED_OLD",
        "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
        "ReturnConsumedCapacity": "TOTAL",
    });
    let update_response = table.call("UpdateItem", decrement_request.clone());
    assert_eq!(update_response["Attributes"], json!({"stock": {"N": "1"}}));
    assert_eq!(update_response["ConsumedCapacity"]["CapacityUnits"].as_f64(), Some(1.0));
    let condition_failure =
        table.assert_rejected("UpdateItem", decrement_request, "ConditionalCheckFailedException");
    assert_eq!(condition_failure["Item"], with_stock("0"));

    let missing_operand = json!({"Key": key("a", 1), "UpdateExpression": "SET a = nothing"});
    table.assert_rejected("UpdateItem", missing_operand, "ValidationException");
    assert_eq!(table.get(key("a", 1)), with_stock("0"));
}

#[test]
fn legacy_parameters_update_and_project() {
    let table = TestTable::create("legacy", json!({}));
    let add = json!({
        "Key": key("a", 1),
        "AttributeUpdates": {"tags": {"Action": "ADD", "Value": {"SS": ["x"]}}},
        "Expected": {"tags": {"Exists": false}},
    });
    table.call("UpdateItem", add.clone());
    table.assert_rejected("UpdateItem", add, "ConditionalCheckFailedException");
    let get = json!({"Key": key("a", 1), "AttributesToGet": ["tags"]});
    assert_eq!(table.call("GetItem", get)["Item"], json!({"tags": {"SS": ["x"]}}));
}

#[test]
fn an_sdk_retry_gets_the_first_response_and_is_applied_once() {
    let table = TestTable::create("retries", json!({}));
    let increment = table.request(json!({
        "Key": key("a", 1),
        "UpdateExpression": "ADD n :one",
        "ExpressionAttributeValues": {":one": {"N": "1"}},
        "ReturnValues": "UPDATED_NEW",
    }));
    for attempt in ["attempt=1", "attempt=2"] {
        let headers = [("amz-sdk-invocation-id", "one"), ("amz-sdk-request", attempt)];
        let (_, response) = send("UpdateItem", &increment, &headers);
        assert_eq!(response["Attributes"]["n"], json!({"N": "1"}), "{response}");
    }
    assert_eq!(call("UpdateItem", increment)["Attributes"]["n"], json!({"N": "2"}));
}

#[test]
fn batches_write_and_read_several_items() {
    let table = TestTable::create("batches", json!({}));
    table.put(key("old", 1));
    let put = json!({"PutRequest": {"Item": key("new", 1)}});
    let delete = json!({"DeleteRequest": {"Key": key("old", 1)}});
    let duplicates = json!({"RequestItems": {"batches": [put, put]}});
    assert_rejected("BatchWriteItem", duplicates, "ValidationException");
    assert_eq!(table.get(key("new", 1)), json!(null));

    let write_response =
        call("BatchWriteItem", json!({"RequestItems": {"batches": [put, delete]}}));
    assert_eq!(write_response["UnprocessedItems"], json!({}));
    let keys = json!({"Keys": [key("old", 1), key("new", 1)]});
    let read = call("BatchGetItem", json!({"RequestItems": {"batches": keys}}));
    assert_eq!(read["Responses"], json!({"batches": [key("new", 1)]}));
}

#[test]
fn partiql_statements_insert_update_select_and_delete() {
    let table = TestTable::create("statements", json!({}));
    let statement = |text: &str| json!({"Statement": text});
    let insert = json!({
        "Statement": "INSERT INTO statements VALUE {'pk': 'a', 'sk': ?}",
        "Parameters": [{"N": "1"}],
    });
    call("ExecuteStatement", insert.clone());
    assert_rejected("ExecuteStatement", insert, "DuplicateItemException");

    let update =
        |sk: i64| statement(&format!("UPDATE statements SET n = 5 WHERE pk = 'a' AND sk = {sk}"));
    let batch = call("BatchExecuteStatement", json!({"Statements": [update(1), update(2)]}));
    assert_eq!(batch["Responses"][0]["Error"], json!(null));
    assert_eq!(batch["Responses"][1]["Error"]["Code"], "ConditionalCheckFailed");
    let select = statement("SELECT n FROM statements WHERE pk = 'a'");
    assert_eq!(call("ExecuteStatement", select)["Items"], json!([{"n": {"N": "5"}}]));

    let delete = statement("DELETE FROM statements WHERE pk = 'a' AND sk = 1");
    let insert = statement("INSERT INTO statements VALUE {'pk': 'b', 'sk': 2}");
    call("ExecuteTransaction", json!({"TransactStatements": [delete, insert]}));
    assert_eq!(table.collect_pages("Scan", json!({})), [key("b", 2)]);
}

#[test]
fn removing_a_nested_path_needs_its_parent_only_if_the_item_exists() {
    let table = TestTable::create("missing_parents", json!({}));
    table.put(key("a", 1));
    for path in ["address.street", "visits[0]"] {
        let update =
            |sk| json!({"Key": key("a", sk), "UpdateExpression": format!("REMOVE {path}")});
        table.assert_rejected("UpdateItem", update(1), "ValidationException");
        table.call("UpdateItem", update(2));
        assert!(table.get(key("a", 2)).is_null());
    }
}

#[test]
fn the_most_deeply_nested_conditions_are_evaluated() {
    let table = TestTable::create("nested", json!({}));
    table.put(key("a", 1));
    // The parser allows at most 300 operators per expression.
    let negations = format!("{}pk=:v", "NOT ".repeat(290));
    let alternatives = format!("{}pk=:v{}", "a=b OR c<>d AND(".repeat(74), ")".repeat(74));
    for condition in [negations, alternatives] {
        let update = json!({
            "Key": key("a", 1),
            "ConditionExpression": condition,
            "UpdateExpression": "SET seen = :v",
            "ExpressionAttributeValues": {":v": {"S": "a"}},
        });
        table.call("UpdateItem", update);
    }
}
