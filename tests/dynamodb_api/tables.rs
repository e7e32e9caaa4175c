//! Table management: creation, deletion protection, tags and account-level descriptions.

use serde_json::json;

use crate::{
    TestTable, assert_rejected, call, key, key_schema, merge_objects, table_definition, wait_until,
};

fn is_listed(name: &str) -> bool {
    let names = call("ListTables", json!({}))["TableNames"].take();
    names.as_array().expect("names").contains(&json!(name))
}

#[test]
fn a_table_is_created_protected_and_deleted() {
    let table = TestTable::create("lifecycle", json!({"DeletionProtectionEnabled": true}));
    assert_rejected("CreateTable", table_definition("lifecycle"), "ResourceInUseException");
    assert_eq!(table.describe()["KeySchema"], key_schema("pk", "sk"));
    assert!(is_listed("lifecycle"));
    table.put(key("a", 1));

    table.assert_rejected("DeleteTable", json!({}), "ValidationException");
    table.call("UpdateTable", json!({"DeletionProtectionEnabled": false}));
    table.call("DeleteTable", json!({}));
    wait_until("the table is gone", || !is_listed("lifecycle"));
    table.assert_rejected("GetItem", json!({"Key": key("a", 1)}), "ResourceNotFoundException");
    assert_eq!(TestTable::create("lifecycle", json!({})).get(key("a", 1)), json!(null));
}

#[test]
fn a_key_without_an_attribute_definition_creates_no_table() {
    let undefined_key_schema = json!({"KeySchema": key_schema("pk", "other")});
    assert_rejected(
        "CreateTable",
        merge_objects(table_definition("undefined"), undefined_key_schema),
        "ValidationException",
    );
    assert!(!is_listed("undefined"));
}

#[test]
fn tags_are_added_and_removed() {
    let tag = |name: &str| json!({"Key": name, "Value": "1"});
    let table = TestTable::create("tagged", json!({"Tags": [tag("a")]}));
    let arn = &table.describe()["TableArn"];
    call("TagResource", json!({"ResourceArn": arn, "Tags": [tag("b"), tag("c")]}));
    call("UntagResource", json!({"ResourceArn": arn, "TagKeys": ["b"]}));
    let list_response = call("ListTagsOfResource", json!({"ResourceArn": arn}));
    assert_eq!(list_response["Tags"], json!([tag("a"), tag("c")]));
}

#[test]
fn limits_endpoints_and_backups_are_described() {
    assert!(call("DescribeLimits", json!({}))["TableMaxReadCapacityUnits"].is_u64());
    assert!(call("DescribeEndpoints", json!({}))["Endpoints"][0]["Address"].is_string());
    let backups =
        TestTable::create("described", json!({})).call("DescribeContinuousBackups", json!({}));
    let recovery = &backups["ContinuousBackupsDescription"]["PointInTimeRecoveryDescription"];
    assert_eq!(recovery["PointInTimeRecoveryStatus"], "DISABLED");
}
