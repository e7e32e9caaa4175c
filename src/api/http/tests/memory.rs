//! Tests that clients which hold a node's memory delay only requests of their own size.

use serde_json::json;
use tokio::io::AsyncWriteExt;

use super::limits::send_raw;
use super::*;
use crate::held_bytes::{Hold, Purpose};
use crate::large_responses::MAX_IN_PROGRESS_KIB;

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

#[tokio::test]
async fn only_requests_that_were_large_wait_for_a_turn() {
    let server = serve_large_values().await;
    server.put(LARGE_ITEM, &[], vec![b'x'; LARGE_BYTES]).await.assert_status(204);
    server.put(SMALL_ITEM, &[], "x").await.assert_status(204);
    let get = async |path| server.get(&format!("{path}?timeout_ms=1000")).await;
    let budget = &server.limiter.large_responses.budget_kib;
    let turns = budget.try_acquire_many(MAX_IN_PROGRESS_KIB).expect("the node is idle");
    for path in [LARGE_ITEM, "/v1/tables/raw/items"] {
        get(path).await.assert_status(200);
        get(path).await.assert_problem(503, "overloaded");
        get(SMALL_ITEM).await.assert_status(200);
    }

    drop(turns);
    server.delete(LARGE_ITEM, &[]).await.assert_status(204);
    get("/v1/tables/raw/items").await.assert_status(200);
    let _turns = budget.try_acquire_many(MAX_IN_PROGRESS_KIB).expect("the turn has ended");
    get("/v1/tables/raw/items").await.assert_status(200);
}
