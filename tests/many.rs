//! Tests scans and batches on real nodes while nodes are killed and wiped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use crate::common::http::runtime;
use crate::common::{Cluster, Expect, Plan, StopWhenDropped, until};
use kinfold_client::{Answer, Ask, Client, Key};
use serde_json::json;

const TABLES: &str = "[tables.events]\nsort_keys = true\n\n[tables.raw]\n";

/// Number of items that exist throughout the test.
const KEPT: usize = 2_500;
/// Number of items that are repeatedly written and deleted during the scans.
const MOVED: usize = 60;

/// Creates a client with all nodes as endpoints.
fn client(cluster: &Cluster) -> Client {
    Client::new(&cluster.seeds().join(",")).expect("endpoints")
}

fn key(number: usize) -> Key {
    Key::sorted(format!("customer-{}", number % 3), format!("{number:05}"))
}

#[test]
fn a_list_is_whole_while_nodes_die_and_lose_their_disks() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let client = client(&cluster);
    let put =
        |number: usize| Ask::put("events", key(number), format!("{number}"), "application/json");
    let asks: Vec<Ask> = (0..KEPT).map(put).collect();
    let answers = runtime().block_on(client.batch(&asks)).expect("answers");
    assert_eq!(answers.len(), KEPT);
    for answer in &answers {
        assert!(matches!(answer, Answer::Written(_)), "{answer:?}");
    }
    // Wait for full replication before destroying a replica.
    cluster.wait_no_hints();

    let (is_over, passes) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        let _stop = StopWhenDropped(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                read_all(&client);
                passes.fetch_add(1, Ordering::SeqCst);
            }
        });
        // Write and delete additional items, so that scans encounter tombstones.
        scope.spawn(|| {
            let events = client.table("events");
            for number in (KEPT..KEPT + MOVED).cycle() {
                if is_over.load(Ordering::SeqCst) {
                    break;
                }
                runtime().block_on(async {
                    events.put(key(number), "moved").await.expect("written");
                    events.delete(key(number)).await.expect("deleted");
                });
            }
        });
        let more_passes = || {
            let before = passes.load(Ordering::SeqCst);
            until("the table is gone through twice more", || {
                passes.load(Ordering::SeqCst) >= before + 2
            });
        };
        more_passes();
        for node in 0..3 {
            cluster.nodes[node].kill9();
            more_passes();
            if node == 1 {
                cluster.nodes[node].forget();
            }
            cluster.restart(node);
            more_passes();
            assert!(cluster.settle());
            cluster.wait_no_hints();
        }
        is_over.store(true, Ordering::SeqCst);
    });
}

/// Scans the table page by page, and asserts that no stable item is missing and no item appears
/// twice.
fn read_all(client: &Client) {
    let events = client.table("events");
    let mut found: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    let mut cursor = None;
    loop {
        let list = events.list_all().parameter("limit", 300);
        let page = list.after(cursor.as_deref());
        let page = runtime().block_on(page.into_future()).expect("a page");
        for entry in page.items {
            let sort = entry.key.sort().expect("a sort key").to_owned();
            *found.entry(sort).or_default() += 1;
        }
        cursor = page.cursor;
        if cursor.is_none() {
            break;
        }
    }
    for number in 0..KEPT {
        let times = found.remove(format!("{number:05}").as_bytes());
        assert_eq!(times, Some(1), "item {number}");
    }
    assert!(found.values().all(|times| *times == 1), "{found:?}");
}

#[test]
fn a_stream_goes_on_at_another_node() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let client = client(&cluster);
    let asks = (0..1_500).map(|number| Ask::put("raw", format!("k{number}"), "x", "text/plain"));
    let asks: Vec<Ask> = asks.collect();
    let answers = runtime().block_on(client.batch(&asks)).expect("answers");
    assert!(answers.iter().all(|answer| matches!(answer, Answer::Written(_))));
    let ndjson = |path: &str| {
        crate::common::http::with(
            kinfold_client::Request::get(path),
            "accept",
            "application/x-ndjson",
        )
    };
    let first = cluster.at(0).send(ndjson("/v1/tables/raw/items?limit=700")).is(200).text();
    let cursor = first.lines().last().expect("a cursor");
    let cursor: serde_json::Value = serde_json::from_str(cursor).expect("JSON");
    let cursor = cursor["cursor"].as_str().expect("more follows");
    cluster.nodes[0].kill9();
    let rest = cluster.at(1).send(ndjson(&format!("/v1/tables/raw/items?cursor={cursor}")));
    let rest = rest.is(200).text();
    let keys = [&first, &rest].into_iter().flat_map(|text| text.lines());
    let keys: Vec<String> = keys
        .map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"))
        .filter_map(|line| line["partition_key"].as_str().map(str::to_owned))
        .collect();
    assert_eq!(keys.len(), 1_500);
    assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), 1_500);
    assert!(rest.ends_with("{\"cursor\":null}\n"));
}

#[test]
fn a_batch_says_what_failed() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    cluster.nodes[2].kill9();
    cluster.wait_seen(0, 2, false);
    let body = json!({"requests": [
        {"put": {"table": "raw", "partition_key": "a", "value": 1}},
        {"put": {"table": "raw", "partition_key": "b", "value": 2, "w": 3}},
        {"get": {"table": "raw", "partition_key": "c", "r": "all"}},
    ]});
    let reply = cluster.at(0).post("/v1/batch?timeout_ms=10000", body.to_string());
    let told = reply.is(409).document();
    let statuses: Vec<u64> = told["answers"]
        .as_array()
        .expect("answers")
        .iter()
        .map(|answer| answer["status"].as_u64().expect("a number"))
        .collect();
    assert_eq!(statuses[0], 204, "{told}");
    assert!(statuses[1..].iter().all(|status| [503, 504].contains(status)), "{told}");
    assert_eq!(told["failed"], 2);
    assert_eq!(cluster.at(1).get("/v1/tables/raw/items/a").is(200).text(), "1");
}
