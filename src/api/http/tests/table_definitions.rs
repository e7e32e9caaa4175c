//! Tests what a table keeps when a request omits settings, or comes from a node that is behind.

use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_protocol::effect::Input;
use kinfold_protocol::message::{Message, MessageId};
use serde_json::json;

use super::*;

const PATH: &str = "/v1/tables/orders";
const CREATE_ONLY: (&str, &str) = ("if-none-match", "*");

async fn serve_with_table(is_protected: bool) -> TestServer {
    let server = serve().await;
    let settings = json!({
        "consistency": "strict", "history": "7d", "changes": "1d", "expire_after": "30d",
        "indexes": {"a": "/a", "b": "/b"}, "json_schema": {"required": ["a"]},
        "deletion_protection": is_protected,
    });
    assert_eq!(server.put(PATH, &[CREATE_ONLY], settings.to_string()).await.status, 201);
    server
}

#[tokio::test]
async fn protected_table_loses_nothing_by_omission() {
    let server = serve_with_table(true).await;
    let before = server.cluster.definition("orders");
    for (body, kept) in [
        (json!({"consistency": "strict"}), "history"),
        (json!({"consistency": "strict", "indexes": {"a": "/a"}}), "index b"),
    ] {
        let response = server.put(PATH, &[], body.to_string()).await.json();
        assert_eq!(server.cluster.definition("orders"), before);
        assert!(response["warnings"].to_string().contains(kept), "{response}");
    }

    // Explicit values apply. Lifting the protection affects only later requests.
    let body = json!({"changes": null, "deletion_protection": false});
    assert_eq!(server.put(PATH, &[], body.to_string()).await.status, 200);
    let after = server.cluster.definition("orders").unwrap();
    assert!(after.changes.is_none() && after.history.is_some());
    let response = server.put(PATH, &[], r#"{"consistency":"strict"}"#).await.json();
    assert!(server.cluster.definition("orders").unwrap().history.is_none());
    assert!(response["warnings"].to_string().contains("history"), "{response}");
}

#[tokio::test]
async fn conditional_put_does_not_replace_a_table() {
    let server = serve_with_table(false).await;
    let before = server.cluster.definition("orders");
    let response = server.put(PATH, &[CREATE_ONLY], r#"{"consistency":"strict"}"#).await;
    response.assert_problem(412, "precondition_failed");
    assert_eq!(server.cluster.definition("orders"), before);
}

#[tokio::test]
async fn patch_keeps_unlisted_indexes_on_request() {
    let server = serve_with_table(false).await;
    for (preference, count) in [("wait=5, keep-indexes", 3), ("wait=5", 1)] {
        let body = r#"{"indexes":{"c":"/c"}}"#;
        let response = server.send(Method::PATCH, PATH, &[("prefer", preference)], body).await;
        assert_eq!(response.json()["indexes"].as_object().unwrap().len(), count);
    }
}

#[tokio::test]
async fn creation_keeps_the_settings_of_a_table_that_arrives_meanwhile() {
    let server = serve_nodes(&["a", "b"]).await;
    let (cluster, node) = (&server.cluster, &server.cluster.nodes[0]);
    // The partition holds the PUT in its first phase.
    cluster.set_partitioned(true);
    let deliver_table = async {
        while node.admin.table_edit_lock().try_lock().is_ok() {
            tokio::task::yield_now().await;
        }
        let mut catalog = (*node.catalog()).clone();
        let definition = TableDefinition { max_siblings: 7, ..TableDefinition::default() };
        catalog.change_table("orders", None, definition);
        let message = Message::CatalogUpdate { id: MessageId(0), catalog: Box::new(catalog) };
        node.driver.step(Input::Peer { from: NodeId::from_name("b"), message });
        cluster.set_partitioned(false);
        cluster.advance_until(|node| node.admin.table_edit_lock().try_lock().is_ok()).await;
    };
    let (response, ()) = tokio::join!(server.put(PATH, &[], r#"{"n":2}"#), deliver_table);
    response.assert_status(200);
    let definition = cluster.definition("orders").unwrap();
    assert_eq!((definition.n, definition.max_siblings), (2, 7));
}

#[tokio::test]
async fn patch_with_generated_nulls_is_rejected_but_the_output_of_a_get_is_not() {
    let (server, path) = (serve().await, "/v1/tables/expiring");
    server.put(path, &[], r#"{"expire_after":"1h"}"#).await.assert_status(201);
    let table = server.get(path).await;
    assert_eq!(table.json().get("folds_with"), Some(&serde_json::Value::Null));
    let generated = r#"{"read_only":false,"expire_after":null,"folds_with":null}"#;
    server.send(Method::PATCH, path, &[], generated).await.assert_problem(422, "invalid_table");
    server.send(Method::PATCH, path, &[], table.body).await.assert_status(200);
    assert_eq!(server.get(path).await.json()["expire_after"], "1h");
}
