//! Table management: creation, deletion protection, tags and account-level descriptions.

use serde_json::{Value, json};

use crate::{
    TestTable, assert_invalid, assert_rejected, call, key, key_schema, merge_objects,
    table_definition, wait_until,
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

/// Builds the `CreateTable` parameter for one global index, named `inverted`.
fn inverted_index(extra: Value) -> Value {
    let index = json!({
        "IndexName": "inverted",
        "KeySchema": key_schema("sk", "pk"),
        "Projection": {"ProjectionType": "ALL"},
    });
    json!({"GlobalSecondaryIndexes": [merge_objects(index, extra)]})
}

/// Builds the `UpdateTable` parameter that updates the index `inverted`.
fn index_update(settings: Value) -> Value {
    let update = merge_objects(json!({"IndexName": "inverted"}), settings);
    json!({"GlobalSecondaryIndexUpdates": [{"Update": update}]})
}

fn throughput(reads: u64, writes: u64) -> Value {
    json!({"ProvisionedThroughput": {"ReadCapacityUnits": reads, "WriteCapacityUnits": writes}})
}

fn provisioned(extra: Value) -> Value {
    merge_objects(merge_objects(throughput(5, 5), json!({"BillingMode": "PROVISIONED"})), extra)
}

#[test]
fn invalid_definitions_create_no_table() {
    let projection = json!({"ProjectionType": "INCLUDE", "NonKeyAttributes": ["a", "b", "a"]});
    let maximum = |units: i64| json!({"OnDemandThroughput": {"MaxReadRequestUnits": units}});
    let disabled_stream = json!({"StreamEnabled": false, "StreamViewType": "KEYS_ONLY"});
    for (params, reason) in [
        (inverted_index(json!({"Projection": projection})), "Duplicate element"),
        (inverted_index(throughput(1, 1)), "should not be specified for index"),
        (provisioned(inverted_index(throughput(0, 1))), "must be specified for index"),
        (inverted_index(maximum(0)), "outside of valid range"),
        (provisioned(maximum(1)), "BillingMode is PROVISIONED"),
        (json!({"OnDemandThroughput": {}}), "at least one"),
        (json!({"WarmThroughput": {"ReadUnitsPerSecond": 1}}), "lower than"),
        (json!({"SSESpecification": {"Enabled": true, "SSEType": "AES256"}}), "AES256"),
        (json!({"SSESpecification": {"Enabled": false, "SSEType": "KMS"}}), "Enabled is false"),
        (json!({"StreamSpecification": {}}), "streamEnabled"),
        (json!({"StreamSpecification": disabled_stream}), "StreamViewType"),
        (json!({"Tags": [{"Key": "a?", "Value": ""}]}), "Tag Key"),
        (json!({"ResourcePolicy": "{}"}), "kinfold does not support"),
    ] {
        assert_invalid("CreateTable", merge_objects(table_definition("invalid"), params), reason);
    }
    assert!(!is_listed("invalid"));
}

#[test]
fn request_for_encryption_is_rejected() {
    let table = TestTable::create("plaintext", json!({"SSESpecification": {"Enabled": false}}));
    for specification in [
        json!({"Enabled": true}),
        json!({"Enabled": true, "SSEType": "KMS", "KMSMasterKeyId": "alias/patients"}),
        json!({"SSEType": "KMS"}),
        json!({"KMSMasterKeyId": "alias/patients"}),
    ] {
        let params = json!({"SSESpecification": specification});
        let definition = merge_objects(table_definition("encrypted"), params.clone());
        assert_invalid("CreateTable", definition, "does not encrypt");
        assert_invalid("UpdateTable", table.request(params), "does not encrypt");
    }
    assert!(!is_listed("encrypted"));
    assert_eq!(table.describe().get("SSEDescription"), None);
}

#[test]
fn billing_changes_are_validated_and_described() {
    let table = TestTable::create("billing", inverted_index(json!({})));
    let assert_update_invalid =
        |params, reason: &str| assert_invalid("UpdateTable", table.request(params), reason);
    let on_demand_since =
        || table.describe()["BillingModeSummary"]["LastUpdateToPayPerRequestDateTime"].as_f64();
    let created = table.describe()["CreationDateTime"].as_f64();
    assert_eq!(on_demand_since(), created);
    assert_update_invalid(index_update(throughput(1, 1)), "should not be specified");
    assert_update_invalid(index_update(json!({})), "must be specified");
    assert_update_invalid(provisioned(json!({})), "must be specified for index");

    table.call("UpdateTable", provisioned(index_update(throughput(2, 2))));
    assert_eq!(on_demand_since(), created);
    assert_update_invalid(index_update(throughput(2, 2)), "will not change");
    let update = &index_update(throughput(3, 3))["GlobalSecondaryIndexUpdates"][0];
    assert_update_invalid(json!({"GlobalSecondaryIndexUpdates": [update, update]}), "Only one");

    table.call("UpdateTable", merge_objects(throughput(4, 5), index_update(throughput(2, 3))));
    let changes = |description: &Value| {
        let throughput = &description["ProvisionedThroughput"];
        let times = ["LastIncreaseDateTime", "LastDecreaseDateTime"];
        times.map(|time| throughput[time].is_number())
    };
    let description = table.describe();
    assert_eq!(changes(&description), [false, true]);
    assert_eq!(changes(&description["GlobalSecondaryIndexes"][0]), [true, false]);
    assert_eq!(description["WarmThroughput"]["ReadUnitsPerSecond"], 12_000);

    let deleted = table.call("DeleteTable", json!({}))["TableDescription"].take();
    assert!(deleted["TableArn"].is_string() && deleted["KeySchema"].is_null(), "{deleted}");
}

#[test]
fn capacity_updates_keep_omitted_members() {
    let initial = json!({
        "OnDemandThroughput": {"MaxReadRequestUnits": 7},
        "WarmThroughput": {"ReadUnitsPerSecond": 13_000},
    });
    let table =
        TestTable::create("maximums", merge_objects(inverted_index(initial.clone()), initial));
    // Applies the settings to the table and its index, and returns both descriptions.
    let update = |settings: Value| {
        table.call("UpdateTable", merge_objects(index_update(settings.clone()), settings));
        let mut description = table.describe();
        [description["GlobalSecondaryIndexes"][0].take(), description]
    };
    let maximums = |reads: i64, writes: i64| json!({"MaxReadRequestUnits": reads, "MaxWriteRequestUnits": writes});
    for description in update(json!({
        "OnDemandThroughput": {"MaxWriteRequestUnits": 8},
        "WarmThroughput": {"WriteUnitsPerSecond": 5_000},
    })) {
        assert_eq!(description["OnDemandThroughput"], maximums(7, 8));
        assert_eq!(
            description["WarmThroughput"],
            json!({"ReadUnitsPerSecond": 13_000, "WriteUnitsPerSecond": 5_000, "Status": "ACTIVE"})
        );
    }
    for description in update(json!({"OnDemandThroughput": maximums(-1, -1)})) {
        assert!(description["OnDemandThroughput"].is_null());
    }
}

#[test]
fn invalid_tags_and_resource_arns_are_rejected() {
    let tag = |key: &str, value: &str| json!({"Key": key, "Value": value});
    let valid_tags = json!([tag("größe 1", "+-=._:/@")]);
    let description = TestTable::create("tag-rules", json!({"Tags": valid_tags})).describe();
    let arn = description["TableArn"].as_str().expect("an ARN");
    let large_tags: Value = (0..40).map(|key| tag(&key.to_string(), &"v".repeat(256))).collect();
    for (tags, reason) in [
        (json!([]), "empty"),
        (json!([tag("a", "50%")]), "Tag Value"),
        (json!([tag("a,b", "")]), "Tag Key"),
        (json!([tag("aws:a", "")]), "prefixed"),
        (json!([tag("a", "1"), tag("a", "2")]), "Duplicate"),
        (large_tags, "10 KB"),
    ] {
        assert_invalid("TagResource", json!({"ResourceArn": arn, "Tags": tags}), reason);
    }
    assert_invalid("UntagResource", json!({"ResourceArn": arn, "TagKeys": []}), "empty");
    for (other, reason) in [
        (format!("{arn}/index/any"), "Invalid TableArn"),
        (arn.replace("dynamodb", "glue"), "Invalid TableArn"),
        (format!("{arn}/stream/any"), "tags on streams"),
    ] {
        for operation in ["TagResource", "UntagResource", "ListTagsOfResource"] {
            let request = json!({"ResourceArn": other, "Tags": valid_tags, "TagKeys": ["a"]});
            assert_invalid(operation, request, reason);
        }
        assert_invalid("DeleteTable", json!({"TableName": other}), "tableName");
    }
    assert_eq!(call("ListTagsOfResource", json!({"ResourceArn": arn}))["Tags"], valid_tags);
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

#[test]
fn large_table_is_estimated_from_some_of_its_partitions() {
    const ITEMS: u64 = 24_001;
    let table = TestTable::create("estimated", json!({}));
    let put = |number: u64| json!({"PutRequest": {"Item": key(&format!("{number:05}"), 1)}});
    let puts: Vec<Value> = (0..ITEMS).map(put).collect();
    for batch in puts.chunks(25) {
        let response = call("BatchWriteItem", json!({"RequestItems": {"estimated": batch}}));
        assert_eq!(response["UnprocessedItems"], json!({}));
    }
    let count = || table.describe()["ItemCount"].as_u64().expect("a count");
    wait_until("the table is counted", || count() > 0);
    assert!((1..ITEMS / 30).contains(&count().abs_diff(ITEMS)), "{} items", count());
}

#[test]
fn create_table_that_races_with_delete_table_succeeds_or_finds_the_table() {
    let is_done = std::sync::atomic::AtomicBool::new(false);
    let responses = std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_done.load(std::sync::atomic::Ordering::Relaxed) {
                    crate::send("DeleteTable", &json!({"TableName": "raced"}), &[]);
                }
            });
        }
        let create = |_| crate::send("CreateTable", &table_definition("raced"), &[]);
        let responses = Vec::from_iter((0..40).map(create));
        is_done.store(true, std::sync::atomic::Ordering::Relaxed);
        responses
    });
    for (status, response) in responses {
        let is_in_use = response["__type"].to_string().contains("ResourceInUseException");
        assert!(status == 200 || is_in_use, "{response}");
    }
}
