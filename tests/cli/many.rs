//! Tests the `kinfold list`, `kinfold batch` and `kinfold changes` commands.

use std::io::Write;
use std::process::Stdio;

use serde_json::Value;

use super::{Ran, cluster, command, run};

/// Runs a CLI command with `input` on stdin.
fn fed(node: usize, arguments: &[&str], input: &str) -> Ran {
    let cluster = cluster();
    let mut child = command(&cluster.nodes[node].endpoint(), arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs");
    let mut stdin = child.stdin.take().expect("a pipe");
    stdin.write_all(input.as_bytes()).expect("it reads");
    drop(stdin);
    child.wait_with_output().expect("it ends").into()
}

#[test]
fn a_batch_is_sent_and_listed() {
    let cluster = cluster();
    let lines: String = (0..1_200)
        .map(|number| {
            format!(
                "{{\"put\":{{\"table\":\"sorted\",\"partition_key\":\"lists\",\"sort_key\":\"{number:04}\",\"value\":{number}.50}}}}\r\n"
            )
        })
        .collect();
    let sent = fed(0, &["batch", "-", "--json"], &format!("\u{feff}{lines}")).code(0).json();
    assert_eq!(sent["failed"], 0);
    assert_eq!(sent["answers"].as_array().expect("answers").len(), 1_200);

    let page = run(&cluster, 1, &["list", "sorted", "lists", "--prefix", "119", "--json"]).code(0);
    assert!(page.text().contains("\"value\":1199.50"), "{}", page.text());
    assert_eq!(page.json()["items"].as_array().expect("items").len(), 10);
    let last = run(&cluster, 2, &["list", "sorted", "lists", "--reverse", "--limit", "1"]);
    let last = last.code(0).text();
    assert!(last.contains("1199") && !last.contains("1198"), "{last}");
    let all = run(&cluster, 0, &["list", "sorted", "lists", "--all", "--json"]).code(0).text();
    assert_eq!(all.lines().count(), 1_200);
    let some = run(&cluster, 0, &["list", "sorted", "lists", "--all", "--limit", "1001"]);
    // The output has one header line per 1,000 rows.
    assert_eq!(some.code(0).text().lines().count(), 1_003);
    run(&cluster, 0, &["list", "sorted", "--prefix", "a"]).code(2);
    run(&cluster, 0, &["list", "none"]).code(3).says("no_such_table");
}

#[test]
fn what_failed_in_a_batch_is_told() {
    let get = r#"{"get":{"table":"raw","partition_key":"nobody"}}"#;
    let shown = fed(0, &["batch", "-"], get).code(0).text();
    assert!(shown.contains("not_found"), "{shown}");
    let wrong = r#"{"operation":{"table":"carts","partition_key":"a","body":{"steal":1}}}"#;
    let ran = fed(0, &["batch", "-"], &format!("{get}\n{wrong}")).code(1);
    let ran = ran.says("1 of 2 requests failed");
    assert!(ran.text().contains("bad_operation"), "{}", ran.text());
    fed(0, &["batch", "-"], r#"{"get":{"table":"raw"}}"#).code(1).says("request 0");
    fed(0, &["batch", "-"], "not JSON").code(2);
    fed(0, &["batch", "-"], "").code(2).says("no requests");
}

#[test]
fn changes_are_shown_from_the_first_that_is_kept() {
    let cluster = cluster();
    run(&cluster, 0, &["changes", "carts", "--start"]).code(4).says("no_changes_kept");
    run(&cluster, 0, &["changes", "none"]).code(3).says("no_such_table");
    // Write to all replicas, because each node's feed only has the changes that it has stored.
    run(&cluster, 0, &["put", "feed", "apple", "1.50", "--w", "all"]).code(0);
    run(&cluster, 1, &["put", "feed", "pear", "red", "--w", "all"]).code(0);
    run(&cluster, 2, &["delete", "feed", "pear", "--w", "all"]).code(0);

    let all = run(&cluster, 2, &["changes", "feed", "--start"]);
    let all = all.code(0).text();
    assert_eq!(all.lines().count(), 2, "{all}");
    assert!(all.contains("apple  1.50") && all.contains("pear  deleted"));

    let lines = |node: usize, arguments: &[&str]| -> Vec<Value> {
        let text = run(&cluster, node, arguments).code(0).text();
        let lines = text.lines();
        lines.map(|line| serde_json::from_str(line).expect("JSON")).collect()
    };
    let kept = lines(0, &["changes", "feed", "--start", "--json"]);
    let cursor = kept.last().expect("a line")["cursor"].as_str();
    let cursor = cursor.expect("where to go on");
    run(&cluster, 0, &["put", "feed", "fig", "2"]).code(0);
    let since = lines(1, &["changes", "feed", "--cursor", cursor, "--json"]);
    assert_eq!(since[0]["partition_key"], "fig", "{since:?}");
    assert!(since.last().expect("a line")["cursor"].is_string());
}
