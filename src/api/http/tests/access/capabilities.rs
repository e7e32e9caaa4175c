//! Tests that any permission on a table shows how to use it, and none of its other settings.

use super::*;

#[tokio::test]
async fn any_permission_on_a_table_shows_only_its_capabilities() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let admin = server.create_key(1, &["define:*"]).await;
    let definition = json!({
        "consistency": "strict", "sort_keys": true, "history": "1h", "indexes": {"by_day": "/day"},
        "json_schema": {"required": ["secret"]},
    });
    let body = definition.to_string();
    server.send_with_key(Method::PUT, "/v1/tables/orders", &admin, &body).await.assert_status(201);
    let capabilities = async |table: &str, key: &str| {
        let path = format!("/v1/tables/{table}/capabilities");
        server.send_with_key(Method::GET, &path, key, "").await
    };

    let expected = json!({
        "name": "orders", "consistency": "strict", "sort_keys": true, "writes": ["put", "delete"],
        "max_value_bytes": 1 << 20, "reconciler": null, "validator": null, "document": false,
        "history": true, "indexes": {"by_day": "/day"},
    });
    for (nonce, grant) in [(2, "read:orders/ann"), (3, "write:order*")] {
        let key = server.create_key(nonce, &[grant]).await;
        assert_eq!(capabilities("orders", &key).await.json(), expected, "{grant}");
        for other in ["raw", "absent"] {
            capabilities(other, &key).await.assert_problem(403, "forbidden");
        }
    }
    capabilities("orders", "").await.assert_status(401);

    let counters = capabilities("counters", &admin).await.json();
    assert_eq!(counters["writes"], json!(["operation", "delete"]));
    let read_only = r#"{"read_only": true}"#;
    let reply = server.send_with_key(Method::PATCH, "/v1/tables/counters", &admin, read_only).await;
    reply.assert_status(200);
    assert_eq!(capabilities("counters", &admin).await.json()["writes"], json!([]));
}
