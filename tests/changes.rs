//! Tests the change feed on real server processes.

use std::collections::BTreeMap;
use std::future::IntoFuture;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::http::{runtime, with};
use crate::common::{Cluster, Expect, Plan, eventually, item, until};
use kinfold_client::{Changes, Client, Found, Request};
use serde_json::{Value, json};

const TABLES: &str = "exchange_interval = \"1s\"

[tables.carts]
changes = \"1d\"
reconciler = \"cart-union\"

[tables.sessions]
changes = \"1d\"
reconciler = \"lww\"

[tables.raw]
";

const CARTS: &str = "/v1/tables/carts/changes";

/// Requests one page of a change feed. Returns the changed items and the next cursor.
fn ask(cluster: &Cluster, node: usize, path: &str, cursor: &str) -> (Vec<Value>, String) {
    let path = format!("{path}?cursor={cursor}");
    let told = cluster.at(node).get(&path).is(200).document();
    let items = told["items"].as_array().expect("items").clone();
    (items, told["cursor"].as_str().expect("a cursor").to_owned())
}

#[test]
fn a_reader_is_told_what_items_are_now() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    cluster.at(0).put(&item("carts", "old"), "{}").is(204);
    let (none, begun) = ask(&cluster, 0, CARTS, "");
    assert_eq!(none, [] as [Value; 0], "it begins now");
    // Write concurrently through two nodes, and read the feed from a third.
    let alice = item("carts", "alice");
    cluster.at(0).put(&alice, r#"{"apple":1}"#).is(204);
    cluster.at(1).put(&alice, r#"{"pear":2}"#).is(204);
    cluster.at(1).put(&item("carts", "bob"), "{}").is(204);
    cluster.at(1).delete(&item("carts", "bob")).is(204);
    let mut carts = BTreeMap::new();
    let mut cursor = begun.clone();
    eventually("the cart is whole and the other one gone", || {
        let (items, next) = ask(&cluster, 2, CARTS, &cursor);
        cursor = next;
        carts.extend(items.into_iter().map(|item| {
            let key = item["partition_key"].as_str().expect("a key").to_owned();
            (key, item)
        }));
        let is_whole = |cart: &Value| cart["value"] == r#"{"apple":1,"pear":2}"#;
        let is_done = carts.get("alice").is_some_and(is_whole)
            && carts.get("bob").is_some_and(|cart| cart["deleted"] == true);
        is_done.then_some(()).ok_or_else(|| format!("{carts:?}"))
    });
    assert_eq!(carts.len(), 2, "{carts:?}");
    assert_eq!(carts["bob"].get("value"), None);
    // The latest cursor returns no duplicates, and `start` replays everything.
    assert_eq!(ask(&cluster, 2, CARTS, &cursor).0, [] as [Value; 0]);
    assert_eq!(ask(&cluster, 1, CARTS, "start").0.len(), 3);

    // An item's expiry appears in the feed within a minute.
    let (_, since) = ask(&cluster, 0, "/v1/tables/sessions/changes", "");
    let session = format!("{}?expires=1s", item("sessions", "s"));
    let written = cluster.at(0).put(&session, "x").is(204);
    let mut cursor = since;
    until("the session has ended", || {
        let (items, next) = ask(&cluster, 1, "/v1/tables/sessions/changes", &cursor);
        cursor = next;
        let ended = items.iter().find(|item| item["expired"] == true);
        ended.is_some_and(|item| {
            let context = item["context"].as_str();
            assert_ne!(context, written.context(), "it has changed");
            item["deleted"] == true && item["partition_key"] == "s"
        })
    });
}

#[test]
fn what_cannot_be_followed_is_told_in_words() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let http = cluster.at(0);
    let told = http.get("/v1/tables/raw/changes").is(409).document();
    assert_eq!(told["code"], "no_changes_kept");
    let advice = told["detail"].as_str().expect("a detail");
    assert!(advice.contains("kinfold table set raw --changes 7d"), "{advice}");
    http.get("/v1/tables/none/changes").is(404);
    let (_, cursor) = ask(&cluster, 0, CARTS, "");
    let other = format!("/v1/tables/sessions/changes?cursor={cursor}");
    assert_eq!(http.get(&other).is(400).document()["code"], "invalid_cursor");
    for wrong in ["cursor=x", "limit=1001", "limit=-1", "wait=30", "wait=2m", "since=1"] {
        http.get(&format!("{CARTS}?{wrong}")).is(400);
    }
    let empty = http.get(&format!("{CARTS}?cursor=start&limit=0")).is(200);
    assert_eq!(empty.document()["items"], json!([]));
    // `limit` bounds the page size, and the cursor returns the remaining changes.
    for number in 0..5 {
        http.put(&item("carts", format!("{number}")), "{}").is(204);
    }
    let mut path = format!("{CARTS}?limit=2&cursor=start");
    let mut counts = Vec::new();
    while counts.last() != Some(&0) {
        let told = http.get(&path).is(200).document();
        counts.push(told["items"].as_array().expect("items").len());
        let cursor = told["cursor"].as_str().expect("a cursor");
        path = format!("{CARTS}?limit=2&cursor={cursor}");
    }
    assert_eq!(counts.iter().sum::<usize>(), 5);
    // Disabling and re-enabling the change feed invalidates old cursors.
    let setting = |value: Value| {
        let request = Request::new(hyper::Method::PATCH, "/v1/tables/carts");
        let request = request.body(value.to_string());
        with(request, "content-type", "application/json")
    };
    let (_, cursor) = ask(&cluster, 0, CARTS, "");
    http.send(setting(json!({"changes": null}))).is(200);
    http.get(CARTS).is(409);
    http.put(&item("carts", "unnoticed"), "{}").is(204);
    http.send(setting(json!({"changes": "2h"}))).is(200);
    until("they are kept again", || http.get(CARTS).status.as_u16() == 200);
    // Retry, because the request may reach a primary that has not recorded the gap yet.
    let late = eventually("the cursor means nothing any more", || {
        let reply = http.get(&format!("{CARTS}?cursor={cursor}"));
        match reply.status.as_u16() {
            410 => Ok(reply),
            _ => Err(reply.text()),
        }
    });
    assert_eq!(late.document()["code"], "cursor_expired");
}

/// A downstream copy of a table, such as a search index or cache, maintained from the change feed.
#[derive(Default)]
struct Copy(BTreeMap<Vec<u8>, Vec<u8>>);

impl Copy {
    fn take(&mut self, changes: Changes) -> String {
        for change in changes.items {
            let key = change.key.partition().to_vec();
            match change.item.found {
                Found::Value(value) => self.0.insert(key, value.bytes.to_vec()),
                Found::Absent => self.0.remove(&key),
                Found::Siblings(_) => panic!("the table folds"),
            };
        }
        changes.cursor
    }
}

#[test]
fn a_copy_is_kept_in_step_while_nodes_die() {
    const ITEMS: usize = 200;
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let client = Client::new(&cluster.seeds().join(",")).expect("endpoints");
    let table = client.table("sessions");
    let runtime = runtime();
    let mut copy = Copy::default();
    let first = runtime.block_on(table.changes().into_future());
    let first = first.expect("it is kept");
    let mut cursor = copy.take(first);
    let mut step = |copy: &mut Copy| {
        let changes = table.changes().since(&cursor).wait("1s");
        let changes = runtime.block_on(changes.into_future());
        let changes = changes.expect("somebody keeps them");
        let count = changes.items.len();
        cursor = copy.take(changes);
        count
    };
    // Write every item in three rounds; the last round deletes every third item instead.
    for round in 0..3 {
        for number in 0..ITEMS {
            let path = item("sessions", format!("{number}"));
            let node = if round == 1 { 1 } else { number % 3 };
            match round == 2 && number % 3 == 0 {
                true => cluster.at(node).delete(&path).is(204),
                false => cluster.at(node).put(&path, format!("{round}")).is(204),
            };
            if number % 50 == 0 {
                step(&mut copy);
            }
        }
        match round {
            // Kill the node that has been serving the feed. It later restarts with its data.
            0 => cluster.nodes[0].kill9(),
            // Restart the first node, and wipe the disk of another.
            1 => {
                cluster.restart(0);
                cluster.wait_seen(1, 0, true);
                cluster.nodes[2].kill9();
                cluster.nodes[2].forget();
                cluster.restart(2);
                cluster.wait_seen(1, 2, true);
                cluster.settle();
            }
            _ => {}
        }
    }
    let expected = (0..ITEMS).filter(|number| number % 3 > 0);
    let expected = expected.map(|number| (number.to_string().into_bytes(), b"2".to_vec()));
    let expected: BTreeMap<_, _> = expected.collect();
    until("it has what the table has", || {
        step(&mut copy);
        copy.0 == expected
    });
}

#[test]
fn a_stream_says_where_it_is() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let client = Client::new(&cluster.nodes[0].endpoint()).expect("an endpoint");
    // A stream with `limit=0` is rejected, because it would emit cursors in a busy loop.
    let empty = Request::get(CARTS).query("limit", "0");
    let empty = with(empty, "accept", "application/x-ndjson");
    cluster.at(0).send(empty).refused(400, "bad_request");
    let (begins, begun) = std::sync::mpsc::channel();
    let done = tokio::sync::Notify::new();
    let mut lines: Vec<Value> = Vec::new();
    let request = with(Request::get(CARTS), "accept", "application/x-ndjson");
    let stream = client.lines(request, Duration::from_secs(60), |line| {
        lines.push(serde_json::from_slice(line).expect("JSON"));
        let is_mark = |line: &Value| line["cursor"].is_string();
        let items = lines.iter().filter(|line| !is_mark(line)).count();
        match &lines[..] {
            [_] => begins.send(()).expect("somebody writes"),
            // An idle stream keeps emitting its cursor.
            [.., one, other] if items == 3 && is_mark(one) && is_mark(other) => done.notify_one(),
            _ => {}
        }
    });
    std::thread::scope(|scope| {
        let cluster = &cluster;
        scope.spawn(move || {
            begun.recv().expect("it begins");
            for number in 0..3 {
                cluster.at(1).put(&item("carts", format!("{number}")), "{}").is(204);
            }
        });
        runtime().block_on(async {
            tokio::select! {
                ended = stream => panic!("it has no end: {ended:?}"),
                () = done.notified() => {}
            }
        });
    });
    let last = lines.last().expect("a line")["cursor"].as_str();
    let (rest, _) = ask(&cluster, 2, CARTS, last.expect("a mark at the end"));
    assert_eq!(rest, [] as [Value; 0]);
}

/// Runs the Python example from docs/changes.md verbatim while a node is killed.
#[test]
fn the_index_of_the_page_stays_in_step() {
    const INDEX: &str = "
import sys
class Index:
    def __init__(self): self.items = {}
    def put(self, key, item): self.items[key] = item['value']
    def delete(self, key): self.items.pop(key, None)
    def save(self, cursor): print(json.dumps(self.items, sort_keys=True), flush=True)
follow('sessions', None, Index())
";
    let page = include_str!("../docs/changes.md");
    let (_, program) = page.split_once("```python\n").expect("a program");
    let (program, _) = program.split_once("```").expect("its end");
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let mut program = format!("{program}{INDEX}");
    for (node, port) in cluster.nodes.iter().zip(["8101", "8102", "8103"]) {
        program = program.replace(&format!("http://127.0.0.1:{port}"), &node.endpoint());
    }
    let put = |node: usize, key: &str, value: &str| {
        let request = Request::put(item("sessions", key), value.to_owned());
        let request = with(request, "content-type", "application/json");
        cluster.at(node).send(request).is(204);
    };
    put(0, "before", "1");
    let mut python = Command::new("python3")
        .args(["-c", &program])
        .stdout(Stdio::piped())
        .spawn()
        .expect("python3 is there");
    crate::common::watch(&python);
    let lines = BufReader::new(python.stdout.take().expect("a pipe")).lines();
    let mut shown = lines.map(|line| line.expect("text"));
    let mut shows = |wanted: &str| assert!(shown.any(|line| line == wanted), "{wanted}");
    put(1, "alice", r#"{"cart":2}"#);
    shows(r#"{"alice": {"cart": 2}, "before": 1}"#);
    cluster.nodes[0].kill9();
    put(1, "bob", "3");
    cluster.at(2).delete(&item("sessions", "alice")).is(204);
    shows(r#"{"before": 1, "bob": 3}"#);
    python.kill().expect("it can be killed");
    crate::common::forget(&python);
    python.wait().expect("it ends");
}
