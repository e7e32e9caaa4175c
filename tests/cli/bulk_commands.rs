//! Tests the `kinfold list`, `kinfold batch` and `kinfold changes` commands.

use std::io::Write;
use std::process::Stdio;

use serde_json::Value;

use super::{CommandOutput, cli_command, run_cli, run_ok, shared_cluster};

/// Runs a CLI command with `input` on stdin.
fn run_with_stdin(node: usize, arguments: &[&str], input: &str) -> CommandOutput {
    let cluster = shared_cluster();
    let mut child = cli_command(&cluster.nodes[node].endpoint(), arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("run command");
    let mut stdin = child.stdin.take().expect("a pipe");
    stdin.write_all(input.as_bytes()).expect("it reads");
    drop(stdin);
    child.wait_with_output().expect("wait for process").into()
}

#[test]
fn batch_writes_are_returned_by_list() {
    let cluster = shared_cluster();
    let lines: String = (0..1_200)
        .map(|number| {
            format!(
                "{{\"put\":{{\"table\":\"sorted\",\"partition_key\":\"lists\",\"sort_key\":\"{number:04}\",\"value\":{number}.50}}}}\r\n"
            )
        })
        .collect();
    let batch_report = run_with_stdin(0, &["batch", "-", "--json"], &format!("\u{feff}{lines}"))
        .assert_exit_code(0)
        .json();
    assert_eq!(batch_report["failed"], 0);
    assert_eq!(batch_report["answers"].as_array().expect("responses").len(), 1_200);

    let page = run_ok(&cluster, 1, &["list", "sorted", "lists", "--prefix", "119", "--json"]);
    assert!(page.text().contains("\"value\":1199.50"), "{}", page.text());
    assert_eq!(page.json()["items"].as_array().expect("items").len(), 10);
    let last = run_cli(&cluster, 2, &["list", "sorted", "lists", "--reverse", "--limit", "1"]);
    let last = last.assert_exit_code(0).text();
    assert!(last.contains("1199") && !last.contains("1198"), "{last}");
    let full_listing = run_ok(&cluster, 0, &["list", "sorted", "lists", "--all", "--json"]).text();
    assert_eq!(full_listing.lines().count(), 1_200);
    let limited_listing =
        run_cli(&cluster, 0, &["list", "sorted", "lists", "--all", "--limit", "1001"]);
    // The output has one header line per 1,000 rows.
    assert_eq!(limited_listing.assert_exit_code(0).text().lines().count(), 1_003);
    run_cli(&cluster, 0, &["list", "sorted", "--prefix", "a"]).assert_exit_code(2);
    run_cli(&cluster, 0, &["list", "none"]).assert_fails(3, "no_such_table");
}

#[test]
fn batch_reports_failed_requests() {
    let get = r#"{"get":{"table":"raw","partition_key":"missing"}}"#;
    let stdout = run_with_stdin(0, &["batch", "-"], get).assert_exit_code(0).text();
    assert!(stdout.contains("not_found"), "{stdout}");
    let invalid_operation =
        r#"{"operation":{"table":"carts","partition_key":"a","body":{"steal":1}}}"#;
    let output = run_with_stdin(0, &["batch", "-"], &format!("{get}\n{invalid_operation}"))
        .assert_exit_code(1);
    let output = output.assert_stderr_contains("1 of 2 requests failed");
    assert!(output.text().contains("bad_operation"), "{}", output.text());
    run_with_stdin(0, &["batch", "-"], r#"{"get":{"table":"raw"}}"#).assert_fails(1, "request 0");
    run_with_stdin(0, &["batch", "-"], "not JSON").assert_exit_code(2);
    run_with_stdin(0, &["batch", "-"], "").assert_fails(2, "no requests");
}

#[test]
fn changes_command_reads_from_start_or_cursor() {
    let cluster = shared_cluster();
    run_cli(&cluster, 0, &["changes", "carts", "--start"]).assert_fails(4, "no_changes_kept");
    run_cli(&cluster, 0, &["changes", "none"]).assert_fails(3, "no_such_table");
    // Write to all replicas, because each node's feed only has the changes that it has stored.
    run_ok(&cluster, 0, &["put", "feed", "apple", "1.50", "--w", "all"]);
    run_ok(&cluster, 1, &["put", "feed", "pear", "red", "--w", "all"]);
    run_ok(&cluster, 2, &["delete", "feed", "pear", "--w", "all"]);

    let full_listing = run_cli(&cluster, 2, &["changes", "feed", "--start"]);
    let full_listing = full_listing.assert_exit_code(0).text();
    assert_eq!(full_listing.lines().count(), 2, "{full_listing}");
    assert!(full_listing.contains("apple  1.50") && full_listing.contains("pear  deleted"));

    let lines = |node: usize, arguments: &[&str]| -> Vec<Value> {
        let text = run_ok(&cluster, node, arguments).text();
        let lines = text.lines();
        lines.map(|line| serde_json::from_str(line).expect("JSON")).collect()
    };
    let retained_changes = lines(0, &["changes", "feed", "--start", "--json"]);
    let cursor = retained_changes.last().expect("a line")["cursor"].as_str();
    let cursor = cursor.expect("a cursor");
    run_ok(&cluster, 0, &["put", "feed", "fig", "2"]);
    let new_changes = lines(1, &["changes", "feed", "--cursor", cursor, "--json"]);
    assert_eq!(new_changes[0]["partition_key"], "fig", "{new_changes:?}");
    assert!(new_changes.last().expect("a line")["cursor"].is_string());
}
