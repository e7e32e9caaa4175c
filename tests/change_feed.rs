//! Tests the change feed on real server processes.

use std::collections::BTreeMap;
use std::future::IntoFuture;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::http::{runtime, with_header};
use crate::common::{
    Cluster, ClusterConfig, ResponseExt, eventually, item_url, wait_for_response, wait_until,
};
use kinfold_client::{Changes, Client, Found, Request};
use serde_json::{Value, json};

const TABLE_CONFIG: &str = "exchange_interval = \"1s\"

[tables.carts]
changes = \"1d\"
reconciler = \"cart-union\"

[tables.sessions]
changes = \"1d\"
reconciler = \"lww\"

[tables.raw]
";

const CARTS_FEED_PATH: &str = "/v1/tables/carts/changes";

/// Requests one page of a change feed. Returns the changed items and the next cursor.
fn poll_changes(cluster: &Cluster, node: usize, path: &str, cursor: &str) -> (Vec<Value>, String) {
    let path = format!("{path}?cursor={cursor}");
    let response = cluster.client(node).get(&path).assert_status(200).json_body();
    let items = response["items"].as_array().expect("items").clone();
    (items, response["cursor"].as_str().expect("a cursor").to_owned())
}

#[test]
fn change_feed_returns_current_item_state() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.client(0).put(&item_url("carts", "old"), "{}").assert_status(204);
    let (initial_items, start_cursor) = poll_changes(&cluster, 0, CARTS_FEED_PATH, "");
    assert_eq!(initial_items, [] as [Value; 0], "a feed without a cursor starts at the present");
    // Write concurrently through two nodes, and read the feed from a third.
    let alice = item_url("carts", "alice");
    cluster.client(0).put(&alice, r#"{"apple":1}"#).assert_status(204);
    cluster.client(1).put(&alice, r#"{"pear":2}"#).assert_status(204);
    cluster.client(1).put(&item_url("carts", "bob"), "{}").assert_status(204);
    cluster.client(1).delete(&item_url("carts", "bob")).assert_status(204);
    let mut carts = BTreeMap::new();
    let mut cursor = start_cursor.clone();
    eventually("the feed has the merged cart and the deletion", || {
        let (items, next) = poll_changes(&cluster, 2, CARTS_FEED_PATH, &cursor);
        cursor = next;
        carts.extend(items.into_iter().map(|item| {
            let key = item["partition_key"].as_str().expect("a key").to_owned();
            (key, item)
        }));
        let is_merged = |cart: &Value| cart["value"] == r#"{"apple":1,"pear":2}"#;
        let is_done = carts.get("alice").is_some_and(is_merged)
            && carts.get("bob").is_some_and(|cart| cart["deleted"] == true);
        is_done.then_some(()).ok_or_else(|| format!("{carts:?}"))
    });
    assert_eq!(carts.len(), 2, "{carts:?}");
    assert_eq!(carts["bob"].get("value"), None);
    // The latest cursor returns no duplicates, and `start` replays everything.
    assert_eq!(poll_changes(&cluster, 2, CARTS_FEED_PATH, &cursor).0, [] as [Value; 0]);
    assert_eq!(poll_changes(&cluster, 1, CARTS_FEED_PATH, "start").0.len(), 3);

    // An item's expiry appears in the feed within a minute.
    let (_, initial_cursor) = poll_changes(&cluster, 0, "/v1/tables/sessions/changes", "");
    let session = format!("{}?expires=1s", item_url("sessions", "s"));
    let put_response = cluster.client(0).put(&session, "x").assert_status(204);
    let mut cursor = initial_cursor;
    wait_until("the session has expired", || {
        let (items, next) = poll_changes(&cluster, 1, "/v1/tables/sessions/changes", &cursor);
        cursor = next;
        let expired_item = items.iter().find(|item| item["expired"] == true);
        expired_item.is_some_and(|item| {
            let context = item["context"].as_str();
            assert_ne!(context, put_response.context(), "expiry must change the context");
            item["deleted"] == true && item["partition_key"] == "s"
        })
    });
}

#[test]
fn invalid_change_feed_requests_are_rejected() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let http = cluster.client(0);
    let response = http.get("/v1/tables/raw/changes").assert_status(409).json_body();
    assert_eq!(response["code"], "no_changes_kept");
    let detail = response["detail"].as_str().expect("a detail");
    assert!(detail.contains("kinfold table set raw --changes 7d"), "{detail}");
    http.get("/v1/tables/none/changes").assert_status(404);
    let (_, cursor) = poll_changes(&cluster, 0, CARTS_FEED_PATH, "");
    let wrong_table_path = format!("/v1/tables/sessions/changes?cursor={cursor}");
    assert_eq!(
        http.get(&wrong_table_path).assert_status(400).json_body()["code"],
        "invalid_cursor"
    );
    for bad_query in ["cursor=x", "limit=1001", "limit=-1", "wait=30", "wait=2m", "since=1"] {
        http.get(&format!("{CARTS_FEED_PATH}?{bad_query}")).assert_status(400);
    }
    let empty = http.get(&format!("{CARTS_FEED_PATH}?cursor=start&limit=0")).assert_status(200);
    assert_eq!(empty.json_body()["items"], json!([]));
    // `limit` bounds the page size, and the cursor returns the remaining changes.
    for number in 0..5 {
        http.put(&item_url("carts", format!("{number}")), "{}").assert_status(204);
    }
    let mut path = format!("{CARTS_FEED_PATH}?limit=2&cursor=start");
    let mut counts = Vec::new();
    while counts.last() != Some(&0) {
        let response = http.get(&path).assert_status(200).json_body();
        counts.push(response["items"].as_array().expect("items").len());
        let cursor = response["cursor"].as_str().expect("a cursor");
        path = format!("{CARTS_FEED_PATH}?limit=2&cursor={cursor}");
    }
    assert_eq!(counts.iter().sum::<usize>(), 5);
    // Disabling and re-enabling the change feed invalidates old cursors.
    let patch_table = |value: Value| {
        let request = Request::new(hyper::Method::PATCH, "/v1/tables/carts");
        let request = request.body(value.to_string());
        with_header(request, "content-type", "application/json")
    };
    let (_, cursor) = poll_changes(&cluster, 0, CARTS_FEED_PATH, "");
    http.send(patch_table(json!({"changes": null}))).assert_status(200);
    http.get(CARTS_FEED_PATH).assert_status(409);
    http.put(&item_url("carts", "unnoticed"), "{}").assert_status(204);
    http.send(patch_table(json!({"changes": "2h"}))).assert_status(200);
    wait_for_response(200, || http.get(CARTS_FEED_PATH));
    // Retry until the cursor is rejected: the request may reach a replica that does not yet know
    // that the change feed was disabled.
    let expired_response =
        wait_for_response(410, || http.get(&format!("{CARTS_FEED_PATH}?cursor={cursor}")));
    assert_eq!(expired_response.json_body()["code"], "cursor_expired");
}

/// A downstream copy of a table, such as a search index or cache, maintained from the change feed.
#[derive(Default)]
struct TableMirror(BTreeMap<Vec<u8>, Vec<u8>>);

impl TableMirror {
    fn apply_changes(&mut self, changes: Changes) -> String {
        for change in changes.items {
            let key = change.key.partition().to_vec();
            match change.item.found {
                Found::Value(value) => self.0.insert(key, value.bytes.to_vec()),
                Found::Absent => self.0.remove(&key),
                Found::Siblings(_) => panic!("the table has a reconciler"),
            };
        }
        changes.cursor
    }
}

#[test]
fn mirror_stays_in_sync_across_node_failures() {
    const ITEM_COUNT: usize = 200;
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let client = Client::new(&cluster.seeds().join(",")).expect("endpoints");
    let table = client.table("sessions");
    let runtime = runtime();
    let mut mirror = TableMirror::default();
    let first = runtime.block_on(table.changes().into_future());
    let first = first.expect("the change feed is enabled");
    let mut cursor = mirror.apply_changes(first);
    let mut poll = |mirror: &mut TableMirror| {
        let changes = table.changes().since(&cursor).wait("1s");
        let changes = runtime.block_on(changes.into_future());
        let changes = changes.expect("a replica serves the change feed");
        let count = changes.items.len();
        cursor = mirror.apply_changes(changes);
        count
    };
    // Write every item in three rounds; the last round deletes every third item instead.
    for round in 0..3 {
        for number in 0..ITEM_COUNT {
            let path = item_url("sessions", format!("{number}"));
            let node = if round == 1 { 1 } else { number % 3 };
            if round == 2 && number % 3 == 0 {
                cluster.client(node).delete(&path).assert_status(204)
            } else {
                cluster.client(node).put(&path, format!("{round}")).assert_status(204)
            };
            if number % 50 == 0 {
                poll(&mut mirror);
            }
        }
        match round {
            // Kill the node that has been serving the feed. It later restarts with its data.
            0 => cluster.nodes[0].kill9(),
            // Restart the first node, and wipe the disk of another.
            1 => {
                cluster.restart(0);
                cluster.wait_for_peer_status(1, 0, true);
                cluster.nodes[2].kill9();
                cluster.nodes[2].wipe_data();
                cluster.restart(2);
                cluster.wait_for_peer_status(1, 2, true);
                cluster.wait_healthy();
            }
            _ => {}
        }
    }
    let expected = (0..ITEM_COUNT).filter(|number| number % 3 > 0);
    let expected = expected.map(|number| (number.to_string().into_bytes(), b"2".to_vec()));
    let expected: BTreeMap<_, _> = expected.collect();
    wait_until("the mirror matches the table", || {
        poll(&mut mirror);
        mirror.0 == expected
    });
}

#[test]
fn streaming_feed_emits_cursor_checkpoints() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let client = Client::new(&cluster.nodes[0].endpoint()).expect("an endpoint");
    // A stream with `limit=0` is rejected, because it would emit cursors in a busy loop.
    let zero_limit_request = Request::get(CARTS_FEED_PATH).query("limit", "0");
    let zero_limit_request = with_header(zero_limit_request, "accept", "application/x-ndjson");
    cluster.client(0).send(zero_limit_request).assert_error(400, "bad_request");
    let (started_tx, started_rx) = std::sync::mpsc::channel();
    let done = tokio::sync::Notify::new();
    let mut lines: Vec<Value> = Vec::new();
    let request = with_header(Request::get(CARTS_FEED_PATH), "accept", "application/x-ndjson");
    let stream = client.lines(request, Duration::from_secs(60), |line| {
        lines.push(serde_json::from_slice(line).expect("JSON"));
        let is_checkpoint = |line: &Value| line["cursor"].is_string();
        let items = lines.iter().filter(|line| !is_checkpoint(line)).count();
        match &lines[..] {
            [_] => started_tx.send(()).expect("the writer thread is waiting"),
            // An idle stream keeps emitting its cursor.
            [.., previous, latest]
                if items == 3 && is_checkpoint(previous) && is_checkpoint(latest) =>
            {
                done.notify_one()
            }
            _ => {}
        }
    });
    std::thread::scope(|scope| {
        let cluster = &cluster;
        scope.spawn(move || {
            started_rx.recv().expect("the stream starts");
            for number in 0..3 {
                cluster
                    .client(1)
                    .put(&item_url("carts", format!("{number}")), "{}")
                    .assert_status(204);
            }
        });
        runtime().block_on(async {
            tokio::select! {
                result = stream => panic!("the stream ended unexpectedly: {result:?}"),
                () = done.notified() => {}
            }
        });
    });
    let last = lines.last().expect("a line")["cursor"].as_str();
    let (remaining_changes, _) =
        poll_changes(&cluster, 2, CARTS_FEED_PATH, last.expect("the last line is a cursor"));
    assert_eq!(remaining_changes, [] as [Value; 0]);
}

/// Runs the Python example from docs/change-feed.md verbatim while a node is killed.
#[test]
fn documented_index_example_survives_node_failure() {
    const INDEX_SCRIPT: &str = "
import sys
class Index:
    def __init__(self): self.items = {}
    def put(self, key, item): self.items[key] = item['value']
    def delete(self, key): self.items.pop(key, None)
    def save(self, cursor): print(json.dumps(self.items, sort_keys=True), flush=True)
follow('sessions', None, Index())
";
    let page = include_str!("../docs/change-feed.md");
    let (_, script) = page.split_once("```python\n").expect("a program");
    let (script, _) = script.split_once("```").expect("closing code fence");
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let mut script = format!("{script}{INDEX_SCRIPT}");
    for (node, port) in cluster.nodes.iter().zip(["8101", "8102", "8103"]) {
        script = script.replace(&format!("http://127.0.0.1:{port}"), &node.endpoint());
    }
    let put = |node: usize, key: &str, value: &str| {
        let request = Request::put(item_url("sessions", key), value.to_owned());
        let request = with_header(request, "content-type", "application/json");
        cluster.client(node).send(request).assert_status(204);
    };
    put(0, "before", "1");
    let mut python = Command::new("python3")
        .args(["-c", &script])
        .stdout(Stdio::piped())
        .spawn()
        .expect("run python3");
    crate::common::kill_on_exit(&python);
    let lines = BufReader::new(python.stdout.take().expect("a pipe")).lines();
    let mut output_lines = lines.map(|line| line.expect("text"));
    let mut expect_line =
        |expected: &str| assert!(output_lines.any(|line| line == expected), "{expected}");
    put(1, "alice", r#"{"cart":2}"#);
    expect_line(r#"{"alice": {"cart": 2}, "before": 1}"#);
    cluster.nodes[0].kill9();
    put(1, "bob", "3");
    cluster.client(2).delete(&item_url("sessions", "alice")).assert_status(204);
    expect_line(r#"{"before": 1, "bob": 3}"#);
    python.kill().expect("kill process");
    crate::common::cancel_kill_on_exit(&python);
    python.wait().expect("wait for process");
}
