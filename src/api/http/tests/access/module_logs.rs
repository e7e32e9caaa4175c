//! Tests that module logs come from all nodes and show only items that the caller may read.

use super::*;
use crate::tests::serve_nodes;

const LOGS_PATH: &str = "/v1/reconcilers/lines/logs";

/// Makes the module `lines` fail on an item of the table `folded`.
async fn fail_merge(server: &TestServer, access_key: &str, item: &str) {
    let path = format!("/v1/tables/folded/items/{item}");
    for value in ["poison 1", "poison 2"] {
        assert_eq!(server.send_with_key(Method::PUT, &path, access_key, value).await.status, 204);
    }
    assert_eq!(server.send_with_key(Method::GET, &path, access_key, "").await.status, 300);
}

#[tokio::test]
async fn log_entries_require_read_permission_for_their_item() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let admin = server.create_key(1, &["read,write,define:*"]).await;
    for item in ["ann", "bob"] {
        fail_merge(&server, &admin, item).await;
    }
    for (nonce, (grant, expected)) in (2..).zip([
        ("read:folded", Some(vec!["ann", "bob"])),
        ("read:folded/an", Some(vec!["ann"])),
        ("read:folded/eve", Some(vec![])),
        ("read:raw", None),
        ("write,define,observe:*", None),
    ]) {
        let key = server.create_key(nonce, &[grant]).await;
        let reply = server.send_with_key(Method::GET, LOGS_PATH, &key, "").await;
        assert_eq!(reply.status, if expected.is_some() { 200 } else { 403 }, "{grant}");
        let log = reply.json();
        let items: Option<Vec<&str>> = log["entries"].as_array().map(|entries| {
            entries.iter().filter_map(|entry| entry["item"].as_str()?.rsplit('/').next()).collect()
        });
        assert_eq!(items, expected, "{grant}");
    }
    // A recreated table does not reveal the items of the dropped one.
    let table = "/v1/tables/folded?confirm=folded";
    assert_eq!(server.send_with_key(Method::DELETE, table, &admin, "").await.status, 204);
    let definition = r#"{"reconciler":"lines"}"#;
    assert_eq!(server.send_with_key(Method::PUT, table, &admin, definition).await.status, 201);
    let log = server.send_with_key(Method::GET, LOGS_PATH, &admin, "").await.json();
    assert_eq!(log["entries"], json!([]));
}

#[tokio::test]
async fn logs_include_peers_and_name_unreachable_ones() {
    let server = serve_nodes(&["a", "b", "c"]).await;
    fail_merge(&server, "", "ann").await;
    let peer = &server.cluster.nodes[1];
    let digests = peer.catalog().module_digests();
    let log =
        peer.diagnostics.module_logs(&digests, std::time::Duration::from_secs(60), |_| true).await;
    let nodes: Vec<&str> = log.entries.iter().map(|(node, _)| &**node).collect();
    assert_eq!((nodes, log.missing_nodes.unreachable.len()), (vec!["a"], 0));

    server.cluster.set_partitioned(true);
    let log = server.get(&format!("{LOGS_PATH}?timeout_ms=1")).await.json();
    assert_eq!(log["unreachable_nodes"], json!(["b", "c"]));
    assert_eq!(log["entries"][0]["kind"], "failure");
    server.get("/v1/reconcilers/absent/logs").await.assert_problem(404, "no_such_reconciler");
}
