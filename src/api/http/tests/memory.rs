//! Tests that clients which hold a node's memory, or wait for a replica, do not delay small requests.

use std::time::Duration;

use futures_util::future::join_all;
use kinfold_causality::id::TableId;
use kinfold_memory_cluster::wait_until;
use serde_json::json;
use tokio::io::AsyncWriteExt;

use super::limits::send_raw;
use super::*;
use crate::held_bytes::{Hold, Purpose};
use crate::limiter::{LARGE_READ_TURNS, READ_SLOTS, READS_PER_SLOT, SPARE_READS};

const LARGE_BYTES: usize = 100_000;
const LARGE_ITEM: &str = "/v1/tables/raw/items/large";
const SMALL_ITEM: &str = "/v1/tables/raw/items/small";

async fn serve_large_values() -> TestServer {
    let server = serve().await;
    let limit = r#"{"max_value_bytes":1048576}"#;
    server.send(Method::PATCH, "/v1/tables/raw", &[], limit).await.assert_status(200);
    server
}

/// Takes all memory for large buffers with this purpose, as slow clients would.
fn exhaust_memory(server: &TestServer, purpose: Purpose) -> Vec<Hold> {
    let holds = std::iter::repeat_with(|| server.limiter.held_bytes.hold(purpose));
    holds.map_while(|mut hold| hold.resize(LARGE_BYTES as u64).ok().map(|()| hold)).collect()
}

#[tokio::test]
async fn only_large_requests_fail_without_memory() {
    let server = serve_large_values().await;
    let value = || vec![b'x'; LARGE_BYTES];
    server.put(LARGE_ITEM, &[], value()).await.assert_status(204);
    let held = exhaust_memory(&server, Purpose::Other);

    server.put(SMALL_ITEM, &[], vec![b'x'; 20_000]).await.assert_status(204);
    server.get(SMALL_ITEM).await.assert_status(200);
    server.get("/metrics").await.assert_status(200);
    let stream = [("accept", "application/x-ndjson")];
    for response in [
        server.get(LARGE_ITEM).await,
        server.get("/v1/tables/raw/items").await,
        server.get_with_headers("/v1/tables/raw/items", &stream).await,
        server.put("/v1/tables/raw/items/other", &[], value()).await,
        server.put("/v1/reconcilers/module", &[], value()).await,
    ] {
        response.assert_problem(503, "overloaded");
    }
    let get = |key| json!({"get": {"table": "raw", "partition_key": key}});
    let put = json!({"put": {"table": "raw", "partition_key": "new", "value": 1}});
    let batch = json!({"requests": [get("large"), get("small"), put]});
    let answers = server.post("/v1/batch", batch.to_string()).await.json()["answers"].take();
    assert_eq!([0, 1, 2].map(|index| answers[index]["status"].clone()), [503, 200, 204]);

    drop(held);
    server.get(LARGE_ITEM).await.assert_status(200);
    server.get("/v1/tables/raw/items/other").await.assert_status(404);
}

#[tokio::test]
async fn dropped_response_of_a_write_does_not_deny_the_write() {
    let server = serve_large_values().await;
    server.put(LARGE_ITEM, &[], vec![b'x'; LARGE_BYTES]).await.assert_status(204);
    let put = async || server.put(LARGE_ITEM, &[("prefer", "return=representation")], "y").await;
    let _reads = exhaust_memory(&server, Purpose::Other);
    assert!(put().await.body.len() > LARGE_BYTES);
    let _writes = exhaust_memory(&server, Purpose::WriteResponse);
    let response = put().await;
    response.assert_problem(503, "overloaded");
    assert_eq!(response.json()["stored"], "maybe");
}

#[tokio::test]
async fn unfinished_bodies_hold_neither_slots_nor_the_memory_of_their_maximum_size() {
    let server = serve_large_values().await;
    let head = "HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n";
    // Two slots are left.
    let other_requests = Vec::from_iter(fill(&server.limiter).into_iter().skip(2));
    let mut senders = Vec::new();
    for number in 0..100 {
        let request = format!("PUT /v1/tables/raw/items/k{number} {head}");
        let (mut stream, response) = send_raw(&server, request.as_bytes(), "\r\n\r\n").await;
        assert!(response.starts_with("HTTP/1.1 100"), "{response}");
        stream.write_all(b"1\r\nx\r\n").await.unwrap();
        senders.push(stream);
    }
    server.put(LARGE_ITEM, &[], vec![b'x'; LARGE_BYTES]).await.assert_status(204);
    drop(other_requests);
}

/// Returns a request of a batch for the item `k{number}`, with these further fields.
fn batch_entry(verb: &str, number: usize, mut fields: Value) -> Value {
    fields["table"] = json!("raw");
    fields["partition_key"] = json!(format!("k{number}"));
    json!({ verb: fields })
}

async fn send_batch(server: &TestServer, requests: impl Iterator<Item = Value>) -> TestResponse {
    let body = json!({"requests": Vec::from_iter(requests)}).to_string();
    server.post("/v1/batch?timeout_ms=20000", body).await
}

/// Returns the result of `then`, which starts once `count` item requests wait for unreachable replicas.
async fn while_waiting<T>(
    server: &TestServer,
    (clients, count): (impl Future, usize),
    then: impl Future<Output = T>,
) -> T {
    server.cluster.set_partitioned(true);
    let in_flight = || server.cluster.nodes[0].requests.in_flight_requests();
    let result = async {
        let wait = wait_until("the requests are in flight", async || in_flight() >= count);
        let wait = tokio::time::timeout(Duration::from_secs(60), wait).await;
        assert!(wait.is_ok(), "{} of {count} requests are in flight", in_flight());
        then.await
    };
    tokio::select! {
        _ = clients => panic!("the requests have ended without their replicas"),
        result = result => result,
    }
}

#[tokio::test]
async fn batches_that_wait_for_a_replica_do_not_block_other_requests() {
    let server = serve_nodes(&["a", "b", "c"]).await;
    let gets = |count, r| (0..count).map(move |key| batch_entry("get", key, json!({"r": r})));
    server.get(SMALL_ITEM).await.assert_status(404);
    let clients = join_all((0..24).map(|_| send_batch(&server, gets(100, 3))));
    let others = async {
        send_batch(&server, gets(100, 1)).await.assert_status(200);
        server.get("/v1/tables/raw/items").await.assert_status(200);
        server.get(SMALL_ITEM).await.assert_status(404);
    };
    while_waiting(&server, (clients, SPARE_READS + 20 * 8), others).await;
}

#[tokio::test]
async fn small_items_run_in_full_chunks_after_a_large_response() {
    let put = |key| batch_entry("put", key, json!({"value": 1, "w": 3}));
    let get = |key| batch_entry("get", key, json!({"r": 3}));
    for entry in [put as fn(_) -> _, get] {
        let server = serve_nodes(&["a", "b", "c"]).await;
        let large =
            (0..100).map(|key| batch_entry("put", key, json!({"value": "x".repeat(900), "w": 3})));
        send_batch(&server, large).await.assert_status(200);
        let gets = (0..100).map(|key| batch_entry("get", key, json!({})));
        assert!(send_batch(&server, gets).await.body.len() > 64 << 10);
        while_waiting(&server, (send_batch(&server, (0..100).map(entry)), 100), async {}).await;
    }
}

#[tokio::test]
async fn batch_of_large_values_reads_few_at_once() {
    let server = serve_large_values().await;
    for key in 0..8 {
        let path = format!("/v1/tables/raw/items/k{key}");
        server.put(&path, &[], vec![b'x'; 900_000]).await.assert_status(204);
    }
    let table = server.cluster.nodes[0].tables()["raw"].id;
    let others = server.limiter.try_acquire().expect("the node is idle");
    assert!(others.try_reserve_spare_reads(&[table]).is_none(), "no value has been read yet");
    server.get("/v1/tables/raw/items/k0").await.assert_status(200);
    assert!(others.try_reserve_spare_reads(&[table]).is_none(), "the last value was large");
    // Eight read slots are left, which cover 16 gets.
    let reads =
        others.reserve_reads(&[TableId(1); (READ_SLOTS - 8) * READS_PER_SLOT], &mut 1).await;
    let _reads = reads.expect("the node is idle");
    let gets = (0..32).map(|key| batch_entry("get", key, json!({})));
    send_batch(&server, gets).await.assert_status(200);
}

#[tokio::test]
async fn pages_wait_only_for_other_pages() {
    let server = serve_large_values().await;
    let others = server.limiter.try_acquire().expect("the node is idle");
    let mut pages = Vec::new();
    while let Ok(page) = others.reserve_page(TableId(1), 1_000, &mut 1).await {
        pages.push(page);
    }
    assert_eq!(pages.len(), 16);
    server.get("/v1/tables/raw/items?timeout_ms=100").await.assert_problem(503, "overloaded");
    others.record_value(TableId(1), 1);
    let _spare_reads = others.try_reserve_spare_reads(&[TableId(1); SPARE_READS]).expect("idle");
    send_batch(&server, (0..20).map(|key| batch_entry("get", key, json!({}))))
        .await
        .assert_status(200);
}

#[tokio::test]
async fn only_reads_that_follow_a_large_value_of_their_table_wait_for_a_turn() {
    let server = serve_large_values().await;
    server.put(LARGE_ITEM, &[], vec![b'x'; LARGE_BYTES]).await.assert_status(204);
    server.get(LARGE_ITEM).await.assert_status(200);
    let table = server.cluster.nodes[0].tables().get("raw").expect("it exists").id;
    let others = server.limiter.try_acquire().expect("the node is idle");
    let mut turns = Vec::new();
    for _ in 0..LARGE_READ_TURNS {
        turns.push(others.wait_for_turn(table, &mut 1).await.expect("the node is idle"));
    }
    server.get(&format!("{LARGE_ITEM}?timeout_ms=100")).await.assert_problem(503, "overloaded");
    server.get("/v1/tables/raw/items?timeout_ms=100").await.assert_problem(503, "overloaded");
    let batch = json!({"requests": [batch_entry("get", 0, json!({}))]}).to_string();
    let response = server.post("/v1/batch?timeout_ms=1000", batch).await;
    assert_eq!(response.json()["answers"][0]["status"], 503);
    server.get("/v1/tables/few/items").await.assert_status(200);
    server.get("/v1/tables/few/items/small").await.assert_status(404);
    server.put(SMALL_ITEM, &[], "x").await.assert_status(204);

    for (path, status) in [(SMALL_ITEM, 200), ("/v1/tables/raw/items/absent", 404)] {
        turns.pop();
        server.get(path).await.assert_status(status);
        assert!(others.wait_for_turn(table, &mut 1).await.expect("a turn is free").is_none());
        server.get(LARGE_ITEM).await.assert_status(200);
    }
}
