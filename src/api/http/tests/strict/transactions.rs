//! Tests of transactions whose items belong to several Raft groups on one node.

use serde_json::Value;

use super::*;

const TRANSACTION_PATH: &str = "/v1/transaction";

fn item_request(verb: &str, key: &str, extra_fields: Value) -> Value {
    let mut fields = json!({"table": "locks", "partition_key": key});
    let extra_fields = extra_fields.as_object().expect("fields").clone();
    fields.as_object_mut().expect("fields").extend(extra_fields);
    json!({ verb: fields })
}

fn put_request(key: &str, value: u64) -> Value {
    item_request("put", key, json!({ "value": value }))
}

async fn transact_with_headers(
    server: &TestServer,
    headers: &[(&str, &str)],
    requests: &[Value],
) -> TestResponse {
    let body = json!({ "requests": requests }).to_string();
    server.send(Method::POST, TRANSACTION_PATH, headers, body).await
}

async fn transact(server: &TestServer, requests: &[Value]) -> TestResponse {
    transact_with_headers(server, &[], requests).await
}

/// Returns the status code of each request in a transaction response.
fn statuses(reply: &TestResponse) -> Vec<u64> {
    let body = reply.json();
    let responses = body["answers"].as_array().expect("answers");
    let status = |response: &Value| response["status"].as_u64().expect("a status");
    responses.iter().map(status).collect()
}

async fn value_or_status(server: &TestServer, key: &str) -> String {
    let item = server.get(&format!("/v1/tables/locks/items/{key}")).await;
    match item.status.as_u16() {
        200 => String::from_utf8_lossy(&item.body).into_owned(),
        status => status.to_string(),
    }
}

#[tokio::test]
async fn committed_transaction_returns_etags_and_versions() {
    let server = serve_strict_table().await;
    let if_absent = json!({"if_none_match": "*"});
    let requests = [
        put_request("a", 1),
        put_request("b", 2),
        item_request("delete", "c", json!({})),
        item_request("check", "d", if_absent),
    ];
    let commit_response = transact(&server, &requests).await;
    commit_response.assert_status(200);
    assert_eq!(statuses(&commit_response), [204, 204, 404, 204]);
    let first = &commit_response.json()["answers"][0];
    let read = server.get("/v1/tables/locks/items/a").await;
    assert_eq!(first["etag"], read.header("etag"));
    assert_eq!(first["version"].to_string(), read.header("kinfold-version"));

    let condition = json!({"if_match": first["etag"]});
    let requests =
        [item_request("check", "a", condition.clone()), item_request("delete", "b", json!({}))];
    let commit_response = transact(&server, &requests).await;
    assert_eq!(statuses(&commit_response), [204, 204], "{commit_response:?}");
    assert_eq!(commit_response.json()["answers"][0]["etag"], condition["if_match"]);
    assert_eq!(value_or_status(&server, "b").await, "404");
    // A condition check does not change the item's version.
    let reread = server.get("/v1/tables/locks/items/a").await;
    assert_eq!(version_headers(&reread), version_headers(&read));
}

#[tokio::test]
async fn failed_condition_aborts_transaction_and_is_reported() {
    let server = serve_strict_table().await;
    assert_eq!(transact(&server, &[put_request("a", 1)]).await.status, 200);
    let if_absent = json!({"value": 2, "if_none_match": "*"});
    let requests = [put_request("b", 2), item_request("put", "a", if_absent), put_request("c", 3)];
    let rejected_response = transact(&server, &requests).await;
    rejected_response.assert_problem(409, "transaction_refused");
    assert_eq!(rejected_response.json()["stored"], "no");
    assert_eq!(statuses(&rejected_response), [424, 412, 424]);
    let body = rejected_response.json();
    let current = server.get("/v1/tables/locks/items/a").await;
    assert_eq!(body["answers"][0]["code"], "not_done");
    assert_eq!(body["answers"][1]["code"], "precondition_failed");
    assert_eq!(body["answers"][1]["etag"], current.header("etag"));
    for (key, value) in [("a", "1"), ("b", "404"), ("c", "404")] {
        assert_eq!(value_or_status(&server, key).await, value, "{key}");
    }
}

#[tokio::test]
async fn transaction_can_include_module_operations() {
    let server = serve_strict_table().await;
    let definition = r#"{"consistency":"strict","reconciler":"sum"}"#;
    assert_eq!(server.put("/v1/tables/sums", &[], definition).await.status, 201);
    let add =
        |body: Value| json!({"operation": {"table": "sums", "partition_key": "k", "body": body}});
    let commit_response = transact(&server, &[add(json!(2)), put_request("a", 1)]).await;
    assert_eq!(statuses(&commit_response), [200, 204], "{commit_response:?}");
    let sum = commit_response.json()["answers"][0]["value"].to_string();
    assert_eq!(sum.trim_matches('"'), "2");
    let rejected_response = transact(&server, &[put_request("a", 2), add(json!({}))]).await;
    rejected_response.assert_problem(409, "transaction_refused");
    assert_eq!(statuses(&rejected_response), [424, 409]);
    assert_eq!(value_or_status(&server, "a").await, "1");
}

#[tokio::test]
async fn read_only_transaction_returns_snapshot() {
    let server = serve_strict_table().await;
    assert_eq!(transact(&server, &[put_request("a", 1), put_request("b", 2)]).await.status, 200);
    let gets = ["a", "b", "c"].map(|key| item_request("get", key, json!({})));
    let snapshot = transact(&server, &gets).await;
    snapshot.assert_status(200);
    assert_eq!(statuses(&snapshot), [200, 200, 404]);
    assert_eq!(snapshot.json()["answers"][1]["value"], 2);
}

#[tokio::test]
async fn retried_transaction_returns_original_response() {
    let server = serve_strict_table().await;
    let requests = [put_request("a", 1), put_request("b", 2)];
    let key = [("idempotency-key", "order 1")];
    let first = transact_with_headers(&server, &key, &requests).await;
    first.assert_status(200);
    assert_eq!(transact(&server, &[put_request("a", 7)]).await.status, 200);
    let retry_response = transact_with_headers(&server, &key, &requests).await;
    assert_eq!(retry_response.json(), first.json());
    assert_eq!(value_or_status(&server, "a").await, "7");
    let other =
        transact_with_headers(&server, &key, &[put_request("a", 1), put_request("b", 3)]).await;
    other.assert_problem(422, "idempotency_key_reused");

    // Retrying a rejected transaction with the same idempotency key returns the same rejection,
    // unless the request has `Kinfold-Attempt: 1`.
    let if_absent = json!({"value": 1, "if_none_match": "*"});
    let requests = [item_request("put", "a", if_absent), put_request("c", 3)];
    let key = [("idempotency-key", "order 2")];
    transact_with_headers(&server, &key, &requests)
        .await
        .assert_problem(409, "transaction_refused");
    assert_eq!(server.delete("/v1/tables/locks/items/a", &[]).await.status, 204);
    transact_with_headers(&server, &key, &requests)
        .await
        .assert_problem(409, "transaction_refused");
    let first = [("idempotency-key", "order 3"), ("kinfold-attempt", "1")];
    assert_eq!(transact_with_headers(&server, &first, &requests).await.status, 200);
}

#[tokio::test]
async fn retry_of_rejected_transaction_reports_no_write_as_applied() {
    let server = serve_strict_table().await;
    let requests = [put_request("a", 1), item_request("check", "b", json!({"if_match": "*"}))];
    for _ in 0..2 {
        let reply = transact_with_headers(&server, &[("idempotency-key", "k")], &requests).await;
        assert_eq!(statuses(&reply), [424, 412]);
    }
}

#[tokio::test]
async fn invalid_transaction_is_rejected_without_side_effects() {
    let server = serve_strict_table().await;
    let eventual_table_put = json!({"put": {"table": "raw", "partition_key": "a", "value": 1}});
    let rejected_response = transact(&server, &[put_request("a", 1), eventual_table_put]).await;
    let detail = rejected_response.assert_problem(400, "not_strict");
    assert!(detail.contains("request 1"), "{detail}");
    assert_eq!(rejected_response.json()["request"], 1);
    let too_many: Vec<Value> = (0..101).map(|key| put_request(&key.to_string(), 1)).collect();
    for requests in [
        vec![],
        vec![put_request("a", 1), put_request("a", 2)],
        vec![put_request("a", 1), item_request("get", "b", json!({}))],
        vec![item_request("check", "a", json!({}))],
        vec![item_request("put", "a", json!({"value": 1, "idempotency_key": "b"}))],
        too_many,
    ] {
        transact(&server, &requests).await.assert_problem(400, "bad_request");
    }
    assert_eq!(value_or_status(&server, "a").await, "404");
    let check = json!({"requests": [item_request("check", "a", json!({"if_match": "*"}))]});
    let batch = server.post("/v1/batch", check.to_string()).await;
    batch.assert_problem(400, "bad_request");
}
