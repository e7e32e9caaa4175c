//! Tests `kinfold table copy`, which converts an eventual table to a strict one, under traffic and
//! with a node temporarily down.

use std::collections::BTreeMap;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use super::*;

const KEYS: u64 = 40;

/// Runs a CLI command with all nodes as endpoints.
fn kinfold(cluster: &Cluster, arguments: &[&str]) -> Output {
    let endpoints: Vec<String> = cluster.nodes.iter().map(Node::endpoint).collect();
    let mut command = Command::new(KINFOLD);
    command.args(arguments).env("KINFOLD_ENDPOINT", endpoints.join(","));
    command.output().expect("it runs")
}

/// Runs `kinfold table copy` and asserts its exit code. Returns the JSON report and stderr.
#[track_caller]
fn copy(cluster: &Cluster, code: i32, from: &str, to: &str, more: &[&str]) -> (Value, String) {
    let arguments = ["table", "copy", from, to, "--consistency", "strict", "--json"];
    let output = kinfold(cluster, &[&arguments[..], more].concat());
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    let answer = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (answer, String::from_utf8_lossy(&output.stderr).into_owned())
}

/// For each key, the lowest and highest value consistent with the writer's responses.
type Bounds = BTreeMap<String, (u64, u64)>;

/// Writes increasing numbers until the table rejects writes as `moved`.
fn write(node: &Http, writer: u64, written: &AtomicU64) -> Bounds {
    let mut bounds = Bounds::new();
    for number in 1.. {
        let key = format!("{writer}-{}", number % KEYS);
        let (least, most) = bounds.entry(key.clone()).or_default();
        let reply = node.put(&item("notes", &key), number.to_string());
        match reply.status.as_u16() {
            204 => (*least, *most) = (number, number),
            503 if reply.problem().code == "moved" => return bounds,
            _ => *most = number,
        }
        written.fetch_add(1, Ordering::Relaxed);
    }
    unreachable!("the table moves")
}

/// Increments a counter until the table has moved. Returns the minimum and maximum number of
/// applied increments.
fn count(node: &Http, writer: u64) -> (u64, u64) {
    let path = format!("{}/operations", item("hits", "all"));
    let mut done = 0;
    // True if an attempt at the current increment may have been applied.
    let mut is_open = false;
    loop {
        let name = format!("{writer}-{done}");
        let add = Request::post(&path, r#"{"add":1}"#);
        let reply = node.send(with(add, "idempotency-key", &name));
        match reply.status.as_u16() {
            200 => (done, is_open) = (done + 1, false),
            503 if reply.problem().code == "moved" => return (done, done + u64::from(is_open)),
            _ => is_open = true,
        }
    }
}

#[test]
fn nothing_is_lost_while_a_table_becomes_strict_and_a_node_dies() {
    let tables =
        "[tables.notes]\nreconciler = \"lww\"\n\n[tables.hits]\nreconciler = \"pn-counter\"\n";
    let cluster = Cluster::start(3, Plan::with(tables));
    let written = AtomicU64::new(0);
    let (notes, hits) = thread::scope(|scope| {
        let (cluster, written) = (&cluster, &written);
        let writers = [0, 1].map(|at| {
            let node = cluster.at(at as usize);
            let notes = scope.spawn(move || write(node, at, written));
            (notes, scope.spawn(move || count(node, at)))
        });
        let go_on = || {
            let before = written.load(Ordering::Relaxed);
            until("clients write", || written.load(Ordering::Relaxed) > before + 100);
        };
        go_on();
        copy(cluster, 0, "notes", "firm", &[]);
        cluster.at(0).get(&item("firm", "0-1")).refused(503, "not_ready");
        cluster.nodes[2].kill9();
        cluster.wait_seen(0, 2, false);
        cluster.wait_seen(1, 2, false);
        go_on();
        // Switching fails while a node is down, because that node could accept writes to the old
        // table when it restarts.
        let (_, said) = copy(cluster, 5, "notes", "firm", &["--switch"]);
        assert!(said.contains("c is away"), "{said}");
        go_on();
        cluster.restart(2);
        cluster.wait_seen(0, 2, true);
        cluster.wait_seen(1, 2, true);
        for (from, to) in [("notes", "firm"), ("hits", "sums")] {
            eventually("the table has moved", || {
                let arguments = ["table", "copy", from, to, "--consistency", "strict", "--switch"];
                let output = kinfold(cluster, &arguments);
                match output.status.code() {
                    Some(0) => Ok(()),
                    // Retry until the writes made during the outage have reached all replicas.
                    Some(5) => Err(format!("{output:?}")),
                    _ => panic!("{output:?}"),
                }
            });
        }
        let mut all = (Bounds::new(), (0, 0));
        for (notes, hits) in writers {
            all.0.extend(notes.join().expect("a writer"));
            let (least, most) = hits.join().expect("a writer");
            all.1 = (all.1.0 + least, all.1.1 + most);
        }
        all
    });
    for (key, (least, most)) in &notes {
        let reply = cluster.at(2).get(&item("firm", key));
        let number = match reply.status.as_u16() {
            404 => 0,
            _ => reply.is(200).text().parse::<u64>().expect("a number"),
        };
        assert!((*least..=*most).contains(&number), "{key}: {number}, and {least} to {most}");
    }
    let sum = cluster.at(2).get(&item("sums", "all")).is(200).text();
    let sum: u64 = sum.parse().expect("a number");
    assert!((hits.0..=hits.1).contains(&sum), "{sum}, and {hits:?}");
    // Every node rejects writes to the old table, even after a restart.
    cluster.nodes[2].kill9();
    cluster.restart(2);
    for node in 0..3 {
        let refused = cluster.at(node).put(&item("notes", "late"), "x");
        assert_eq!(refused.document()["moved_to"], "firm");
        refused.refused(503, "moved");
        cluster.at(node).put(&item("firm", "late"), "x").is(204);
    }
}

#[test]
fn items_go_over_as_they_are_and_conflicts_are_listed() {
    let tables = "[tables.papers]\nn = 1\nsort_keys = true\n\n\
                  [tables.carts]\nn = 1\nreconciler = \"or-cart\"\n";
    let cluster = Cluster::start(1, Plan::with(tables));
    let node = cluster.at(0);
    let path = |table: &str, sort: &[u8]| {
        kinfold_client::path::item_path(table, "ü/ %".as_bytes(), Some(sort))
    };
    let page = Request::put(path("papers", b"\xff"), "<p>").content_type("text/html");
    node.send(page.expect("a type")).is(204);
    let large = vec![7; 1 << 20];
    node.put(&path("papers", b"large"), large.clone()).is(204);
    let brief = format!("{}?expires=1h", path("papers", b"brief"));
    node.put(&brief, "soon").is(204);
    node.put(&path("papers", b"gone"), "x").is(204);
    for value in ["one", "two"] {
        node.put(&path("papers", b"both"), value).is(204);
    }
    // Siblings must be resolved before the switch can succeed.
    let (answer, said) = copy(&cluster, 4, "papers", "files", &["--switch"]);
    let conflict = &answer["conflicts"][0];
    assert!(conflict["name"].as_str().expect("a name").ends_with("/both"), "{answer}");
    assert!(said.contains("settle them in papers"), "{said}");
    let seen = node.get(&path("papers", b"both")).is(300).token();
    node.put_with(&path("papers", b"both"), "three", &seen).is(204);
    node.delete(&path("papers", b"gone")).is(204);
    let (answer, _) = copy(&cluster, 0, "papers", "files", &["--switch"]);
    assert_eq!(
        (&answer["items"], &answer["resumed"], &answer["switched"]),
        (&json!(4), &json!(true), &json!(true)),
        "{answer}"
    );
    let read = |sort: &[u8]| node.get(&path("files", sort));
    let page = read(b"\xff").is(200);
    assert_eq!((page.text(), page.header("content-type")), ("<p>".to_owned(), Some("text/html")));
    assert_eq!(read(b"large").is(200).body[..], large[..]);
    assert_eq!(read(b"both").is(200).text(), "three");
    read(b"gone").refused(404, "not_found");
    let ends = |table| {
        let reply = node.get(&path(table, b"brief")).is(200);
        reply.header("kinfold-expires").map(str::to_owned)
    };
    assert!(ends("files").is_some());
    assert_eq!(ends("files"), ends("papers"));

    // The old table stays readable, and rejects writes with the name of the new table.
    let put =
        json!({"put": {"table": "papers", "partition_key": "a", "sort_key": "b", "value": 1}});
    let batch = json!({ "requests": [put] }).to_string();
    node.post("/v1/batch", batch).refused(503, "moved");
    node.delete(&path("papers", b"both")).refused(503, "moved");
    let listed = kinfold(&cluster, &["table", "list"]);
    let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
    assert!(listed.contains("moved to") && listed.contains("files"), "{listed}");
    assert_eq!(copy(&cluster, 0, "papers", "files", &["--switch"]).0["switched"], true);
    let back = kinfold(&cluster, &["table", "set", "papers", "--moved-to", ""]);
    assert!(back.status.success(), "{back:?}");
    node.put(&path("papers", b"again"), "x").is(204);
    let (_, said) = copy(&cluster, 1, "papers", "files", &[]);
    assert!(said.contains("there is a table files with items"), "{said}");

    // CRDT states are copied, so operations continue from them.
    let fig = |table: &str, operation: Value| node.operate(&item(table, "ann"), operation);
    fig("carts", json!({"add": "fig", "quantity": 2}));
    copy(&cluster, 0, "carts", "baskets", &["--switch"]);
    assert_eq!(fig("baskets", json!({"add": "fig"})), json!({"fig": 3}));
}
