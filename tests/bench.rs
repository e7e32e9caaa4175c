//! Tests `kinfold bench` against a real cluster.
//!
//! These tests do not check performance. They check that the counts are consistent, that counted
//! operations were executed, and that invalid options are reported before measuring.

use std::process::{Child, Command, Output, Stdio};

use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, ResponseExt, SharedCluster, eventually, free_port,
    item_url, kinfold_command, signals, wait_for_child, wait_until,
};
use serde_json::Value;

const TABLE_CONFIG: &str = r#"
[tables.loaded]

[tables.mixed]

[tables.paced]

[tables.torn]

[tables.whole]

[tables.stopped]

[tables.empty]

[tables.small]
max_value_bytes = "1KiB"

[tables.sorted]
sort_keys = true

[tables.counters]
reconciler = "pn-counter"
"#;

/// Returns the three-node cluster shared by this file's tests, each of which uses its own table.
fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG)))
}

fn servers(cluster: &Cluster) -> String {
    cluster.seeds().join(",")
}

fn bench_command(server: &str, args: &str) -> Command {
    let mut command = kinfold_command(&["bench", "--server", server, "--warmup", "0"]);
    command.args(args.split_whitespace());
    command
}

fn bench_output(server: &str, args: &str) -> Output {
    bench_command(server, args).output().expect("run command")
}

/// Runs a benchmark that must succeed and returns its JSON report. Repeats until a run has
/// `min_operations`, because throughput depends on the machine.
#[track_caller]
fn run_benchmark(cluster: &Cluster, args: &str, min_operations: u64) -> Value {
    eventually("a run has enough operations", || {
        let output = bench_output(&servers(cluster), &format!("{args} --json"));
        let stderr = String::from_utf8_lossy(&output.stderr);
        if stderr.contains("no operation started") {
            return Err(stderr.into_owned());
        }
        assert!(output.status.success(), "{stderr}");
        assert!(stderr.is_empty(), "unexpected stderr: {stderr}");
        let report: Value = serde_json::from_slice(&output.stdout).expect("one JSON document");
        if min_operations == 0 {
            return Ok(report);
        }
        assert_counts_consistent(&report);
        match as_count(&report["total"]["count"]) {
            count if count < min_operations => Err(format!("{count} operations")),
            _ => Ok(report),
        }
    })
}

/// Runs only the benchmark's load phase and returns the report.
#[track_caller]
fn load_items(cluster: &Cluster, args: &str) -> Value {
    run_benchmark(cluster, &format!("{args} --load-only"), 0)
}

fn as_count(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a count"))
}

fn outcome_count(report: &Value, operation: &str, outcome: &str) -> u64 {
    report["operations"][operation]["outcomes"][outcome]["count"].as_u64().unwrap_or(0)
}

/// Asserts that a report's per-outcome, per-operation and total counts agree.
#[track_caller]
fn assert_counts_consistent(report: &Value) {
    let mut operation_count = 0;
    for (name, operation) in report["operations"].as_object().expect("operations") {
        let outcomes = operation["outcomes"].as_object().expect("outcomes");
        let sum: u64 = outcomes.values().map(|outcome| as_count(&outcome["count"])).sum();
        assert_eq!(sum, as_count(&operation["count"]), "{name}");
        if name != "read_for_context" {
            operation_count += sum;
        }
        for outcome in outcomes.values() {
            let latency = &outcome["latency_us"];
            let percentiles = ["p50", "p90", "p99", "p999", "max"]
                .map(|percentile| as_count(&latency[percentile]));
            assert!(percentiles.is_sorted(), "{latency}");
        }
    }
    let total = &report["total"];
    assert_eq!(operation_count, as_count(&total["count"]));
    assert_eq!(
        operation_count,
        as_count(&total["answered"]) + as_count(&total["failed"]),
        "{total}"
    );
    let timeline = report["timeline"].as_array().expect("a timeline");
    let count_in_second =
        |second: &Value| as_count(&second["answered"]) + as_count(&second["failed"]);
    let timeline_total: u64 = timeline.iter().map(count_in_second).sum();
    assert!(timeline_total <= operation_count, "{timeline_total} of {operation_count}");
    if let Some(open_loop) = report["open_loop"].as_object() {
        let unsent = &open_loop["unsent"];
        let unsent = as_count(&unsent["backlog_full"]) + as_count(&unsent["not_before_the_end"]);
        assert_eq!(as_count(&open_loop["due"]), operation_count + unsent, "{open_loop:?}");
        assert_eq!(as_count(&open_loop["sent"]), operation_count);
    }
}

/// The load phase writes every key, and repeating it creates no siblings.
#[test]
fn load_phase_is_idempotent() {
    let cluster = shared_cluster();
    let args = "--table loaded --keys 150 --value-bytes 300 --connections 4";
    let first = load_items(&cluster, args);
    assert_eq!(as_count(&first["loaded"]["written"]), 150);
    let second_load = load_items(&cluster, args);
    assert_eq!(as_count(&second_load["loaded"]["written"]), 0);
    assert_eq!(as_count(&second_load["loaded"]["there_already"]), 150);
    for key in 0..150 {
        let read = cluster.client(key % 3).get(&item_url("loaded", format!("bench-{key}")));
        assert_eq!((read.status.as_u16(), read.body.len()), (200, 300), "{key}");
    }
    cluster.client(0).get(&item_url("loaded", "bench-150")).assert_status(404);

    // Loading with a different value size overwrites existing items instead of adding siblings.
    let larger_load =
        load_items(&cluster, "--table loaded --keys 200 --value-bytes 40 --connections 4");
    assert_eq!(as_count(&larger_load["loaded"]["written"]), 200);
    for key in [0, 149, 150, 199] {
        let read = cluster.client(1).get(&item_url("loaded", format!("bench-{key}")));
        assert_eq!((read.status.as_u16(), read.body.len()), (200, 40), "{key}");
    }
}

#[test]
fn reported_operations_match_stored_items() {
    let cluster = shared_cluster();
    // A single client always has the latest context, so its updates create no siblings.
    let report = run_benchmark(
        &cluster,
        "--table mixed --keys 20 --connections 1 --seconds 1 --workload a --contexts shared",
        60,
    );
    assert!(outcome_count(&report, "read", "ok") > 0, "{report}");
    assert!(outcome_count(&report, "update", "ok") > 0, "{report}");
    assert!(outcome_count(&report, "read_for_context", "ok") <= 20, "{report}");
    assert_eq!(as_count(&report["total"]["failed"]), 0);
    for key in 0..20 {
        cluster.client(0).get(&item_url("mixed", format!("bench-{key}"))).assert_status(200);
    }

    // Each insert creates its own key, and no key exists beyond the reported count.
    let report = run_benchmark(
        &cluster,
        "--table mixed --keys 20 --connections 3 --seconds 1 --workload put --value-bytes 10",
        3,
    );
    assert!(report["loaded"].is_null(), "inserts need no items");
    let insert_count = outcome_count(&report, "insert", "ok");
    assert_eq!(insert_count, as_count(&report["total"]["count"]));
    let run_id = report["config"]["run"].as_str().expect("a name");
    let item_path = |key: u64| item_url("mixed", format!("bench-{run_id}-{key}"));
    for key in [20, 20 + insert_count / 2, 20 + insert_count - 1] {
        assert_eq!(cluster.client(1).get(&item_path(key)).assert_status(200).body.len(), 10);
    }
    cluster.client(1).get(&item_path(20 + insert_count)).assert_status(404);

    // Workload d (read latest) reads the inserted items, and supplies sort keys where the table
    // needs them.
    let report = run_benchmark(
        &cluster,
        "--table sorted --keys 20 --connections 3 --seconds 1 --workload d --r 1",
        20,
    );
    assert!(outcome_count(&report, "read", "ok") > 0, "{report}");
    assert_eq!(report["config"]["query"], "?r=1");
    cluster.client(2).get("/v1/tables/sorted/items/bench-0/019").assert_status(200);
}

#[test]
fn open_loop_accounts_for_every_scheduled_request() {
    let cluster = shared_cluster();
    let report = run_benchmark(
        &cluster,
        "--table paced --keys 20 --connections 4 --seconds 1 --workload b --rate 200 --arrivals even",
        1,
    );
    let scheduled_count = as_count(&report["open_loop"]["due"]);
    assert_eq!(scheduled_count, 200);
    assert!(report["open_loop"]["waited_us"]["p50"].is_u64(), "{report}");
    // At a rate far beyond the capacity of one connection, the report counts the unsent requests.
    let report = run_benchmark(
        &cluster,
        "--table paced --no-load --keys 20 --connections 1 --seconds 1 --workload c --rate 1000000",
        1,
    );
    let unsent = &report["open_loop"]["unsent"];
    assert!(as_count(&unsent["backlog_full"]) > 0, "{unsent}");
    assert!(as_count(&unsent["not_before_the_end"]) > 0, "{unsent}");
    assert!(report["notes"].to_string().contains("were not sent"));
}

#[test]
fn blind_writes_create_siblings_and_read_modify_write_does_not() {
    let cluster = shared_cluster();
    // On a slow machine, one connection needs a longer run to complete enough operations.
    let run = |args: &str| {
        let args = format!("{args} --keys 5 --connections 1 --workload rmw");
        let run_for = |seconds| run_benchmark(&cluster, &format!("{args} --seconds {seconds}"), 1);
        let mut reports = [1, 4, 16, 64].into_iter().map(run_for);
        reports.find(|report| as_count(&report["total"]["count"]) >= 60).expect("60 operations")
    };
    let report = run("--table torn --conflicts 0.5");
    let conflicts = outcome_count(&report, "read_modify_write", "siblings");
    assert!(conflicts > 0, "{report}");
    let report = run("--table whole");
    assert_eq!(outcome_count(&report, "read_modify_write", "siblings"), 0);
    assert!(outcome_count(&report, "read_modify_write", "ok") > 0, "{report}");
    let read = |key| cluster.client(0).get(&item_url("whole", format!("bench-{key}")));
    assert!((0..5).all(|key| read(key).status == 200));
}

fn interrupt(child: &Child) {
    signals::signal(child, "INT");
}

#[test]
fn interrupted_benchmark_prints_partial_report() {
    let cluster = shared_cluster();
    load_items(&cluster, "--table stopped --keys 1");
    let path = item_url("stopped", "bench-0");
    let before = cluster.client(0).get(&path).assert_status(200).header("etag").map(str::to_owned);
    let mut child = bench_command(
        &servers(&cluster),
        "--table stopped --keys 1 --connections 1 --seconds 3600 --workload rmw --json",
    )
    .stdout(Stdio::piped())
    .spawn()
    .expect("run command");
    wait_until("something has been measured", || {
        let response = cluster.client(0).get(&path);
        response.header("etag").map(str::to_owned) != before
    });
    interrupt(&child);
    assert!(wait_for_child(&mut child).success());
    let output = child.wait_with_output().expect("its output");
    let report: Value = serde_json::from_slice(&output.stdout).expect("one JSON document");
    assert_counts_consistent(&report);
    assert_eq!(report["ended_early"], true);
    assert!(as_count(&report["total"]["count"]) > 0);
    assert!(report["seconds"].as_f64().is_some_and(|seconds| seconds < 3_000.0));
}

#[test]
fn text_report_and_svg_plot_are_well_formed() {
    let cluster = shared_cluster();
    let file = cluster.dir().join("plot.svg");
    let args = format!(
        "--table empty --keys 10 --connections 2 --seconds 1 --workload a --pids {} --plot {}",
        std::process::id(),
        file.display()
    );
    let server = cluster.nodes[0].address();
    let text = eventually("both operations were measured", || {
        let output = bench_output(&server, &args);
        let message = String::from_utf8_lossy(&output.stderr);
        if message.contains("no operation started") {
            return Err(message.into_owned());
        }
        assert!(output.status.success(), "{output:?}");
        assert!(message.is_empty(), "unexpected progress output without a terminal: {output:?}");
        let text = String::from_utf8(output.stdout).expect("text");
        if text.contains("\n read ") && text.contains("\n update ") { Ok(text) } else { Err(text) }
    });
    for message in [
        "workload a: half reads, half updates",
        "10 keys, zipfian",
        "p99.9",
        "per operation",
        "servers",
        "only 1 of 3 nodes received requests",
    ] {
        assert!(text.contains(message), "{message:?} is not in\n{text}");
    }
    let svg = std::fs::read_to_string(&file).expect("read plot");
    assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n"));
    for expected in [">\nupdate\n<", "p99 latency", "Operations per second"] {
        assert!(svg.contains(expected), "{expected:?} is not in\n{svg}");
    }
    assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
}

#[test]
fn invalid_options_are_reported_before_measuring() {
    let cluster = shared_cluster();
    let server = cluster.nodes[0].address();
    let unused_address = format!("127.0.0.1:{}", free_port());
    let one_down = format!("{server},{unused_address}");
    for (server, args, code, expected) in [
        (&server, "--table nothing", 3, "kinfold table list"),
        (&unused_address, "--table empty", 5, "cannot connect"),
        (&one_down, "--table empty", 5, "cannot connect"),
        (&server, "--table counters", 2, "accepts operations only"),
        (&server, "--table small", 3, "without --no-load first"),
        (&server, "--table small --value-bytes 2000", 2, "--max-value-bytes 2000"),
        (&server, "--table empty --load-only", 2, "--plot"),
        (&server, "--table small --pids 4294967295", 2, "pgrep"),
        (&server, "--table small --plot /nowhere/plot.svg", 1, "/nowhere/plot.svg"),
        (&server, "--table small --rate 0", 2, "above 0"),
        (&server, "--table small --conflicts 2", 2, "from 0 to 1"),
        (&server, "--table small --load-only --no-load", 2, "cannot be used with"),
        (&server, "--table small --arrivals even", 2, "--rate"),
        (&server, "--table small --keys 0", 2, "--keys"),
        (&server, "--keys 1", 2, "--table"),
        (&"ftp://x".to_owned(), "--table small", 2, "not a valid endpoint"),
    ] {
        // Add the flags that two of the cases need to trigger their error.
        let extra_args = match expected {
            "without --no-load first" => " --no-load",
            "--plot" => " --plot /nowhere/plot.svg",
            _ => "",
        };
        let output = bench_output(server, &format!("{args}{extra_args}"));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{args}: {stderr}");
        assert_eq!(stderr.lines().count(), 1, "{args}: {stderr}");
        assert!(stderr.contains(expected), "{args}: {expected:?} is not in {stderr}");
        assert!(output.stdout.is_empty(), "{args}");
    }
    cluster.client(0).get(&item_url("small", "bench-0")).assert_status(404);
}
