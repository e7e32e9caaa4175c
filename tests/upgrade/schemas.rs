//! Checks that the JSON Schemas that earlier releases stored keep their verdicts, or are reported.
//!
//! `tests/released/create_schemas.py` describes the archived nodes.

use std::fs;

use serde_json::{Value, json};

use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url, unpack_archive, wait_until};

/// Starts a node on a release's data, and checks each schema in its own table and in a new one.
fn start_and_check_verdicts(release: &str, expected_errors: &[&'static str]) -> Cluster {
    let cluster = Cluster::prepare(1, ClusterConfig::default().with_partitions(4));
    cluster.expect_errors(expected_errors);
    let cases = unpack_archive(&format!("{release}/schemas.tar.gz"), cluster.dir());
    fs::rename(cluster.dir().join("data"), cluster.nodes[0].data_dir()).expect("move the data");
    cluster.start_all();

    let cases: Vec<[Value; 3]> = serde_json::from_value(cases).expect("a list of cases");
    assert!(!cases.is_empty());
    let put =
        |path: String, body: String| cluster.client(0).put(&(path + "?timeout_ms=60000"), body);
    for (number, [schema, valid, invalid]) in cases.iter().enumerate() {
        // A restore or a copy creates a table with a stored schema.
        let settings = json!({"n": 1, "json_schema": schema});
        put(format!("/v1/tables/copy{number}"), settings.to_string()).assert_status(201);
        for table in [format!("t{number}"), format!("copy{number}")] {
            for (value, status) in [(valid, 204), (invalid, 422)] {
                let response = put(item_url(&table, "item"), value.to_string());
                assert_eq!(response.status, status, "{schema} with {value}: {}", response.text());
            }
        }
    }
    cluster
}

#[test]
fn schemas_of_0_4_keep_their_verdicts() {
    let cluster = start_and_check_verdicts("0.4", &[]);
    let node = &cluster.nodes[0];
    node.wait_for_log("table t0: json_schema ignores nullable");
    node.wait_for_log("table t1: json_schema ignores nullable");
    node.wait_for_log("table ambiguous: json_schema reads a pattern as ECMAScript");
    node.cli(&["table", "set", "t2", "--max-siblings", "50"]).assert_exit_code(0);
}

#[test]
fn schemas_of_0_5_keep_their_verdicts_or_are_reported() {
    let cluster = start_and_check_verdicts("0.5", &["table unusable rejects all values"]);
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
