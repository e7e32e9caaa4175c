//! Tests of access keys that are revoked, or may have been revoked, while in use.

use std::collections::BTreeSet;
use std::time::Duration;

use hyper::Method;
use kinfold_cluster::access::AuthMode;
use kinfold_cluster::catalog::CatalogChange;
use kinfold_node::Node;
use serde_json::Value;

use super::{ACCESS_KEYS_PATH, access_control_with_mode};
use crate::access::AccessControl;
use crate::tests::limits::{read_until, send_raw};
use crate::tests::test_cluster::TestCluster;
use crate::tests::{serve_cluster, serve_with_access_control};

#[tokio::test]
async fn partitioned_node_stops_accepting_access_keys() {
    let stale_after = Duration::from_secs(60);
    let access_control = AccessControl {
        stale_after: Some(stale_after),
        ..access_control_with_mode(AuthMode::Enforce)
    };
    let server = serve_cluster(TestCluster::with_nodes(&["a", "b"]).await, access_control).await;
    let key = server.create_key(1, &["read:raw"]).await;
    let get = || server.send_with_key(Method::GET, "/v1/tables/raw/items/a", &key, "");
    assert_eq!(get().await.status, 404);
    let admin = server.create_key(2, &["read,define,grant:*"]).await;
    let is_stale = |node: &Node| node.cluster.time_since_peer_contact() >= Some(stale_after);
    server.cluster.set_partitioned(true);
    server.cluster.advance_until(is_stale).await;
    server.clock.advance_ms(2_000);
    get().await.assert_problem(503, "not_ready");
    let new_key = r#"{"name":"late","allow":"read:raw"}"#;
    for (method, path, body) in [
        (Method::GET, ACCESS_KEYS_PATH, ""),
        (Method::POST, ACCESS_KEYS_PATH, new_key),
        (Method::DELETE, "/v1/reconcilers/unused", ""),
    ] {
        server.send_with_key(method, path, &admin, body).await.assert_problem(503, "not_ready");
    }
    // The cluster secret cannot be revoked through the catalog, so it stays valid.
    assert_eq!(
        server.send_signed(Method::GET, ACCESS_KEYS_PATH, &Value::Null, 3).await.status,
        200
    );
    // The readiness check fails, so that load balancers stop routing clients to this node.
    server.get("/readyz").await.assert_problem(503, "not_ready");
    server.cluster.set_partitioned(false);
    server.cluster.advance_until(|node| !is_stale(node)).await;
    server.clock.advance_ms(2_000);
    assert_eq!(get().await.status, 404);
}

#[tokio::test]
async fn change_stream_starts_immediately_and_closes_on_key_revocation() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let key = server.create_key(1, &["read,define:raw"]).await;
    let table = "/v1/tables/raw";
    let authorization = format!("Bearer {key}");
    let headers = [("authorization", &*authorization), ("content-type", "application/json")];
    server.send(Method::PATCH, table, &headers, r#"{"changes":"1d"}"#).await.assert_status(200);
    let request = format!(
        "GET {table}/changes?wait=30s HTTP/1.1\r\nHost: x\r\nAuthorization: {authorization}\r\n\
         Accept: application/x-ndjson\r\nConnection: close\r\n\r\n"
    );
    let (mut stream, response_head) = send_raw(&server, request.as_bytes(), "{\"cursor\":").await;
    assert!(response_head.starts_with("HTTP/1.1 200"), "{response_head}");
    let path = format!("{ACCESS_KEYS_PATH}/{}", &key[3..19]);
    server.send_signed(Method::DELETE, &path, &Value::Null, 2).await.assert_status(200);
    let heartbeats = async {
        loop {
            server.cluster.clock.advance_ms(1_000);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        _ = read_until(&mut stream, "never") => {}
        () = heartbeats => {}
    }
}

#[tokio::test]
async fn resumed_node_learns_revocations_before_authenticating() {
    let cluster = TestCluster::with_nodes(&["a", "b"]).await;
    let server = serve_cluster(cluster, access_control_with_mode(AuthMode::Enforce)).await;
    let key = server.create_key(1, &["read:raw"]).await;
    let cluster = &server.cluster;
    cluster.set_partitioned(true);
    let other_node = cluster.nodes[1].clone();
    let change = CatalogChange::RevokeKeys {
        ids: BTreeSet::from([key[3..19].parse().expect("an id")]),
        keeps_children: false,
    };
    let revoke_task =
        tokio::spawn(async move { other_node.admin.publish_catalog_change(change, 1_000).await });
    // Simulate a 60-second pause of both nodes.
    cluster.clock.advance_ms(60_000);
    while !cluster.nodes[0].cluster.is_catching_up() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let mut get =
        std::pin::pin!(server.send_with_key(Method::GET, "/v1/tables/raw/items/a", &key, ""));
    let early_result = tokio::time::timeout(Duration::from_millis(100), &mut get).await;
    assert!(early_result.is_err(), "the request should still be waiting: {early_result:?}");
    cluster.set_partitioned(false);
    cluster.advance_until(|node| !node.cluster.is_catching_up()).await;
    let reply = get.await;
    // Accept 503 as well as 401: on a slow test host, the request may time out after one second
    // while the node catches up with its peers.
    assert!(matches!(reply.status.as_u16(), 401 | 503), "{reply:?}");
    drop(revoke_task);
}
