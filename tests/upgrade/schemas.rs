//! Checks that the JSON Schemas that earlier releases stored keep working, or are reported.

use serde_json::{Value, json};

use super::release::Release;
use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url, wait_until};

const DRAFT_4: &str = "http://json-schema.org/draft-04/schema#";
const DRAFT_7: &str = "http://json-schema.org/draft-07/schema#";
const DRAFT_2020: &str = "https://json-schema.org/draft/2020-12/schema";

/// A schema, a valid value and an invalid one.
type Case = [Value; 3];

fn pattern(pattern: &str, valid: &str, invalid: &str) -> Case {
    [json!({"pattern": pattern}), json!(valid), json!(invalid)]
}

fn only_strings(mut schema: Value) -> Case {
    schema["type"] = json!("string");
    [schema, json!("a"), Value::Null]
}

fn nested_repetitions() -> String {
    format!("{}a{}", "(".repeat(22), ")+".repeat(22))
}

fn start(version: &str) -> Option<Cluster> {
    let release = Release::earlier(version)?;
    let cluster = Cluster::prepare(1, ClusterConfig::default());
    release.install_on(&cluster.nodes[0]);
    cluster.start_all();
    Some(cluster)
}

fn create_table(cluster: &Cluster, table: &str, schema: &Value) {
    let settings = json!({"n": 1, "json_schema": schema}).to_string();
    cluster
        .client(0)
        .put(&format!("/v1/tables/{table}?timeout_ms=60000"), settings)
        .assert_status(201);
}

/// Stores the schemas as `t0`, `t1` and so on, and checks their verdicts before and after an upgrade.
fn upgrade_with(cluster: &Cluster, cases: &[Case]) {
    let check_verdicts = || {
        for (number, [schema, valid, invalid]) in cases.iter().enumerate() {
            let url = item_url(&format!("t{number}"), "item") + "?timeout_ms=60000";
            for (value, status) in [(valid, 204), (invalid, 422)] {
                let response = cluster.client(0).put(&url, value.to_string());
                assert_eq!(response.status, status, "{schema} with {value}: {}", response.text());
            }
        }
    };
    for (number, [schema, ..]) in cases.iter().enumerate() {
        create_table(cluster, &format!("t{number}"), schema);
    }
    check_verdicts();
    cluster.nodes[0].stop();
    Release::under_test().install_on(&cluster.nodes[0]);
    cluster.start_all();
    check_verdicts();
}

#[test]
fn schemas_of_0_4_keep_their_verdicts() {
    let (Some(cluster), Some(release_0_5)) = (start("0.4"), Release::earlier("0.5")) else {
        return;
    };
    let cases = [
        only_strings(json!({"$schema": DRAFT_2020, "nullable": true})),
        only_strings(json!({"$schema": DRAFT_2020, "nullable": true, "enum": ["a"]})),
        only_strings(json!({"$defs": {"unused": {"pattern": r"\p{Nothing}"}}})),
        only_strings(json!({"if": false, "then": {"pattern": r"\p{Nothing}"}})),
        only_strings(json!({"additionalItems": [{"type": "null"}]})),
        only_strings(json!({"additionalItems": {"$defs": 1, "$schema": 1}})),
        only_strings(json!({"$id": format!("urn:example:{}", "a".repeat(3_000))})),
        only_strings(json!({"$id": "a/b.json", "$defs": {"unused": {"$ref": "a/b.json#"}}})),
        pattern(&format!("^[a{}]{{1,5000}}$", r"\s".repeat(16)), "a a", "b"),
        pattern(r"^[a-z--!]+$", "ab", "1"),
        pattern(r"^[](]\d$", "]1", "]١"),
        pattern("(?x) ^a b\\ c$ # a comment", "ab c", "abc"),
        pattern("(?x) ^a$ # [ is not closed", "a", "b"),
        pattern(r"^(?P<a[0]>\U0001F600)\pL$", "😀a", "aa"),
        pattern(&nested_repetitions(), "a", "b"),
    ];
    create_table(&cluster, "ambiguous", &json!({"pattern": "^[a-z&&[^aeiou]]+$"}));
    upgrade_with(&cluster, &cases);
    let node = &cluster.nodes[0];
    node.wait_for_log("table t0: json_schema ignores nullable");
    node.wait_for_log("table t1: json_schema ignores nullable");
    node.wait_for_log("table ambiguous: json_schema reads a pattern as ECMAScript");

    // Release 0.5 rejects the schema of t2, but only a new schema prevents a downgrade.
    let switch_to = |release: &Release| {
        node.stop();
        release.install_on(node);
        node.start();
    };
    node.cli(&["table", "set", "t2", "--max-siblings", "50"]).assert_exit_code(0);
    for release in [&release_0_5, &Release::under_test()] {
        switch_to(release);
        node.wait_ready();
    }
    // A restore or a copy creates a table with a stored schema.
    for (number, [schema, ..]) in cases.iter().enumerate() {
        create_table(&cluster, &format!("copy{number}"), schema);
    }
    switch_to(&release_0_5);
    assert!(!node.wait_for_exit().success());
}

#[test]
fn schemas_of_0_5_keep_their_verdicts_or_are_reported() {
    let Some(cluster) = start("0.5") else { return };
    let wrong_id_keyword = json!({"$schema": DRAFT_4, "$id": "urn:example:a"});
    let cycle = json!({"$schema": DRAFT_2020, "$ref": "#/$defs/a", "not": {"$ref": "#"}});
    let cases = [
        only_strings(json!({"$ref": "urn:example:a", "$defs": {"a": wrong_id_keyword}})),
        only_strings(json!({"$schema": DRAFT_7, "allOf": [cycle], "$defs": {"a": true}})),
        [json!({"nullable": true, "allOf": [{"type": "string"}]}), Value::Null, json!(1)],
        pattern(r"^(?=.)\p{Alnum}\p{^Lu}$", "1a", "1A"),
        pattern(r"(?i)^(.)\k<-1>$", "aA", "ab"),
        pattern(r"^(?!(\w+\s?)*$)", &format!("{}!", "a".repeat(100)), "a"),
        pattern(&format!("(?=a){}", nested_repetitions()), "a", "b"),
    ];
    let too_large = format!(r"(?=a){}\1", nested_repetitions());
    create_table(&cluster, "unusable", &json!({"pattern": too_large}));
    cluster.expect_errors(&["table unusable rejects all values"]);
    upgrade_with(&cluster, &cases);

    let node = &cluster.nodes[0];
    node.wait_for_log("table t0: json_schema reads the references of an embedded document");
    node.wait_for_log("table unusable rejects all values");
    let is_reported = || {
        node.cli(&["cluster", "status", "--json"])
            .text()
            .contains("the json_schema of unusable is invalid")
    };
    wait_until("the status names the table", is_reported);
    node.cli(&["table", "set", "unusable", "--json-schema", "none"]).assert_exit_code(0);
    assert!(!is_reported());
}
