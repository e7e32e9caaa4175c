//! Tests that item requests are accepted, rejected and charged as on Amazon DynamoDB, in their
//! expression, legacy, transaction and PartiQL forms.

use serde_json::{Value, json};

use crate::{TestTable, assert_invalid, assert_rejected, call, key, key_schema, merge_objects};

/// Returns the item with the key `("a", 1)` and these attributes.
fn item(attributes: Value) -> Value {
    merge_objects(key("a", 1), attributes)
}

fn update(expression: &str) -> Value {
    json!({"Key": key("a", 1), "UpdateExpression": expression})
}

fn comparison(operator: &str, values: Value) -> Value {
    json!({"ComparisonOperator": operator, "AttributeValueList": values})
}

/// Adds `KeyConditions` for the partition key `a` to `params`.
fn legacy_query(params: Value) -> Value {
    merge_objects(json!({"KeyConditions": {"pk": comparison("EQ", json!([{"S": "a"}]))}}), params)
}

/// Creates a table with the index `by-town`, which projects `rent`. `kind` is the request parameter
/// for local or global indexes.
fn indexed_table(name: &'static str, kind: &str) -> TestTable {
    let definitions = [("pk", "S"), ("sk", "N"), ("town", "S")]
        .map(|(name, kind)| json!({"AttributeName": name, "AttributeType": kind}));
    let index = json!({
        "IndexName": "by-town",
        "KeySchema": key_schema("pk", "town"),
        "Projection": {"ProjectionType": "INCLUDE", "NonKeyAttributes": ["rent"]},
    });
    TestTable::create(name, json!({"AttributeDefinitions": definitions, kind: [index]}))
}

#[test]
fn an_update_that_only_removes_does_not_create_the_item() {
    let table = TestTable::create("remove-only", json!({}));
    let values = json!({"ExpressionAttributeValues": {":s": {"SS": ["x"]}}});
    let legacy = |action| json!({"Key": key("a", 1), "AttributeUpdates": {"a": action}});
    for request in [
        update("REMOVE a"),
        merge_objects(update("REMOVE a DELETE b :s"), values),
        legacy(json!({"Action": "DELETE"})),
        legacy(json!({"Action": "DELETE", "Value": {"SS": ["x"]}})),
    ] {
        let request = merge_objects(request, json!({"ReturnValues": "ALL_NEW"}));
        assert_eq!(table.call("UpdateItem", request), json!({}));
    }
    let remove = json!({"Update": table.request(update("REMOVE a"))});
    let put = json!({"Put": table.request(json!({"Item": key("b", 1)}))});
    call("TransactWriteItems", json!({"TransactItems": [remove, put]}));
    assert_eq!(table.collect_pages("Scan", json!({})), [key("b", 1)]);

    table.call("UpdateItem", json!({"Key": key("a", 1)}));
    table.call("UpdateItem", update("REMOVE a"));
    assert_eq!(table.get(key("a", 1)), key("a", 1), "an empty update creates the item");
}

#[test]
fn a_nested_removal_needs_a_parent_of_the_matching_type() {
    let table = TestTable::create("removals", json!({}));
    table.put(item(json!({"n": {"N": "1"}, "m": {"M": {}}, "l": {"L": []}})));
    for path in ["nothing.a", "nothing[0]", "n.a", "m[0]", "l.a", "m.a.b", "l[0].a"] {
        let request = table.request(update(&format!("REMOVE {path}")));
        assert_invalid("UpdateItem", request.clone(), "invalid for update");
        let transaction = json!({"TransactItems": [{"Update": request}]});
        assert_rejected("TransactWriteItems", transaction, "TransactionCanceledException");
        let statement = format!("UPDATE removals REMOVE {path} WHERE pk = 'a' AND sk = 1");
        assert_invalid("ExecuteStatement", json!({"Statement": statement}), "invalid for update");
    }
    table.call("UpdateItem", update("REMOVE nothing, m.a, l[7]"));
}

#[test]
fn updated_new_returns_the_element_that_replaces_a_removed_one() {
    let table = TestTable::create("shifted", json!({}));
    table.put(item(json!({"n": {"N": "1"}, "l": {"L": [{"S": "x"}, {"S": "y"}]}})));
    let request = merge_objects(update("REMOVE n, l[0]"), json!({"ReturnValues": "UPDATED_NEW"}));
    let response = table.call("UpdateItem", request.clone());
    assert_eq!(response["Attributes"], json!({"l": {"L": [{"S": "y"}]}}));
    assert_eq!(table.call("UpdateItem", request), json!({}));
}

#[test]
fn key_conditions_combine_with_filter_and_projection_expressions() {
    let table = TestTable::create("mixed-forms", json!({}));
    table.put(item(json!({"n": {"N": "1"}})));
    table.put(key("a", 2));
    let query = json!({"FilterExpression": "attribute_exists(n)", "ProjectionExpression": "n"});
    assert_eq!(table.call("Query", legacy_query(query))["Items"], json!([{"n": {"N": "1"}}]));
    let between = comparison("BETWEEN", json!([{"S": "a"}, {"S": "a"}]));
    for (params, text) in [
        (json!({"KeyConditionExpression": "pk = :p"}), "Can not use both"),
        (json!({"AttributesToGet": ["n"], "FilterExpression": "a = b"}), "Can not use both"),
        (json!({"KeyConditions": {"pk": between}}), "key condition not supported"),
    ] {
        assert_invalid("Query", table.request(legacy_query(params)), text);
    }
}

#[test]
fn operands_can_be_parenthesized_and_their_types_are_checked() {
    let table = TestTable::create("operands", json!({}));
    table.put(key("a", 1));
    for filter in [
        "(sk) = (size(pk))",
        "((size(pk)) = sk AND NOT (pk) = sk)",
        "(sk) BETWEEN (size(pk)) AND (size(pk))",
        "(sk) IN ((pk), (size(pk)))",
    ] {
        assert_eq!(table.call("Scan", json!({"FilterExpression": filter}))["Count"], 1, "{filter}");
        let statement = format!("SELECT * /* all */ FROM operands -- one\nWHERE {filter}");
        let response = call("ExecuteStatement", json!({"Statement": statement}));
        assert_eq!(response["Items"], json!([key("a", 1)]), "{filter}");
    }
    for (filter, text) in [
        ("((a)) = b", "redundant parentheses"),
        ("(a)", "Syntax error"),
        ("attribute_type(a, b)", "Incorrect operand type"),
        ("attribute_type(a, size(b))", "Incorrect operand type"),
        ("begins_with(size(a), b)", "Incorrect operand type"),
    ] {
        assert_invalid("Scan", table.request(json!({"FilterExpression": filter})), text);
    }
    assert_invalid("UpdateItem", table.request(update("SET a = ((pk))")), "redundant parentheses");
}

#[test]
fn legacy_conditions_are_validated_in_every_operation() {
    let table = TestTable::create("legacy-conditions", json!({}));
    let missing = comparison("NULL", json!([]));
    for (operation, param, base) in [
        ("PutItem", "Expected", json!({"Item": key("a", 1)})),
        ("UpdateItem", "Expected", json!({"Key": key("a", 1)})),
        ("DeleteItem", "Expected", json!({"Key": key("a", 1)})),
        ("Query", "QueryFilter", legacy_query(json!({}))),
        ("Scan", "ScanFilter", json!({})),
    ] {
        let request = |conditions: Value| {
            let params = json!({param: conditions, "ConditionalOperator": "OR"});
            table.request(merge_objects(base.clone(), params))
        };
        call(operation, request(json!({"a": missing, "b": missing})));
        for (conditions, text) in [
            (json!(null), "without Filter or Expected"),
            (json!({}), "without Filter or Expected"),
            (json!({"a": missing}), "two or more elements"),
            (json!({"a": comparison("IN", json!([{"N": "1"}, {"S": "x"}]))}), "same type"),
            (json!({"a": comparison("IN", json!([{"SS": ["x"]}]))}), "not valid for SS"),
            (json!({"": missing}), "Empty attribute name"),
        ] {
            assert_invalid(operation, request(conditions), text);
        }
    }
}

#[test]
fn attribute_names_are_limited_in_every_parameter() {
    let table = TestTable::create("long-names", json!({}));
    let requests = |name: &str| {
        let names = json!({"#n": name});
        [
            ("GetItem", json!({"AttributesToGet": [name]})),
            ("GetItem", json!({"ProjectionExpression": "#n", "ExpressionAttributeNames": names})),
            ("DeleteItem", json!({"Expected": {name: {"Exists": false}}})),
            ("UpdateItem", json!({"AttributeUpdates": {name: {"Value": {"N": "1"}}}})),
        ]
        .map(|(operation, params)| (operation, merge_objects(params, json!({"Key": key("a", 1)}))))
    };
    for (operation, params) in requests(&"n".repeat(65_535)) {
        table.call(operation, params);
    }
    for (operation, params) in requests(&"n".repeat(65_536)) {
        assert_invalid(operation, table.request(params), "65535 bytes");
    }
}

#[test]
fn a_global_index_rejects_attributes_that_it_does_not_project() {
    let table = indexed_table("unprojected", "GlobalSecondaryIndexes");
    let request = |params| table.request(merge_objects(json!({"IndexName": "by-town"}), params));
    call("Scan", request(json!({"ProjectionExpression": "pk, sk, town, rent.cold"})));
    for params in [json!({"ProjectionExpression": "rent, x.y"}), json!({"AttributesToGet": ["x"]})]
    {
        assert_invalid("Scan", request(params.clone()), "does not project [x]");
        assert_invalid("Query", request(legacy_query(params)), "does not project [x]");
    }
    let select = json!({"Statement": r#"SELECT x FROM unprojected."by-town""#});
    assert_invalid("ExecuteStatement", select, "does not project [x]");
    let filter = legacy_query(json!({"FilterExpression": "rent = x"}));
    assert_invalid("Query", request(filter), "filter attributes: [x]");
}

#[test]
fn a_local_index_charges_the_table_for_fetched_items() {
    let table = indexed_table("fetches", "LocalSecondaryIndexes");
    table.put(item(json!({"town": {"S": "Ulm"}, "x": {"S": "x".repeat(5_000)}})));
    for (attribute, table_units) in [("town", 0.0), ("x", 1.0)] {
        let query = legacy_query(json!({
            "IndexName": "by-town",
            "AttributesToGet": [attribute],
            "ReturnConsumedCapacity": "INDEXES",
        }));
        let response = table.call("Query", query);
        assert!(response["Items"][0][attribute].is_object());
        let capacity = &response["ConsumedCapacity"];
        assert_eq!(capacity["LocalSecondaryIndexes"]["by-town"]["CapacityUnits"], 0.5);
        assert_eq!(capacity["Table"]["CapacityUnits"], table_units);
    }
}

#[test]
fn a_local_index_entry_counts_toward_the_item_size() {
    let table = indexed_table("entry-size", "LocalSecondaryIndexes");
    let unindexed = item(json!({"rent": {"S": "x".repeat(210_000)}}));
    table.put(unindexed.clone());
    let indexed = merge_objects(unindexed, json!({"town": {"S": "Ulm"}}));
    assert_invalid("PutItem", table.request(json!({"Item": indexed})), "Item size");
    assert_invalid("UpdateItem", table.request(update("SET town = pk")), "Item size");
}

#[test]
fn consumed_capacity_identifies_a_table_as_the_request_did() {
    let description = TestTable::create("by-arn", json!({})).describe();
    let arn = description["TableArn"].as_str().expect("an ARN");
    let get = json!({"TableName": arn, "Key": key("a", 1)});
    for (operation, request) in [
        ("GetItem", get.clone()),
        ("BatchGetItem", json!({"RequestItems": {arn: {"Keys": [key("a", 1)]}}})),
        ("TransactGetItems", json!({"TransactItems": [{"Get": get}]})),
        ("TransactWriteItems", json!({"TransactItems": [{"Delete": get}]})),
    ] {
        let request = merge_objects(request, json!({"ReturnConsumedCapacity": "TOTAL"}));
        let capacity = call(operation, request)["ConsumedCapacity"].take();
        assert_eq!(capacity.get(0).unwrap_or(&capacity)["TableName"], arn, "{operation}");
    }
}

#[test]
fn only_the_first_invalid_action_has_a_cancellation_reason() {
    let table = TestTable::create("reasons", json!({}));
    for (operation, action) in [("TransactWriteItems", "Delete"), ("TransactGetItems", "Get")] {
        let actions = [key("a", 1), json!({"pk": {"S": "b"}}), json!({"pk": {"S": "c"}})]
            .map(|key| json!({action: table.request(json!({"Key": key}))}));
        let request = json!({"TransactItems": actions});
        let error = assert_rejected(operation, request, "TransactionCanceledException");
        let codes = [0, 1, 2].map(|index| error["CancellationReasons"][index]["Code"].clone());
        assert_eq!(codes, ["None", "ValidationError", "None"]);
    }
}

#[test]
fn a_read_transaction_is_limited_to_four_megabytes() {
    let table = TestTable::create("large-reads", json!({}));
    let mut gets = Vec::new();
    for sk in 0..11 {
        table.put(merge_objects(key("a", sk), json!({"x": {"S": "x".repeat(400_000)}})));
        let get = json!({"Key": key("a", sk), "ProjectionExpression": "sk"});
        gets.push(json!({"Get": table.request(get)}));
    }
    call("TransactGetItems", json!({"TransactItems": gets[..10]}));
    assert_invalid("TransactGetItems", json!({"TransactItems": gets}), "4 MB");
}

#[test]
fn partiql_parameters_are_validated_before_any_statement_runs() {
    let table = TestTable::create("members", json!({}));
    let insert = json!({"Statement": "INSERT INTO members VALUE {'pk': 'a', 'sk': 1}"});
    let insert_with = |params| merge_objects(insert.clone(), params);
    assert_invalid("ExecuteStatement", insert_with(json!({"Parameters": []})), "parameters");
    assert_invalid("ExecuteStatement", insert_with(json!({"NextToken": "e30="})), "NextToken");
    assert_invalid("BatchExecuteStatement", json!({"Statements": [insert, {}]}), "not be null");
    assert_eq!(table.get(key("a", 1)), json!(null));

    let select = |count| {
        let keys: Vec<String> = (0..count).map(|number: u32| format!("'{number}'")).collect();
        json!({"Statement": format!("SELECT * FROM members WHERE pk IN [{}]", keys.join(", "))})
    };
    call("ExecuteStatement", select(50));
    assert_invalid("ExecuteStatement", select(51), "more than 50 partition key values");
}
