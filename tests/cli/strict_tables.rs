//! Tests the commands for indexes, history, conditional reads and conditional operations.

use super::{CommandOutput, run_cli, shared_cluster};
use crate::common::{Cluster, wait_until};

/// Runs a command line whose arguments contain no spaces, and asserts its exit code.
#[track_caller]
fn run(cluster: &Cluster, line: &str, exit_code: i32) -> CommandOutput {
    run_cli(cluster, 0, &Vec::from_iter(line.split(' '))).assert_exit_code(exit_code)
}

#[test]
fn table_set_reports_added_and_dropped_indexes() {
    let cluster = shared_cluster();
    let set = |flags: &str, code| run(&cluster, &format!("table set stock {flags}"), code);
    for (flags, changes) in [
        ("--add-index a=/a", "added index a: /a"),
        ("--add-index b=/b", "added index b: /b"),
        ("--add-index b=/c --drop-index b", "dropped index b: /b\n  added index b: /c"),
        ("--indexes b=/c", "dropped index a: /a"),
    ] {
        assert_eq!(set(flags, 0).text(), format!("updated table stock\n  {changes}\n"));
    }
    assert_eq!(set("--add-index b=/c", 0).text(), "table stock is unchanged\n");
    set("--add-index b=/d", 2).assert_stderr_contains("--drop-index b");
    set("--drop-index a", 2).assert_stderr_contains("its indexes: b");
    set("--drop-index b --json", 0).assert_stderr_contains("dropped index b").json();
    run(&cluster, "table set stok --add-index a=/a", 3);
}

#[test]
fn indexes_and_history_can_be_read() {
    let cluster = shared_cluster();
    run(&cluster, "put sales 1 draft --timeout-ms 60000", 1).assert_stderr_contains("only JSON");
    run(&cluster, "put sales 1 [0] --timeout-ms 60000", 0);
    for (key, day) in [(1, "2026-03"), (2, "2027-01")] {
        let put = format!(r#"put sales {key} {{"email":"a/b","day":"{day}"}} --timeout-ms 60000"#);
        assert_eq!(run(&cluster, &put, 0).stderr, "");
    }
    wait_until("both items are indexed", || {
        let query = ["query", "sales", "by_day", "a/b", "--all", "--json"];
        run_cli(&cluster, 0, &query).text().lines().count() == 2
    });
    for flags in ["--prefix 2027", "--start 2026-04", "--reverse --limit 1"] {
        let page = run(&cluster, &format!("query sales by_day a/b --json {flags}"), 0).json();
        assert_eq!(page["items"][0]["partition_key"], "2", "{flags}");
    }
    assert_eq!(run(&cluster, "query sales by_day a/b --count", 0).text(), "2\n");
    let filter = r#"--filter value.day>? --params ["2026-12"] --json"#;
    for command in ["list sales", "query sales by_day a/b"] {
        let page = run(&cluster, &format!("{command} {filter}"), 0).json();
        assert_eq!(page["items"][0]["partition_key"], "2");
        assert_eq!(run(&cluster, &format!("{command} {filter} --count"), 0).json()["count"], 1);
    }
    run(&cluster, "list sales --filter day=1", 1).assert_stderr_contains("like value.status");
    run(&cluster, "query sales by_day a --partition-key 1", 1)
        .assert_stderr_contains("omit --partition-key");
    wait_until("the history has the old value", || {
        run_cli(&cluster, 0, &["changes", "sales", "--every", "--start"]).text().contains("[0] → {")
    });
    assert_eq!(
        run(&cluster, "changes sales --every --start --limit 1", 0).text().lines().count(),
        1
    );
}

#[test]
fn reads_and_operations_accept_conditions() {
    let cluster = shared_cluster();
    let add = |flags: &str, code| {
        run(&cluster, &format!(r#"op stock lamp {{"add":1}} --timeout-ms 60000 {flags}"#), code)
    };
    let created = add("--if-absent --json", 0).json();
    assert_eq!(add("--if-absent --return-current", 4).json()["value"], 1);
    let etag = created["etag"].as_str().expect("an ETag").trim_matches('"');
    let poll = format!("get stock lamp --if-none-match {etag} --wait 10ms");
    assert_eq!(run(&cluster, &poll, 9).text(), "");
    for _ in 0..2 {
        assert_eq!(add(&format!("--if-match {etag} --idempotency-key once"), 0).text(), "2");
    }
    assert_eq!(run(&cluster, &poll, 0).text(), "2");
    wait_until("a stale read has the write", || {
        run_cli(&cluster, 1, &["get", "stock", "lamp", "--stale"]).text() == "2"
    });
    run(&cluster, "get raw lamp --stale", 1).assert_stderr_contains("strict table");
}
