//! Tests of transactions whose items belong to several Raft groups on one node.

use serde_json::Value;

use super::*;

const PATH: &str = "/v1/transaction";

fn part(verb: &str, key: &str, more: Value) -> Value {
    let mut fields = json!({"table": "locks", "partition_key": key});
    let more = more.as_object().expect("fields").clone();
    fields.as_object_mut().expect("fields").extend(more);
    json!({ verb: fields })
}

fn put(key: &str, value: u64) -> Value {
    part("put", key, json!({ "value": value }))
}

async fn transact_as(server: &Server, headers: &[(&str, &str)], parts: &[Value]) -> Reply {
    let body = json!({ "requests": parts }).to_string();
    server.send(Method::POST, PATH, headers, body).await
}

async fn transact(server: &Server, parts: &[Value]) -> Reply {
    transact_as(server, &[], parts).await
}

/// Returns the status code of each request in a transaction response.
fn statuses(reply: &Reply) -> Vec<u64> {
    let body = reply.json();
    let answers = body["answers"].as_array().expect("answers");
    let status = |answer: &Value| answer["status"].as_u64().expect("a status");
    answers.iter().map(status).collect()
}

async fn value_of(server: &Server, key: &str) -> String {
    let item = server.get(&format!("/v1/tables/locks/items/{key}")).await;
    match item.status.as_u16() {
        200 => String::from_utf8_lossy(&item.body).into_owned(),
        status => status.to_string(),
    }
}

#[tokio::test]
async fn all_is_done_and_each_answer_has_its_tag_and_version() {
    let server = serve_strict().await;
    let absent = json!({"if_none_match": "*"});
    let parts =
        [put("a", 1), put("b", 2), part("delete", "c", json!({})), part("check", "d", absent)];
    let done = transact(&server, &parts).await;
    assert_eq!(done.status, 200, "{done:?}");
    assert_eq!(statuses(&done), [204, 204, 404, 204]);
    let first = &done.json()["answers"][0];
    let read = server.get("/v1/tables/locks/items/a").await;
    assert_eq!(first["etag"], read.header("etag"));
    assert_eq!(first["version"].to_string(), read.header("kinfold-version"));

    let is = json!({"if_match": first["etag"]});
    let parts = [part("check", "a", is.clone()), part("delete", "b", json!({}))];
    let done = transact(&server, &parts).await;
    assert_eq!(statuses(&done), [204, 204], "{done:?}");
    assert_eq!(done.json()["answers"][0]["etag"], is["if_match"]);
    assert_eq!(value_of(&server, "b").await, "404");
    // A condition check does not change the item's version.
    let again = server.get("/v1/tables/locks/items/a").await;
    assert_eq!(state(&again), state(&read));
}

#[tokio::test]
async fn what_stands_in_the_way_is_named_and_nothing_is_done() {
    let server = serve_strict().await;
    assert_eq!(transact(&server, &[put("a", 1)]).await.status, 200);
    let absent = json!({"value": 2, "if_none_match": "*"});
    let parts = [put("b", 2), part("put", "a", absent), put("c", 3)];
    let refused = transact(&server, &parts).await;
    refused.problem(409, "transaction_refused");
    assert_eq!(refused.json()["stored"], "no");
    assert_eq!(statuses(&refused), [424, 412, 424]);
    let body = refused.json();
    let present = server.get("/v1/tables/locks/items/a").await;
    assert_eq!(body["answers"][0]["code"], "not_done");
    assert_eq!(body["answers"][1]["code"], "precondition_failed");
    assert_eq!(body["answers"][1]["etag"], present.header("etag"));
    for (key, value) in [("a", "1"), ("b", "404"), ("c", "404")] {
        assert_eq!(value_of(&server, key).await, value, "{key}");
    }
}

#[tokio::test]
async fn operations_are_a_part_of_it() {
    let server = serve_strict().await;
    let sums = r#"{"consistency":"strict","reconciler":"sum"}"#;
    assert_eq!(server.put("/v1/tables/sums", &[], sums).await.status, 201);
    let add =
        |body: Value| json!({"operation": {"table": "sums", "partition_key": "k", "body": body}});
    let done = transact(&server, &[add(json!(2)), put("a", 1)]).await;
    assert_eq!(statuses(&done), [200, 204], "{done:?}");
    let sum = done.json()["answers"][0]["value"].to_string();
    assert_eq!(sum.trim_matches('"'), "2");
    let refused = transact(&server, &[put("a", 2), add(json!({}))]).await;
    refused.problem(409, "transaction_refused");
    assert_eq!(statuses(&refused), [424, 409]);
    assert_eq!(value_of(&server, "a").await, "1");
}

#[tokio::test]
async fn gets_alone_are_a_picture() {
    let server = serve_strict().await;
    assert_eq!(transact(&server, &[put("a", 1), put("b", 2)]).await.status, 200);
    let gets = ["a", "b", "c"].map(|key| part("get", key, json!({})));
    let seen = transact(&server, &gets).await;
    assert_eq!(seen.status, 200, "{seen:?}");
    assert_eq!(statuses(&seen), [200, 200, 404]);
    assert_eq!(seen.json()["answers"][1]["value"], 2);
}

#[tokio::test]
async fn the_same_sent_again_gets_the_first_answer() {
    let server = serve_strict().await;
    let parts = [put("a", 1), put("b", 2)];
    let key = [("idempotency-key", "order 1")];
    let first = transact_as(&server, &key, &parts).await;
    assert_eq!(first.status, 200, "{first:?}");
    assert_eq!(transact(&server, &[put("a", 7)]).await.status, 200);
    let again = transact_as(&server, &key, &parts).await;
    assert_eq!(again.json(), first.json());
    assert_eq!(value_of(&server, "a").await, "7");
    let other = transact_as(&server, &key, &[put("a", 1), put("b", 3)]).await;
    other.problem(422, "idempotency_key_reused");

    // Rejections are deduplicated too, unless the request is marked as a first attempt.
    let absent = json!({"value": 1, "if_none_match": "*"});
    let parts = [part("put", "a", absent), put("c", 3)];
    let key = [("idempotency-key", "order 2")];
    transact_as(&server, &key, &parts).await.problem(409, "transaction_refused");
    assert_eq!(server.delete("/v1/tables/locks/items/a", &[]).await.status, 204);
    transact_as(&server, &key, &parts).await.problem(409, "transaction_refused");
    let first = [("idempotency-key", "order 3"), ("kinfold-attempt", "1")];
    assert_eq!(transact_as(&server, &first, &parts).await.status, 200);
}

#[tokio::test]
async fn what_is_no_transaction_is_refused_before_anything_is_done() {
    let server = serve_strict().await;
    let eventual = json!({"put": {"table": "raw", "partition_key": "a", "value": 1}});
    let refused = transact(&server, &[put("a", 1), eventual]).await;
    let detail = refused.problem(400, "not_strict");
    assert!(detail.contains("request 1"), "{detail}");
    assert_eq!(refused.json()["request"], 1);
    let many: Vec<Value> = (0..101).map(|key| put(&key.to_string(), 1)).collect();
    for parts in [
        vec![],
        vec![put("a", 1), put("a", 2)],
        vec![put("a", 1), part("get", "b", json!({}))],
        vec![part("check", "a", json!({}))],
        vec![part("put", "a", json!({"value": 1, "idempotency_key": "b"}))],
        many,
    ] {
        transact(&server, &parts).await.problem(400, "bad_request");
    }
    assert_eq!(value_of(&server, "a").await, "404");
    let check = json!({"requests": [part("check", "a", json!({"if_match": "*"}))]});
    let batch = server.post("/v1/batch", check.to_string()).await;
    batch.problem(400, "bad_request");
}
