//! Tests scans and batches on real nodes while nodes are killed and wiped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use crate::common::http::runtime;
use crate::common::{Cluster, ClusterConfig, ResponseExt, StopOnDrop, wait_for_more};
use kinfold_client::{BatchRequest, BatchResult, Client, Key};

const TABLE_CONFIG: &str = "[tables.events]\nsort_keys = true\n\n[tables.raw]\n";

/// Number of items that exist throughout the test.
const STABLE_ITEM_COUNT: usize = 2_500;
/// Number of items that are repeatedly written and deleted during the scans.
const CHURN_ITEM_COUNT: usize = 60;

/// Creates a client with all nodes as endpoints.
fn client(cluster: &Cluster) -> Client {
    Client::new(&cluster.seeds().join(",")).expect("endpoints")
}

fn key(number: usize) -> Key {
    Key::sorted(format!("customer-{}", number % 3), format!("{number:05}"))
}

#[test]
fn scan_is_complete_while_nodes_crash_and_lose_disks() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let client = client(&cluster);
    let put = |number: usize| {
        BatchRequest::put("events", key(number), format!("{number}"), "application/json")
    };
    let requests: Vec<BatchRequest> = (0..STABLE_ITEM_COUNT).map(put).collect();
    let responses = runtime().block_on(client.batch(&requests)).expect("responses");
    assert_eq!(responses.len(), STABLE_ITEM_COUNT);
    for response in &responses {
        assert!(matches!(response, BatchResult::Written(_)), "{response:?}");
    }
    // Wait for full replication before destroying a replica.
    cluster.wait_no_hints();

    let (stop, completed_scans) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                assert_scan_complete(&client);
                completed_scans.fetch_add(1, Ordering::SeqCst);
            }
        });
        // Write and delete additional items, so that scans encounter tombstones.
        scope.spawn(|| {
            let events = client.table("events");
            for number in (STABLE_ITEM_COUNT..STABLE_ITEM_COUNT + CHURN_ITEM_COUNT).cycle() {
                if stop.load(Ordering::SeqCst) {
                    break;
                }
                runtime().block_on(async {
                    events.put(key(number), "moved").await.expect("written");
                    events.delete(key(number)).await.expect("deleted");
                });
            }
        });
        let wait_for_more_scans = || wait_for_more(&completed_scans, 2);
        wait_for_more_scans();
        for node in 0..3 {
            cluster.nodes[node].kill9();
            wait_for_more_scans();
            if node == 1 {
                cluster.nodes[node].wipe_data();
            }
            cluster.restart(node);
            wait_for_more_scans();
            assert!(cluster.wait_healthy());
            cluster.wait_no_hints();
        }
        stop.store(true, Ordering::SeqCst);
    });
}

/// Scans the table page by page, and asserts that no stable item is missing and no item appears
/// twice.
fn assert_scan_complete(client: &Client) {
    let events = client.table("events");
    let mut occurrences: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    let mut cursor = None;
    loop {
        let list = events.list_all().parameter("limit", 300);
        let page = list.after(cursor.as_deref());
        let page = runtime().block_on(page.into_future()).expect("a page");
        for entry in page.items {
            let sort = entry.key.sort().expect("a sort key").to_owned();
            *occurrences.entry(sort).or_default() += 1;
        }
        cursor = page.cursor;
        if cursor.is_none() {
            break;
        }
    }
    for number in 0..STABLE_ITEM_COUNT {
        let count = occurrences.remove(format!("{number:05}").as_bytes());
        assert_eq!(count, Some(1), "item {number}");
    }
    assert!(occurrences.values().all(|count| *count == 1), "{occurrences:?}");
    let stable_keys = ["00000".to_owned(), format!("{:05}", STABLE_ITEM_COUNT - 1)];
    let stable_items =
        events.list_all().filter("size(sort_key) = 5 AND sort_key BETWEEN ? AND ?", stable_keys);
    assert_eq!(
        runtime().block_on(stable_items.count()).expect("a count"),
        STABLE_ITEM_COUNT as u64
    );
}

#[test]
fn streaming_scan_resumes_on_another_node() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let client = client(&cluster);
    let requests =
        (0..1_500).map(|number| BatchRequest::put("raw", format!("k{number}"), "x", "text/plain"));
    let requests: Vec<BatchRequest> = requests.collect();
    let responses = runtime().block_on(client.batch(&requests)).expect("responses");
    assert!(responses.iter().all(|response| matches!(response, BatchResult::Written(_))));
    let ndjson = |path: &str| {
        crate::common::http::with_header(
            kinfold_client::Request::get(path),
            "accept",
            "application/x-ndjson",
        )
    };
    let first =
        cluster.client(0).send(ndjson("/v1/tables/raw/items?limit=700")).assert_status(200).text();
    let cursor = first.lines().last().expect("a cursor");
    let cursor: serde_json::Value = serde_json::from_str(cursor).expect("JSON");
    let cursor = cursor["cursor"].as_str().expect("more follows");
    cluster.nodes[0].kill9();
    let rest = cluster.client(1).send(ndjson(&format!("/v1/tables/raw/items?cursor={cursor}")));
    let rest = rest.assert_status(200).text();
    let keys = [&first, &rest].into_iter().flat_map(|text| text.lines());
    let keys: Vec<String> = keys
        .map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"))
        .filter_map(|line| line["partition_key"].as_str().map(str::to_owned))
        .collect();
    assert_eq!(keys.len(), 1_500);
    assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), 1_500);
    assert!(rest.ends_with("{\"cursor\":null}\n"));
}
