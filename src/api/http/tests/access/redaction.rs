//! Tests that errors do not reveal the stored item to an access key without read permission.

use super::*;

#[tokio::test]
async fn module_messages_and_versions_require_read_permission() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let admin = server.create_key(1, &["read,write,define:*"]).await;
    let writer = server.create_key(2, &["write:*", "read:money/other"]).await;
    let definition = r#"{"consistency":"strict","reconciler":"sum"}"#;
    let created = server.send_with_key(Method::PUT, "/v1/tables/money", &admin, definition).await;
    created.assert_status(201);
    let operations = "/v1/tables/money/items/k/operations";
    assert_eq!(server.send_with_key(Method::POST, operations, &admin, "7").await.status, 200);

    let invalid = |table| json!({"requests": [{"operation": {"table": table, "partition_key": "k", "body": {}}}]});
    let delete = json!({"table": "money", "partition_key": "k", "if_none_match": "*"});
    let conditional = json!({"requests": [{"delete": delete}]});
    let module_message = "not a whole number";
    for (path, body, secret) in [
        (operations, json!({}), module_message),
        ("/v1/tables/counters/items/k/operations", json!({}), module_message),
        ("/v1/batch", invalid("money"), module_message),
        ("/v1/batch", invalid("counters"), module_message),
        ("/v1/transaction", invalid("money"), module_message),
        ("/v1/batch", conditional.clone(), "version"),
        ("/v1/transaction", conditional, "version"),
    ] {
        let body = body.to_string();
        let full = server.send_with_key(Method::POST, path, &admin, &body).await;
        let redacted = server.send_with_key(Method::POST, path, &writer, &body).await;
        assert!(format!("{full:?}").contains(secret), "{path}: {full:?}");
        assert!(!format!("{redacted:?}").contains(secret), "{path}: {redacted:?}");
        for field in ["status", "code", "stored"] {
            assert_eq!(redacted.json()[field], full.json()[field], "{path}");
        }
    }
}

#[tokio::test]
async fn items_that_fail_a_new_schema_are_named_only_with_read_permission() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let admin = server.create_key(1, &["read,write,define:*"]).await;
    let definer = server.create_key(2, &["define:*"]).await;
    server.send_with_key(Method::PUT, "/v1/tables/raw/items/secret", &admin, "1").await;
    for (key, is_named) in [(admin, true), (definer, false)] {
        let patch = r#"{"json_schema":false}"#;
        let response = server.send_with_key(Method::PATCH, "/v1/tables/raw", &key, patch).await;
        response.assert_problem(409, "needs_confirm");
        assert_eq!(format!("{response:?}").contains("secret"), is_named);
    }
}

#[tokio::test]
async fn coverage_has_counts_only_with_read_permission() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let admin = server.create_key(1, &["read,write,define:*"]).await;
    let definer = server.create_key(2, &["define:*"]).await;
    server.send_with_key(Method::PUT, "/v1/tables/raw/items/k", &admin, "1").await;
    for (key, kind, count) in [(admin, "number", Some(1)), (definer, "integer", None)] {
        let patch = json!({"json_schema": {"type": kind}}).to_string();
        let response = server.send_with_key(Method::PATCH, "/v1/tables/raw", &key, &patch).await;
        assert_eq!(response.json()["coverage"]["complete"], true);
        assert_eq!(response.json()["coverage"]["items_tested"].as_u64(), count);
    }
}
