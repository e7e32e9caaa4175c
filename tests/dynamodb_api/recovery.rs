//! Safeguards against data loss: continuous backups, deletion protection and disabling TTL.

use hyper::Method;
use kinfold_client::Request;
use serde_json::{Value, json};

use crate::{SERVER, TestTable, key, key_schema, merge_objects, wait_until};

/// Sends a request to `/v1/tables/{path}`, and returns the response body, or `null` if it is empty.
fn native(method: Method, path: &str, body: Option<Value>) -> Value {
    let body = body.map(|body| body.to_string()).unwrap_or_default();
    let request = Request::new(method, format!("/v1/tables/{path}")).body(body);
    let response = SERVER.runtime.block_on(SERVER.client.send(request));
    response.expect("the node responds").json().unwrap_or_default()
}

fn recovery_request(is_enabled: bool, days: Option<i64>) -> Value {
    let specification =
        json!({"PointInTimeRecoveryEnabled": is_enabled, "RecoveryPeriodInDays": days});
    json!({"PointInTimeRecoverySpecification": specification})
}

#[test]
fn point_in_time_recovery_shares_the_history_with_a_stream() {
    let stream =
        json!({"StreamSpecification": {"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"}});
    for (name, params) in [("recoverable", json!({})), ("recoverable-stream", stream)] {
        let table = TestTable::create(name, params);
        let history = || native(Method::GET, name, None)["history"].take();
        let recovery = |operation, params| {
            let mut description =
                table.call(operation, params)["ContinuousBackupsDescription"].take();
            description["PointInTimeRecoveryDescription"].take()
        };
        let (initial_history, disabled) =
            (history(), json!({"PointInTimeRecoveryStatus": "DISABLED"}));
        assert_eq!(recovery("DescribeContinuousBackups", json!({})), disabled);
        for (days, retention) in [(None, "35d"), (Some(7), "7d"), (Some(1), "25h")] {
            recovery("UpdateContinuousBackups", recovery_request(true, days));
            let enabled = recovery("DescribeContinuousBackups", json!({}));
            assert_eq!(enabled["RecoveryPeriodInDays"], days.unwrap_or(35));
            assert_eq!(history(), retention);
            let times = [
                table.describe()["CreationDateTime"].as_f64(),
                enabled["EarliestRestorableDateTime"].as_f64(),
                enabled["LatestRestorableDateTime"].as_f64(),
            ];
            assert!(times.is_sorted(), "{times:?}");
        }
        assert_eq!(recovery("UpdateContinuousBackups", recovery_request(false, None)), disabled);
        assert_eq!(history(), initial_history);
    }
}

#[test]
fn invalid_and_unsupported_backup_requests_are_rejected() {
    let table = TestTable("never-created");
    for params in [json!({}), recovery_request(true, Some(0)), recovery_request(true, Some(36))] {
        table.assert_rejected("UpdateContinuousBackups", params, "ValidationException");
    }
    for operation in ["UpdateContinuousBackups", "DescribeContinuousBackups"] {
        table.assert_rejected(operation, recovery_request(true, None), "TableNotFoundException");
    }
    for operation in ["CreateBackup", "RestoreTableToPointInTime"] {
        let error = table.assert_rejected(operation, json!({}), "UnknownOperationException");
        assert!(error.to_string().contains("kinfold restore --at"), "{error}");
    }
}

#[test]
fn json_schema_survives_table_updates() {
    let table = TestTable::create("with-schema", json!({}));
    table.put(key("a", 7));
    let settings = json!({"json_schema": {"required": ["owner"]}});
    let rejection = native(Method::PATCH, "with-schema", Some(settings.clone()));
    assert_eq!(rejection["invalid_items"][0]["name"], "a/7", "{rejection}");
    native(Method::PATCH, "with-schema?confirm=with-schema", Some(settings.clone()));
    table.call("UpdateTable", json!({"DeletionProtectionEnabled": true}));
    table.call("UpdateContinuousBackups", recovery_request(true, None));
    let definition = native(Method::GET, "with-schema", None);
    let definition = native(Method::PUT, "with-schema", Some(definition));
    assert_eq!(definition["json_schema"], settings["json_schema"]);
    table.assert_rejected("PutItem", json!({"Item": key("a", 8)}), "ValidationException");
}

#[test]
fn deletion_protection_is_the_same_in_both_apis() {
    let table = TestTable::create("guarded", json!({"DeletionProtectionEnabled": true}));
    let delete = || native(Method::DELETE, "guarded?confirm=guarded", None);
    assert_eq!(delete()["code"], "deletion_protected");
    let definition = native(Method::GET, "guarded", None);
    assert_eq!(native(Method::PUT, "guarded", Some(definition))["deletion_protection"], true);
    for setting in [json!(false), json!(true), json!(null), json!(true)] {
        native(Method::PATCH, "guarded", Some(json!({"deletion_protection": setting})));
        assert_eq!(table.describe()["DeletionProtectionEnabled"], setting == true);
    }
    table.assert_rejected("DeleteTable", json!({}), "ValidationException");
    table.call("UpdateTable", json!({"DeletionProtectionEnabled": false}));
    assert_eq!(delete(), Value::Null);
}

#[test]
fn read_only_table_rejects_writes_but_allows_condition_checks() {
    let table = TestTable::create("frozen", json!({}));
    let item = key("a", 1);
    table.put(item.clone());
    native(Method::PATCH, "frozen", Some(json!({"read_only": true})));
    let by_key = table.request(json!({"Key": item}));
    let statement = json!({"Statement": "DELETE FROM frozen WHERE pk = 'a' AND sk = 1"});
    for (operation, request) in [
        ("PutItem", table.request(json!({"Item": item}))),
        ("UpdateItem", by_key.clone()),
        ("DeleteItem", by_key.clone()),
        ("BatchWriteItem", json!({"RequestItems": {"frozen": [{"PutRequest": {"Item": item}}]}})),
        ("TransactWriteItems", json!({"TransactItems": [{"Delete": by_key}]})),
        ("ExecuteStatement", statement.clone()),
        ("ExecuteTransaction", json!({"TransactStatements": [statement]})),
    ] {
        let error = crate::assert_rejected(operation, request, "ValidationException");
        assert!(error.to_string().contains("is read-only"), "{operation}: {error}");
    }
    let batch = crate::call("BatchExecuteStatement", json!({"Statements": [statement]}));
    assert_eq!(batch["Responses"][0]["Error"]["Code"], "ValidationError");
    let check = merge_objects(by_key, json!({"ConditionExpression": "attribute_exists(pk)"}));
    crate::call("TransactWriteItems", json!({"TransactItems": [{"ConditionCheck": check}]}));
}

#[test]
fn ttl_changes_reach_items_that_violate_a_newer_index() {
    let table = TestTable::create("old-titles", json!({}));
    let titles = [json!({"S": "t".repeat(3_000)}), json!({"S": ""}), json!({"N": "1"})];
    for (number, title) in (0..).zip(titles) {
        let attributes = json!({"title": title, "until": {"N": "9000000000"}});
        table.put(merge_objects(key("a", number), attributes));
    }
    let index = json!({
        "IndexName": "by_title", "KeySchema": key_schema("pk", "title"),
        "Projection": {"ProjectionType": "KEYS_ONLY"},
    });
    let definitions =
        ["pk", "title"].map(|name| json!({"AttributeName": name, "AttributeType": "S"}));
    let updates = json!([{"Create": index}]);
    table.call(
        "UpdateTable",
        json!({"AttributeDefinitions": definitions, "GlobalSecondaryIndexUpdates": updates}),
    );
    table.call(
        "UpdateItem",
        json!({"Key": key("a", 0), "UpdateExpression": "SET backup_title = title"}),
    );
    for is_enabled in [true, false] {
        let ttl = json!({"AttributeName": "until", "Enabled": is_enabled});
        table.call("UpdateTimeToLive", json!({"TimeToLiveSpecification": ttl}));
        wait_until("all expiry times are updated", || {
            let page = native(Method::GET, "old-titles/items", None);
            let items = page["items"].as_array().expect("items");
            items.len() == 3 && items.iter().all(|item| item["expires"].is_string() == is_enabled)
        });
    }
    let error = table.assert_rejected("UpdateTimeToLive", json!({}), "ValidationException");
    assert!(error.to_string().contains("1 validation error"), "{error}");
}
