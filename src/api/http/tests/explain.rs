//! Tests of `?explain=true` that need neither several replicas nor a WASM module.

use super::*;

const ITEM_PATH: &str = "/v1/tables/raw/items/k";

/// Returns the item's explanation. Asserts its outcome and status, and that a normal read has the
/// same status and context.
async fn assert_explains(server: &TestServer, outcome: &str, status: u16) -> Value {
    let response = server.get(&format!("{ITEM_PATH}?explain=true")).await;
    response.assert_status(200);
    let explanation = response.json();
    assert_eq!(explanation["outcome"], outcome, "{explanation}");
    assert_eq!(explanation["status"], status, "{explanation}");
    assert!(explanation["story"].as_str().unwrap().ends_with('.'), "{explanation}");
    let plain = server.get(ITEM_PATH).await;
    assert_eq!(plain.status, status);
    assert_eq!(explanation["context"], plain.header("kinfold-context"));
    explanation
}

#[tokio::test]
async fn explains_unmerged_siblings_and_tombstones() {
    let server = serve().await;
    server.put_text(ITEM_PATH, "one").await;
    assert_eq!(server.delete(ITEM_PATH, &[]).await.status, 204);
    let explanation = assert_explains(&server, "deleted", 404).await;
    assert_eq!(explanation["code"], "not_found");
    let siblings = explanation["siblings"].as_array().unwrap();
    assert_eq!((siblings.len(), siblings[0]["deleted"].as_bool()), (1, Some(true)));
    assert_eq!(siblings[0]["hash"], Value::Null);

    // A blind write becomes a sibling of the tombstone.
    server.put_text(ITEM_PATH, "two").await;
    let explanation = assert_explains(&server, "siblings", 300).await;
    let siblings = explanation["siblings"].as_array().unwrap();
    let tombstones = siblings.iter().filter(|sibling| sibling["deleted"] == true);
    assert_eq!((tombstones.count(), siblings.len()), (1, 2));
    assert_eq!((&explanation["value"], &explanation["reason"]), (&Value::Null, &Value::Null));
}

#[tokio::test]
async fn invalid_explain_requests_are_rejected() {
    let server = serve().await;
    for (query, status, code) in [
        ("explain=maybe", 400, "bad_request"),
        ("explain=true&explain=true", 400, "bad_request"),
        ("explain=true&siblings=true", 400, "bad_request"),
        ("explain=true&r=9", 400, "invalid_quorum"),
        ("explain=false", 404, "not_found"),
    ] {
        server.get(&format!("{ITEM_PATH}?{query}")).await.assert_problem(status, code);
    }
    server.get("/v1/tables/none/items/k?explain=true").await.assert_problem(404, "no_such_table");
    let path = format!("{ITEM_PATH}?explain=true");
    server.put(&path, &[], "x").await.assert_problem(400, "bad_request");
    // An explanation is not a cacheable representation of the item, so `If-None-Match` is ignored.
    server.put_text(ITEM_PATH, "x").await;
    assert_eq!(server.get_with_headers(&path, &[("if-none-match", "*")]).await.status, 200);
}
