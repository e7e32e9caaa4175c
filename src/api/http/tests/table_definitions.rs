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

    // Lifting the protection affects only later requests.
    let (confirmed, body) = (format!("{PATH}?confirm=orders"), r#"{"consistency":"strict"}"#);
    let lift = json!({"changes": null, "deletion_protection": false}).to_string();
    server.put(PATH, &[], lift.clone()).await.assert_problem(409, "needs_confirm");
    server.put(&confirmed, &[], lift).await.assert_status(200);
    let after = server.cluster.definition("orders").unwrap();
    assert!(after.changes.is_none() && after.history.is_some());
    server.put(&confirmed, &[], body).await.assert_status(200);
    assert!(server.cluster.definition("orders").unwrap().history.is_none());
}

#[tokio::test]
async fn put_that_would_reset_something_needs_confirmation() {
    let server = serve_with_table(false).await;
    let (before, complete) = (server.cluster.definition("orders"), server.get(PATH).await.json());
    let with = |setting: &str, value: Option<serde_json::Value>| {
        let mut body = complete.as_object().expect("an object").clone();
        body.remove(setting);
        body.extend(value.map(|value| (setting.to_owned(), value)));
        json!(body).to_string()
    };
    for (body, reset) in [
        (with("history", None), "history"),
        (with("json_schema", None), "json_schema"),
        (with("expire_after", Some(json!(null))), "expire_after"),
        (with("indexes", None), "index a, index b"),
        (with("indexes", Some(json!({}))), "index a, index b"),
        (with("indexes", Some(json!({"a": "/a", "c": "/c"}))), "index b"),
    ] {
        for query in ["", "?check_only=true", "?confirm=other"] {
            let response = server.put(&format!("{PATH}{query}"), &[], body.clone()).await;
            let detail = response.assert_problem(409, "needs_confirm");
            assert!(detail.contains(&format!("would reset {reset};")), "{detail}");
        }
    }
    server.put(PATH, &[], complete.to_string()).await.assert_status(200);
    assert_eq!(server.cluster.definition("orders"), before);

    // A stated value needs no confirmation, and neither does the repetition of a confirmed PUT.
    server.put(PATH, &[], with("changes", Some(json!("2d")))).await.assert_status(200);
    for query in ["?confirm=orders", ""] {
        server.put(&format!("{PATH}{query}"), &[], with("history", None)).await.assert_status(200);
        assert!(server.cluster.definition("orders").unwrap().history.is_none());
    }
}

#[tokio::test]
async fn rejection_names_both_the_resets_and_the_invalid_items() {
    let server = serve().await;
    server.put(PATH, &[], r#"{"n":1,"changes":"1d"}"#).await.assert_status(201);
    server.put_text(&format!("{PATH}/items/k"), "1").await;
    let response = server.put(PATH, &[], r#"{"n":1,"json_schema":{"type":"object"}}"#).await;
    let detail = response.assert_problem(409, "needs_confirm");
    assert!(detail.contains("would reset changes, and 1 of 1 sampled items"), "{detail}");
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
    response.assert_problem(409, "needs_confirm");
    let definition = cluster.definition("orders").unwrap();
    assert_eq!((definition.n, definition.max_siblings), (3, 7));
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

#[tokio::test]
async fn put_that_omits_a_part_of_a_setting_needs_confirmation() {
    let server = serve().await;
    let creation = r#"{"limits":{"reads_per_second":100}}"#;
    server.put(PATH, &[], creation).await.assert_status(201);
    let both = r#"{"limits":{"reads_per_second":200,"writes_per_second":50}}"#;
    server.put(PATH, &[], both).await.assert_status(200);
    let response = server.put(PATH, &[], creation).await;
    response.assert_problem(409, "needs_confirm");
    assert!(response.json()["detail"].to_string().contains("limits.writes_per_second"));
}
