//! Tests that hot keys count every kind of request on all nodes, and show only keys that the caller
//! may read.

use std::time::Duration;

use kinfold_base::clock::Clock as _;
use kinfold_causality::id::TableId;
use kinfold_node::KeyAccess;

use super::*;
use crate::tests::serve_nodes;

/// The number of requests after which a node reports a key.
const REPEATS: u64 = 8;
/// The time that one sketch covers.
const INTERVAL_MS: u64 = 15_000;

impl TestServer {
    /// Starts the current interval on all nodes, which the tick task does only in real time.
    async fn sync_hot_key_interval(&self) {
        self.cluster.nodes[0].diagnostics.hot_keys(TableId(0), Duration::from_secs(60)).await;
    }

    /// Returns a table's hot keys in order, with their rates converted to counts.
    async fn hot_key_counts(&self, table: &str, access_key: &str) -> Value {
        let path = format!("/v1/tables/{table}/hot-keys?timeout_ms=60000");
        let reply = self.send_with_key(Method::GET, &path, access_key, "").await;
        reply.assert_status(200);
        let window_ms = INTERVAL_MS + self.cluster.clock.now().monotonic_ms % INTERVAL_MS;
        let count = |rate: &Value| (rate.as_f64().unwrap() * window_ms as f64 / 1e3).round() as u64;
        let to_counts = |key: &Value| {
            let name = key.get("partition_key").unwrap_or(&key["partition_key_base64"]);
            json!([name, count(&key["reads_per_second"]), count(&key["writes_per_second"])])
        };
        reply.json()["keys"].as_array().expect("keys").iter().map(to_counts).collect()
    }
}

#[tokio::test]
async fn every_kind_of_request_counts_once() {
    let server = serve().await;
    let definition = json!({
        "consistency": "strict", "sort_keys": true,
        "indexes": {"local": {"keys": ["/day"], "within": true}},
    });
    assert_eq!(server.put("/v1/tables/orders", &[], definition.to_string()).await.status, 201);
    server.sync_hot_key_interval().await;
    let item = |key, sort| json!({"table": "orders", "partition_key": key, "sort_key": sort});
    let batch = json!({"requests": [{"get": item("b\0", "1")}, {"delete": item("b\0", "2")}]});
    let transaction = json!({"requests": [{"delete": item("t", "1")}]});
    for _ in 0..REPEATS {
        for table in ["sorted", "orders"] {
            let items = format!("/v1/tables/{table}/items");
            server
                .put(&format!("{items}/a/1"), &[("content-type", "application/json")], "1")
                .await
                .assert_status(204);
            server.delete(&format!("{items}/a/2"), &[]).await;
            for path in ["/a/1", "/a?limit=5", "/%FF/1", "?limit=1"] {
                server.get(&format!("{items}{path}")).await;
            }
        }
        server.get("/v1/tables/orders/indexes/local?partition_key=a").await;
        server.post("/v1/tables/counters/items/c/operations", "1").await;
        server.post("/v1/batch", batch.to_string()).await;
        server.post("/v1/transaction", transaction.to_string()).await;
    }
    for (table, expected) in [
        ("sorted", json!([["a", 16, 16], ["/w==", 8, 0]])),
        ("orders", json!([["a", 24, 16], ["b\0", 8, 8], ["t", 0, 8], ["/w==", 8, 0]])),
        ("counters", json!([["c", 0, 8]])),
        ("raw", json!([])),
    ] {
        assert_eq!(server.hot_key_counts(table, "").await, expected, "{table}");
    }
    let key = &server.get("/v1/tables/orders/hot-keys").await.json()["keys"][0];
    assert_eq!((&key["leader"], &key["primaries"]), (&json!("a"), &json!(["a"])));

    server.cluster.clock.advance_ms(2 * INTERVAL_MS);
    assert_eq!(server.hot_key_counts("orders", "").await, json!([]));
    server.get("/v1/tables/absent/hot-keys").await.assert_problem(404, "no_such_table");
}

#[tokio::test]
async fn hot_keys_require_read_permission_for_their_key() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let admin = server.create_key(1, &["read,write,define:*"]).await;
    let reader = server.create_key(2, &["read:raw/an"]).await;
    server.sync_hot_key_interval().await;
    for _ in 0..REPEATS {
        // The request for `eve` is forbidden, so it does not count.
        for (item, key) in [("ann", &reader), ("bob", &admin), ("eve", &reader)] {
            let path = format!("/v1/tables/raw/items/{item}");
            server.send_with_key(Method::GET, &path, key, "").await;
        }
    }
    assert_eq!(server.hot_key_counts("raw", &admin).await, json!([["ann", 8, 0], ["bob", 8, 0]]));
    assert_eq!(server.hot_key_counts("raw", &reader).await, json!([["ann", 8, 0]]));
    for table in ["folded", "absent"] {
        let path = format!("/v1/tables/{table}/hot-keys");
        let reply = server.send_with_key(Method::GET, &path, &reader, "").await;
        reply.assert_problem(403, "forbidden");
    }
    // A recreated table does not reveal the keys of the dropped one.
    let table = "/v1/tables/raw?confirm=raw";
    assert_eq!(server.send_with_key(Method::DELETE, table, &admin, "").await.status, 204);
    assert_eq!(server.send_with_key(Method::PUT, table, &admin, "{}").await.status, 201);
    assert_eq!(server.hot_key_counts("raw", &admin).await, json!([]));
}

#[tokio::test]
async fn hot_keys_add_up_across_nodes_and_name_unreachable_ones() {
    let server = serve_nodes(&["a", "b", "c"]).await;
    server.sync_hot_key_interval().await;
    let peer = &server.cluster.nodes[1];
    for _ in 0..REPEATS {
        // The write is replicated to all nodes, but counts once.
        server.put_text("/v1/tables/raw/items/k?w=all", "x").await;
        peer.hot_keys.record(peer.tables()["raw"].id, b"k", KeyAccess::Write);
    }
    assert_eq!(server.hot_key_counts("raw", "").await, json!([["k", 0, 16]]));

    server.cluster.set_partitioned(true);
    let document = server.get("/v1/tables/raw/hot-keys?timeout_ms=1").await.json();
    assert_eq!(document["unreachable_nodes"], json!(["b", "c"]));
    let key = &document["keys"][0];
    assert_eq!((key["primaries"].as_array().map(Vec::len), key.get("leader")), (Some(3), None));
}
