//! Tests of batch requests, including which errors reject the whole batch and which fail only one
//! request.

use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};

use super::{TestResponse, TestServer, serve};
use crate::batches::{MAX_BATCH_BYTES, MAX_BATCH_REQUESTS};

async fn send_batch(server: &TestServer, requests: Value) -> TestResponse {
    let body = json!({ "requests": requests }).to_string();
    server.post("/v1/batch", body).await
}

#[tokio::test]
async fn batch_reads_and_writes_across_tables() {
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
    reply.assert_status(200);
    let responses = reply.json()["answers"].clone();
    let statuses: Vec<u64> = responses
        .as_array()
        .unwrap()
        .iter()
        .map(|single| single["status"].as_u64().unwrap())
        .collect();
    assert_eq!(statuses, [204, 204, 204, 204, 200, 404, 404]);
    assert_eq!(responses[4]["value"], "1");
    assert_eq!(responses[5]["code"], "not_found");

    let single = server.get("/v1/tables/raw/items/a").await;
    assert_eq!(
        (single.header("content-type"), &single.body[..]),
        ("application/json", &b"{\"n\": 1.10}"[..])
    );
    assert_eq!(responses[0]["context"], single.header("kinfold-context"));
    assert_eq!(server.get("/v1/tables/raw/items/b").await.body, "null");
    let bytes = server.get("/v1/tables/raw/items/%ff").await;
    assert_eq!(
        (bytes.header("content-type"), &bytes.body[..]),
        ("application/octet-stream", &[0, 1][..])
    );
    let text = server.get("/v1/tables/sorted/items/a/1").await;
    assert_eq!((text.header("content-type"), &text.body[..]), ("text/plain", &b"text"[..]));

    let context = responses[0]["context"].clone();
    let second_batch = send_batch(
        &server,
        json!([
            {"get": {"table": "raw", "partition_key": "a"}},
            {"delete": {"table": "raw", "partition_key": "b"}},
        ]),
    )
    .await
    .json();
    let get_response = &second_batch["answers"][0];
    assert_eq!((&get_response["value"], &get_response["context"]), (&json!({"n": 1.1}), &context));
    assert_eq!(
        (&get_response["etag"], &get_response["partition_key"]),
        (&json!(single.header("etag")), &json!("a"))
    );
    assert!(get_response["written_at"].is_string(), "{get_response}");
    assert_eq!(second_batch["answers"][1]["status"], 204);
}

#[tokio::test]
async fn siblings_do_not_fail_batch() {
    let server = serve().await;
    server.put_text("/v1/tables/raw/items/a", "one").await;
    server.put_text("/v1/tables/raw/items/a", "two").await;
    let reply = send_batch(&server, json!([{"get": {"table": "raw", "partition_key": "a"}}])).await;
    assert_eq!(reply.status, 200);
    let response = &reply.json()["answers"][0];
    assert_eq!((&response["status"], &response["siblings"]), (&json!(300), &json!(2)));
    assert_eq!(response["conflict"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn partial_failure_returns_batch_incomplete() {
    let server = serve().await;
    let reply = send_batch(
        &server,
        json!([
            {"put": {"table": "raw", "partition_key": "a", "value": 1, "w": 2}},
            {"put": {"table": "raw", "partition_key": "b", "value": 2}},
            {"operation": {"table": "counters", "partition_key": "c", "body": {"take": 2}}},
        ]),
    )
    .await;
    reply.assert_problem(409, "batch_incomplete");
    let response = reply.json();
    assert_eq!((&response["failed"], &response["stored"]), (&json!(2), &json!("maybe")));
    let [first, second, third] = &response["answers"].as_array().unwrap()[..] else {
        panic!("{response}");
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
async fn invalid_request_rejects_whole_batch() {
    let server = serve().await;
    let valid_request = json!({"put": {"table": "raw", "partition_key": "fine", "value": 1}});
    let context = server.put_text("/v1/tables/raw/items/other", "x").await;
    let oversized_value = "x".repeat(1001);
    for (invalid_request, code) in [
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
        (
            json!({"put": {"table": "raw", "partition_key": "a", "value": oversized_value}}),
            "bad_request",
        ),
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
        let reply = send_batch(&server, json!([valid_request, invalid_request])).await;
        let detail = reply.assert_problem(400, code);
        assert_eq!(reply.json()["request"], 1, "{detail}");
        assert_eq!(reply.json()["stored"], "no", "{detail}");
    }
    assert_eq!(server.get("/v1/tables/raw/items/fine").await.status, 404);
    let too_many =
        vec![json!({"get": {"table": "raw", "partition_key": "a"}}); MAX_BATCH_REQUESTS + 1];
    for requests in [json!([]), json!({}), json!(too_many)] {
        send_batch(&server, requests).await.assert_problem(400, "bad_request");
    }
    for body in ["", "[]", "{\"request\": []}", "{\"requests\": [1", "{\"requests\": null}"] {
        server.post("/v1/batch", body).await.assert_problem(400, "bad_request");
    }
    server.get("/v1/batch").await.assert_problem(405, "method_not_allowed");
}

#[tokio::test]
async fn batch_accepts_byte_order_mark_and_utf16() {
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
        let stored = server.get(&format!("/v1/tables/raw/items/{path}")).await;
        assert_eq!(stored.body, "\"\u{e9}\"", "{key}");
    }
    let text = text('\u{e9}');
    let latin1: Vec<u8> = text.chars().map(|ch| ch as u8).collect();
    let detail =
        server.post("/v1/batch", Bytes::from(latin1)).await.assert_problem(400, "bad_request");
    assert!(detail.contains("UTF-8"), "{detail}");
}

#[tokio::test]
async fn item_over_batch_response_limit_fails_individually() {
    let server = serve().await;
    let table_definition = json!({"r": 1, "w": 1, "max_value_bytes": "9MiB"}).to_string();
    let created = server.put("/v1/tables/large", &[], table_definition).await;
    assert!(created.status.is_success(), "{created:?}");
    for key in ["a", "b", "c"] {
        let value = Bytes::from(vec![b'x'; 8 << 20]);
        let headers = [("content-type", "text/plain")];
        let path = format!("/v1/tables/large/items/{key}");
        assert_eq!(server.put(&path, &headers, value).await.status, 204);
    }
    let get = |key: &str| json!({"get": {"table": "large", "partition_key": key}});
    let reply = send_batch(&server, json!([get("a"), get("b"), get("none")])).await;
    reply.assert_problem(409, "batch_incomplete");
    let response = reply.json();
    assert_eq!(response["failed"], 1);
    assert_eq!(response["answers"][0]["status"], 200);
    assert_eq!(response["answers"][1]["code"], "answer_too_large");
    assert_eq!(response["answers"][2]["status"], 404);
}

#[tokio::test]
async fn full_batch_response_reports_outcomes_of_writes() {
    let server = serve().await;
    server.put("/v1/tables/large", &[], r#"{"r":1,"w":1,"max_value_bytes":"9MiB"}"#).await;
    server.put("/v1/tables/sums", &[], r#"{"consistency":"strict","reconciler":"sum"}"#).await;
    let mut requests = Vec::new();
    for key in ["a", "b"] {
        let value = Bytes::from(vec![b'x'; MAX_BATCH_BYTES as usize / 2 - 500]);
        let path = format!("/v1/tables/large/items/{key}");
        assert_eq!(server.put(&path, &[("content-type", "text/plain")], value).await.status, 204);
        requests.push(json!({"get": {"table": "large", "partition_key": key}}));
    }
    for key in (0..10).map(|key| key.to_string()) {
        requests.push(json!({"put": {"table": "raw", "partition_key": key, "value": 1}}));
        requests.push(json!({"operation": {"table": "sums", "partition_key": key, "body": 1}}));
    }
    requests.push(json!({"delete": {"table": "sums", "partition_key": "none", "if_match": "*"}}));
    let response = send_batch(&server, requests.into()).await.json();
    let statuses = [20, 21, 22].map(|index| response["answers"][index]["status"].as_u64());
    assert_eq!(statuses, [204, 204, 412].map(Some));
    assert_eq!(response["failed"], 1);
}

#[tokio::test]
async fn idempotency_key_deduplicates_across_batch_and_single_write() {
    let server = serve().await;
    let put = json!([{"put": {"table": "raw", "partition_key": "a", "value": 1, "idempotency_key": "k"}}]);
    assert_eq!(send_batch(&server, put).await.status, 200);
    let headers = [("content-type", "application/json"), ("idempotency-key", "\"k\"")];
    let item = "/v1/tables/raw/items/a";
    server.put(item, &headers, "1").await;
    assert_eq!(server.get(item).await.header("kinfold-siblings"), "1");
    server.put(item, &headers[..1], "1").await;
    assert_eq!(server.get(item).await.header("kinfold-siblings"), "2");
}

#[tokio::test]
async fn failed_batch_reports_whether_writes_may_be_stored() {
    let server = serve().await;
    let put = json!({"put": {"table": "raw", "partition_key": "a", "value": 1}});
    let invalid_request =
        json!({"operation": {"table": "counters", "partition_key": "a", "body": "?"}});
    for (requests, stored) in [
        (json!([invalid_request]), "no"),
        (json!([{"get": {"table": "raw", "partition_key": "a"}}, invalid_request]), "no"),
        (json!([put, invalid_request]), "maybe"),
    ] {
        let reply = send_batch(&server, requests.clone()).await;
        assert_eq!(reply.status, 409, "{requests}: {reply:?}");
        assert_eq!(reply.json()["stored"], stored, "{requests}");
    }
}

#[tokio::test]
async fn get_with_base64_returns_the_exact_bytes() {
    let server = serve().await;
    server.put("/v1/tables/locks", &[], r#"{"consistency": "strict"}"#).await.assert_status(201);
    let (stored, encoded) = (" [19.90,\r\n1]\n", "IFsxOS45MCwNCjFdCg==");
    let headers = [("content-type", "application/json")];
    for (path, value) in [("raw/items/a", stored), ("raw/items/b", stored), ("raw/items/b", "1")] {
        server.put(&format!("/v1/tables/{path}"), &headers, value).await.assert_status(204);
    }
    server.put("/v1/tables/locks/items/a", &headers, stored).await.assert_status(204);
    let get = |table, key| json!({"get": {"table": table, "partition_key": key, "base64": true}});
    let batch = json!({"requests": [get("raw", "a"), get("locks", "a"), get("raw", "b")]});
    let answers = server.post("/v1/batch", batch.to_string()).await.json()["answers"].take();
    let snapshot = json!({"requests": [get("locks", "a")]});
    let snapshot = server.post("/v1/transaction", snapshot.to_string()).await.json();
    for item in [&answers[0], &answers[1], &answers[2]["conflict"][0], &snapshot["answers"][0]] {
        assert_eq!((item.get("value"), &item["value_base64"]), (None, &json!(encoded)), "{item}");
    }

    let put = json!({"put": {"table": "raw", "partition_key": "c", "value": 1, "base64": true}});
    let reply = server.post("/v1/batch", json!({"requests": [put]}).to_string()).await;
    reply.assert_problem(400, "bad_request");
}

#[tokio::test]
async fn batch_rejects_unsupported_headers() {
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

#[tokio::test]
async fn unmet_read_quorum_fails_only_its_own_request() {
    let server = serve().await;
    let requests = json!([
        {"put": {"table": "raw", "partition_key": "a", "value": 1}},
        {"get": {"table": "raw", "partition_key": "b", "r": "all"}},
    ]);
    let reply = send_batch(&server, requests).await;
    reply.assert_problem(409, "batch_incomplete");
    assert_eq!(reply.json()["failed"], 1);
    assert_eq!(reply.json()["answers"][1]["status"], 503);
    assert_eq!(server.get("/v1/tables/raw/items/a").await.body, "1");
}
