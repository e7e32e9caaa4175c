//! Tests of batch requests, including which errors reject the whole batch and which fail only one
//! request.

use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};

use super::super::batches::MAX_REQUESTS;
use super::{Reply, Server, serve};

async fn send(server: &Server, requests: Value) -> Reply {
    let body = json!({ "requests": requests }).to_string();
    server.post("/v1/batch", body).await
}

#[tokio::test]
async fn a_batch_reads_and_writes_across_tables() {
    let server = serve().await;
    let body = r#"{"requests": [
        {"put": {"table": "raw", "partition_key": "a", "value": {"n": 1.10}}},
        {"put": {"table": "raw", "partition_key": "b", "value": null}},
        {"put": {"table": "raw", "partition_key_base64": "/w==", "value_base64": "AAE"}},
        {"put": {"table": "sorted", "partition_key": "a", "sort_key": "1",
                 "value": "text", "content_type": "text/plain"}},
        {"operation": {"table": "counters", "partition_key": "visits", "body": 1}},
        {"get": {"table": "raw", "partition_key": "nobody", "r": 1, "quorum": "sloppy"}},
        {"delete": {"table": "raw", "partition_key": "nothing", "w": "all", "context": null}}
    ]}"#;
    let reply = server.post("/v1/batch", body).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    let answers = reply.json()["answers"].clone();
    let statuses: Vec<u64> =
        answers.as_array().unwrap().iter().map(|one| one["status"].as_u64().unwrap()).collect();
    assert_eq!(statuses, [204, 204, 204, 204, 200, 404, 404]);
    assert_eq!(answers[4]["value"], "1");
    assert_eq!(answers[5]["code"], "not_found");

    let one = server.get("/v1/tables/raw/items/a").await;
    assert_eq!(
        (one.header("content-type"), &one.body[..]),
        ("application/json", &b"{\"n\": 1.10}"[..])
    );
    assert_eq!(answers[0]["context"], one.header("kinfold-context"));
    assert_eq!(server.get("/v1/tables/raw/items/b").await.body, "null");
    let bytes = server.get("/v1/tables/raw/items/%ff").await;
    assert_eq!(
        (bytes.header("content-type"), &bytes.body[..]),
        ("application/octet-stream", &[0, 1][..])
    );
    let text = server.get("/v1/tables/sorted/items/a/1").await;
    assert_eq!((text.header("content-type"), &text.body[..]), ("text/plain", &b"text"[..]));

    let context = answers[0]["context"].clone();
    let again = send(
        &server,
        json!([
            {"get": {"table": "raw", "partition_key": "a"}},
            {"delete": {"table": "raw", "partition_key": "b"}},
        ]),
    )
    .await
    .json();
    let got = &again["answers"][0];
    assert_eq!((&got["value"], &got["context"]), (&json!({"n": 1.1}), &context));
    assert_eq!((&got["etag"], &got["partition_key"]), (&json!(one.header("etag")), &json!("a")));
    assert!(got["written_at"].is_string(), "{got}");
    assert_eq!(again["answers"][1]["status"], 204);
}

#[tokio::test]
async fn siblings_are_no_failure() {
    let server = serve().await;
    server.write("/v1/tables/raw/items/a", "one").await;
    server.write("/v1/tables/raw/items/a", "two").await;
    let reply = send(&server, json!([{"get": {"table": "raw", "partition_key": "a"}}])).await;
    assert_eq!(reply.status, 200);
    let answer = &reply.json()["answers"][0];
    assert_eq!((&answer["status"], &answer["siblings"]), (&json!(300), &json!(2)));
    assert_eq!(answer["conflict"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn what_fails_alone_makes_the_batch_incomplete() {
    let server = serve().await;
    let reply = send(
        &server,
        json!([
            {"put": {"table": "raw", "partition_key": "a", "value": 1, "w": 2}},
            {"put": {"table": "raw", "partition_key": "b", "value": 2}},
            {"operation": {"table": "counters", "partition_key": "c", "body": {"take": 2}}},
        ]),
    )
    .await;
    reply.problem(409, "batch_incomplete");
    let told = reply.json();
    assert_eq!((&told["failed"], &told["stored"]), (&json!(2), &json!("maybe")));
    let [first, second, third] = &told["answers"].as_array().unwrap()[..] else {
        panic!("{told}");
    };
    assert_eq!(
        (&first["status"], &first["code"], &first["stored"]),
        (&json!(504), &json!("quorum_unmet"), &json!("maybe"))
    );
    assert_eq!(second["status"], 204);
    assert_eq!(
        (&third["status"], &third["code"], &third["stored"]),
        (&json!(400), &json!("bad_operation"), &json!("no"))
    );
}

#[tokio::test]
async fn what_can_be_seen_to_be_wrong_refuses_the_whole() {
    let server = serve().await;
    let fine = json!({"put": {"table": "raw", "partition_key": "fine", "value": 1}});
    let context = server.write("/v1/tables/raw/items/other", "x").await;
    let long = "x".repeat(1001);
    for (wrong, code) in [
        (json!({"put": {"table": "none", "partition_key": "a", "value": 1}}), "bad_request"),
        (json!({"put": {"table": "raw", "partition_key": "a"}}), "bad_request"),
        (
            json!({"put": {"table": "raw", "partition_key": "a", "value": 1, "value_base64": "AA=="}}),
            "bad_request",
        ),
        (
            json!({"put": {"table": "raw", "partition_key": "a", "value": 1, "colour": "red"}}),
            "bad_request",
        ),
        (
            json!({"put": {"table": "raw", "partition_key": "a", "value": 1, "context": context}}),
            "invalid_context",
        ),
        (
            json!({"put": {"table": "raw", "partition_key": "a", "value": 1, "w": 4}}),
            "invalid_quorum",
        ),
        (json!({"put": {"table": "raw", "partition_key": "a", "value": long}}), "bad_request"),
        (
            json!({"put": {"table": "raw", "partition_key": "a", "value": {}, "content_type": "text/plain"}}),
            "bad_request",
        ),
        (
            json!({"put": {"table": "raw", "partition_key": "a", "value_base64": "not base64!"}}),
            "bad_request",
        ),
        (json!({"put": {"table": "counters", "partition_key": "a", "value": 1}}), "bad_request"),
        (json!({"put": {"table": "sorted", "partition_key": "a", "value": 1}}), "bad_request"),
        (
            json!({"put": {"table": "raw", "partition_key": "a", "sort_key": "b", "value": 1}}),
            "bad_request",
        ),
        (json!({"put": {"table": "raw", "partition_key": "", "value": 1}}), "bad_request"),
        (json!({"put": {"table": "raw", "partition_key": "fine", "value": 2}}), "bad_request"),
        (json!({"get": {"table": "raw", "partition_key": "a", "value": 1}}), "bad_request"),
        (json!({"operation": {"table": "raw", "partition_key": "a", "body": 1}}), "bad_request"),
        (json!({"operation": {"table": "counters", "partition_key": "a"}}), "bad_request"),
        (json!({"frobnicate": {"table": "raw", "partition_key": "a"}}), "bad_request"),
        (json!(7), "bad_request"),
    ] {
        let reply = send(&server, json!([fine, wrong])).await;
        let detail = reply.problem(400, code);
        assert_eq!(reply.json()["request"], 1, "{detail}");
        assert_eq!(reply.json()["stored"], "no", "{detail}");
    }
    assert_eq!(server.get("/v1/tables/raw/items/fine").await.status, 404);
    let many = vec![json!({"get": {"table": "raw", "partition_key": "a"}}); MAX_REQUESTS + 1];
    for whole in [json!([]), json!({}), json!(many)] {
        send(&server, whole).await.problem(400, "bad_request");
    }
    for body in ["", "[]", "{\"request\": []}", "{\"requests\": [1", "{\"requests\": null}"] {
        server.post("/v1/batch", body).await.problem(400, "bad_request");
    }
    server.get("/v1/batch").await.problem(405, "method_not_allowed");
}

#[tokio::test]
async fn bodies_are_taken_as_people_send_them() {
    let server = serve().await;
    // Each encoding uses its own item key, because a put without a causal context would create a
    // sibling.
    let text = |key: char| {
        let put =
            format!("{{\"table\": \"raw\", \"partition_key\": \"{key}\", \"value\": \"\u{e9}\"}}");
        format!("{{\"requests\": [{{\"put\": {put}}}]}}\r\n")
    };
    let utf16 = |text: &str| -> Vec<u8> {
        let units = [0xfeff].into_iter().chain(text.encode_utf16());
        units.flat_map(u16::to_le_bytes).collect()
    };
    for (key, path, body) in [
        ('\u{e9}', "%C3%A9", text('\u{e9}').into_bytes()),
        ('\u{e8}', "%C3%A8", [b"\xef\xbb\xbf", text('\u{e8}').as_bytes()].concat()),
        ('\u{ea}', "%C3%AA", utf16(&text('\u{ea}'))),
    ] {
        let reply = server.post("/v1/batch", Bytes::from(body)).await;
        assert_eq!(reply.status, 200, "{key}: {reply:?}");
        let one = server.get(&format!("/v1/tables/raw/items/{path}")).await;
        assert_eq!(one.body, "\"\u{e9}\"", "{key}");
    }
    let text = text('\u{e9}');
    let latin: Vec<u8> = text.chars().map(|letter| letter as u8).collect();
    let detail = server.post("/v1/batch", Bytes::from(latin)).await.problem(400, "bad_request");
    assert!(detail.contains("UTF-8"), "{detail}");
}

#[tokio::test]
async fn an_item_that_has_no_room_is_to_be_asked_for_alone() {
    let server = serve().await;
    let large = json!({"r": 1, "w": 1, "max_value_bytes": "9MiB"}).to_string();
    let made = server.put("/v1/tables/large", &[], large).await;
    assert!(made.status.is_success(), "{made:?}");
    for key in ["a", "b", "c"] {
        let value = Bytes::from(vec![b'x'; 8 << 20]);
        let typed = [("content-type", "text/plain")];
        let path = format!("/v1/tables/large/items/{key}");
        assert_eq!(server.put(&path, &typed, value).await.status, 204);
    }
    let get = |key: &str| json!({"get": {"table": "large", "partition_key": key}});
    let reply = send(&server, json!([get("a"), get("b"), get("none")])).await;
    reply.problem(409, "batch_incomplete");
    let told = reply.json();
    assert_eq!(told["failed"], 1);
    assert_eq!(told["answers"][0]["status"], 200);
    assert_eq!(told["answers"][1]["code"], "answer_too_large");
    assert_eq!(told["answers"][2]["status"], 404);
}

#[tokio::test]
async fn a_key_makes_it_one_write_alone_and_in_a_batch() {
    let server = serve().await;
    let put = json!([{"put": {"table": "raw", "partition_key": "a", "value": 1, "idempotency_key": "k"}}]);
    assert_eq!(send(&server, put).await.status, 200);
    let headers = [("content-type", "application/json"), ("idempotency-key", "\"k\"")];
    let item = "/v1/tables/raw/items/a";
    server.put(item, &headers, "1").await;
    assert_eq!(server.get(item).await.header("kinfold-siblings"), "1");
    server.put(item, &headers[..1], "1").await;
    assert_eq!(server.get(item).await.header("kinfold-siblings"), "2");
}

#[tokio::test]
async fn a_batch_says_whether_anything_of_it_may_be_stored() {
    let server = serve().await;
    let put = json!({"put": {"table": "raw", "partition_key": "a", "value": 1}});
    let wrong = json!({"operation": {"table": "counters", "partition_key": "a", "body": "?"}});
    for (requests, stored) in [
        (json!([wrong]), "no"),
        (json!([{"get": {"table": "raw", "partition_key": "a"}}, wrong]), "no"),
        (json!([put, wrong]), "maybe"),
    ] {
        let reply = send(&server, requests.clone()).await;
        assert_eq!(reply.status, 409, "{requests}: {reply:?}");
        assert_eq!(reply.json()["stored"], stored, "{requests}");
    }
}

#[tokio::test]
async fn headers_that_say_what_a_batch_cannot_keep_are_refused() {
    let server = serve().await;
    let body = r#"{"requests": [{"get": {"table": "raw", "partition_key": "a"}}]}"#;
    for (header, status) in [
        (("idempotency-key", "once"), 400),
        (("content-encoding", "gzip"), 415),
        (("content-encoding", "identity"), 200),
    ] {
        let reply = server.send(Method::POST, "/v1/batch", &[header], body).await;
        assert_eq!(reply.status, status, "{header:?}: {reply:?}");
    }
}
