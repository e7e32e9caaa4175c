//! Tests `kinfold table copy`, which converts an eventual table to a strict one, under traffic and
//! with a node temporarily down.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use super::*;
use crate::common::{CommandOutput, cli_command, output_of, wait_for_more};

const KEYS_PER_WRITER: u64 = 40;

/// Runs a CLI command with all nodes as endpoints.
fn run_cli(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    let endpoints: Vec<String> = cluster.nodes.iter().map(Node::endpoint).collect();
    output_of(&mut cli_command(&endpoints.join(","), arguments))
}

/// Runs `kinfold table copy` and asserts its exit code. Returns the JSON report and stderr.
#[track_caller]
fn copy_table(
    cluster: &Cluster,
    code: i32,
    from: &str,
    to: &str,
    extra_args: &[&str],
) -> (Value, String) {
    let arguments = ["table", "copy", from, to, "--consistency", "strict", "--json"];
    let output = run_cli(cluster, &[&arguments[..], extra_args].concat()).assert_code_only(code);
    (serde_json::from_slice(&output.stdout).unwrap_or_default(), output.stderr)
}

/// For each item key, the range of values that the item may hold: from the last acknowledged write
/// to the last write that may have been applied.
type ValueBounds = BTreeMap<String, (u64, u64)>;

/// Writes increasing numbers until the table rejects writes as `moved`.
fn write_until_moved(node: &HttpClient, writer: u64, write_count: &AtomicUsize) -> ValueBounds {
    let mut bounds = ValueBounds::new();
    for number in 1.. {
        let key = format!("{writer}-{}", number % KEYS_PER_WRITER);
        let (min, max) = bounds.entry(key.clone()).or_default();
        let response = node.put(&item_url("notes", &key), number.to_string());
        match response.status.as_u16() {
            204 => (*min, *max) = (number, number),
            503 if response.problem().code == "moved" => return bounds,
            _ => *max = number,
        }
        write_count.fetch_add(1, Ordering::Relaxed);
    }
    unreachable!("the table moves")
}

/// Increments a counter until the table has moved. Returns the minimum and maximum number of
/// applied increments.
fn increment_until_moved(node: &HttpClient, writer: u64) -> (u64, u64) {
    let path = format!("{}/operations", item_url("hits", "all"));
    let mut acknowledged_count = 0;
    // True if an attempt at the current increment may have been applied.
    let mut is_indeterminate = false;
    loop {
        let name = format!("{writer}-{acknowledged_count}");
        let add = Request::post(&path, r#"{"add":1}"#);
        let response = node.send(with_header(add, "idempotency-key", &name));
        match response.status.as_u16() {
            200 => (acknowledged_count, is_indeterminate) = (acknowledged_count + 1, false),
            503 if response.problem().code == "moved" => {
                return (acknowledged_count, acknowledged_count + u64::from(is_indeterminate));
            }
            _ => is_indeterminate = true,
        }
    }
}

#[test]
fn conversion_to_strict_loses_no_writes_despite_node_failure() {
    let tables =
        "[tables.notes]\nreconciler = \"lww\"\n\n[tables.hits]\nreconciler = \"pn-counter\"\n";
    let cluster = Cluster::start(3, ClusterConfig::from_toml(tables));
    let write_count = AtomicUsize::new(0);
    let (notes, hits) = thread::scope(|scope| {
        let (cluster, write_count) = (&cluster, &write_count);
        let writers = [0, 1].map(|index| {
            let node = cluster.client(index as usize);
            let notes = scope.spawn(move || write_until_moved(node, index, write_count));
            (notes, scope.spawn(move || increment_until_moved(node, index)))
        });
        let wait_for_writes = || wait_for_more(write_count, 100);
        wait_for_writes();
        copy_table(cluster, 0, "notes", "firm", &[]);
        cluster.client(0).get(&item_url("firm", "0-1")).assert_error(503, "not_ready");
        cluster.nodes[2].kill9();
        cluster.wait_for_peer_status(0, 2, false);
        cluster.wait_for_peer_status(1, 2, false);
        wait_for_writes();
        // `table copy --switch` fails while a node is down, because that node could accept writes
        // to the old table when it restarts.
        let (_, stderr) = copy_table(cluster, 5, "notes", "firm", &["--switch"]);
        assert!(stderr.contains("c is down"), "{stderr}");
        wait_for_writes();
        cluster.restart(2);
        cluster.wait_for_peer_status(0, 2, true);
        cluster.wait_for_peer_status(1, 2, true);
        for (from, to) in [("notes", "firm"), ("hits", "sums")] {
            eventually("the table has moved", || {
                let arguments = ["table", "copy", from, to, "--consistency", "strict", "--switch"];
                let output = run_cli(cluster, &arguments);
                match output.code {
                    Some(0) => Ok(()),
                    // Retry until the writes made during the outage have reached all replicas.
                    Some(5) => Err(output.stderr),
                    _ => panic!("{}", output.stderr),
                }
            });
        }
        let mut totals = (ValueBounds::new(), (0, 0));
        for (notes, hits) in writers {
            totals.0.extend(notes.join().expect("a writer"));
            let (min, max) = hits.join().expect("a writer");
            totals.1 = (totals.1.0 + min, totals.1.1 + max);
        }
        totals
    });
    for (key, (min, max)) in &notes {
        let response = cluster.client(2).get(&item_url("firm", key));
        let number = match response.status.as_u16() {
            404 => 0,
            _ => response.assert_status(200).text().parse::<u64>().expect("a number"),
        };
        assert!((*min..=*max).contains(&number), "{key}: {number}, and {min} to {max}");
    }
    let sum = cluster.client(2).get_text(&item_url("sums", "all"));
    let sum: u64 = sum.parse().expect("a number");
    assert!((hits.0..=hits.1).contains(&sum), "{sum}, and {hits:?}");
    // Every node rejects writes to the old table, even after a restart.
    cluster.nodes[2].kill9();
    cluster.restart(2);
    for node in 0..3 {
        let rejection = cluster.client(node).put(&item_url("notes", "late"), "x");
        assert_eq!(rejection.json_body()["moved_to"], "firm");
        rejection.assert_error(503, "moved");
        cluster.client(node).put(&item_url("firm", "late"), "x").assert_status(204);
    }
}

#[test]
fn copy_preserves_items_and_reports_conflicts() {
    let tables = "[tables.papers]\nn = 1\nsort_keys = true\n\n\
                  [tables.carts]\nn = 1\nreconciler = \"or-cart\"\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(tables));
    let node = cluster.client(0);
    let path = |table: &str, sort: &[u8]| {
        kinfold_client::path::item_path(table, "ü/ %".as_bytes(), Some(sort))
    };
    let page = Request::put(path("papers", b"\xff"), "<p>").content_type("text/html");
    node.send(page.expect("a type")).assert_status(204);
    let large_value = vec![7; 1 << 20];
    node.put(&path("papers", b"large"), large_value.clone()).assert_status(204);
    let expiring_path = format!("{}?expires=1h", path("papers", b"brief"));
    node.put(&expiring_path, "soon").assert_status(204);
    node.put(&path("papers", b"gone"), "x").assert_status(204);
    for value in ["one", "two"] {
        node.put(&path("papers", b"both"), value).assert_status(204);
    }
    // `table copy --switch` fails until the item's conflicting siblings are resolved.
    let (report, stderr) = copy_table(&cluster, 4, "papers", "files", &["--switch"]);
    let conflict = &report["conflicts"][0];
    assert!(conflict["name"].as_str().expect("a name").ends_with("/both"), "{report}");
    assert!(stderr.contains("fix them in papers"), "{stderr}");
    let context = node.get(&path("papers", b"both")).assert_status(300).context_token();
    node.put_with_context(&path("papers", b"both"), "three", &context).assert_status(204);
    node.delete(&path("papers", b"gone")).assert_status(204);
    let (report, _) = copy_table(&cluster, 0, "papers", "files", &["--switch"]);
    assert_eq!(
        (&report["items"], &report["resumed"], &report["switched"]),
        (&json!(4), &json!(true), &json!(true)),
        "{report}"
    );
    let read = |sort: &[u8]| node.get(&path("files", sort));
    let page = read(b"\xff").assert_status(200);
    assert_eq!((page.text(), page.header("content-type")), ("<p>".to_owned(), Some("text/html")));
    assert_eq!(read(b"large").assert_status(200).body[..], large_value[..]);
    assert_eq!(read(b"both").assert_status(200).text(), "three");
    read(b"gone").assert_error(404, "not_found");
    let expiry_header = |table| {
        let response = node.get(&path(table, b"brief")).assert_status(200);
        response.header("kinfold-expires").map(str::to_owned)
    };
    assert!(expiry_header("files").is_some());
    assert_eq!(expiry_header("files"), expiry_header("papers"));

    // The old table stays readable, but rejects writes with a `moved` error that names the new
    // table.
    let put =
        json!({"put": {"table": "papers", "partition_key": "a", "sort_key": "b", "value": 1}});
    let batch = json!({ "requests": [put] }).to_string();
    node.post("/v1/batch", batch).assert_error(503, "moved");
    node.delete(&path("papers", b"both")).assert_error(503, "moved");
    let listing = run_cli(&cluster, &["table", "list"]).text();
    assert!(listing.contains("moved to") && listing.contains("files"), "{listing}");
    assert_eq!(copy_table(&cluster, 0, "papers", "files", &["--switch"]).0["switched"], true);
    run_cli(&cluster, &["table", "set", "papers", "--moved-to", ""]).assert_exit_code(0);
    node.put(&path("papers", b"again"), "x").assert_status(204);
    let (_, stderr) = copy_table(&cluster, 1, "papers", "files", &[]);
    assert!(stderr.contains("table files already has items"), "{stderr}");

    // CRDT states are copied, so operations continue from them.
    let apply =
        |table: &str, operation: Value| node.apply_operation(&item_url(table, "ann"), operation);
    apply("carts", json!({"add": "fig", "quantity": 2}));
    copy_table(&cluster, 0, "carts", "baskets", &["--switch"]);
    assert_eq!(apply("baskets", json!({"add": "fig"})), json!({"fig": 3}));
}
