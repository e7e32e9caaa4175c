//! Tests of the HTTP API for items in strict tables.

mod derived;
mod operations;
mod reads;
mod transactions;

use kinfold_base::clock::Clock as _;
use kinfold_node::Node;
use kinfold_strict::request::{Rejection, StallCause};
use kinfold_strict::storage::StorageFailure;
use serde_json::json;

use super::*;
use crate::problem::Problem;

const TABLE_PATH: &str = "/v1/tables/locks";
const ITEM_PATH: &str = "/v1/tables/locks/items/k";

async fn serve_strict_table() -> TestServer {
    let server = serve().await;
    server.put(TABLE_PATH, &[], r#"{"consistency":"strict"}"#).await.assert_status(201);
    server
}

/// Returns the response headers that identify an item version: ETag, version number and context.
fn version_headers(reply: &TestResponse) -> [String; 3] {
    ["etag", "kinfold-version", "kinfold-context"].map(|name| reply.header(name).to_owned())
}

#[tokio::test]
async fn every_successful_write_increases_version() {
    let server = serve_strict_table().await;
    let first = server.put(ITEM_PATH, &[("content-type", "text/plain")], "a").await;
    assert_eq!((first.status.as_u16(), &*first.body), (204, &b""[..]));
    let read = server.get(ITEM_PATH).await;
    assert_eq!((read.status.as_u16(), &*read.body), (200, &b"a"[..]));
    assert_eq!(read.header("content-type"), "text/plain");
    assert_eq!(read.header("kinfold-siblings"), "1");
    assert_eq!(version_headers(&read), version_headers(&first));
    let prefer = [("prefer", "return=representation")];
    let second = server.put(ITEM_PATH, &prefer, "b").await;
    assert_eq!((second.status.as_u16(), &*second.body), (200, &b"b"[..]));
    assert_eq!(second.header("preference-applied"), "return=representation");
    let delete_response = server.delete(ITEM_PATH, &[]).await;
    assert_eq!(delete_response.status, 204);
    let versions = [&first, &second, &delete_response].map(|reply| {
        let version = reply.header("kinfold-version");
        version.parse::<u64>().expect("a whole number")
    });
    assert!(versions.is_sorted_by(|earlier, later| earlier < later), "{versions:?}");
    let etag = first.header("etag");
    let conditional_read = server.get_with_headers(ITEM_PATH, &[("if-none-match", etag)]).await;
    assert_eq!(conditional_read.status, 404);
    assert!(conditional_read.has_header("kinfold-context"));
    let second_delete = server.delete(ITEM_PATH, &[]).await;
    second_delete.assert_problem(404, "not_found");
    assert_eq!(second_delete.json()["stored"], "no");
}

#[tokio::test]
async fn failed_precondition_changes_nothing_and_returns_current_version() {
    let server = serve_strict_table().await;
    let if_absent = [("if-none-match", "*")];
    let create_response = server.put(ITEM_PATH, &if_absent, "\"a\"").await;
    assert_eq!(create_response.status, 204);
    let rejected_response = server.put(ITEM_PATH, &if_absent, "b").await;
    rejected_response.assert_problem(412, "precondition_failed");
    assert_eq!(rejected_response.json()["stored"], "no");
    assert!(rejected_response.json().get("item").is_none());
    assert_eq!(version_headers(&rejected_response), version_headers(&create_response));
    let etag = create_response.header("etag").to_owned();
    let json = [("if-match", &*etag), ("content-type", "application/json")];
    let next = server.put(ITEM_PATH, &json, "{\"n\":1.50}").await;
    next.assert_status(204);
    let headers = [("if-match", &*etag), ("prefer", "return=representation")];
    let stale_write_response = server.put(ITEM_PATH, &headers, "c").await;
    stale_write_response.assert_problem(412, "precondition_failed");
    let text = String::from_utf8_lossy(&stale_write_response.body).into_owned();
    assert!(text.contains("\"value\":{\"n\":1.50}"), "{text}");
    let item = &stale_write_response.json()["item"];
    assert_eq!(item["etag"], next.header("etag"));
    assert_eq!(item["version"].to_string(), next.header("kinfold-version"));
    assert_eq!(item["partition_key"], "k");
    for path in [ITEM_PATH, "/v1/tables/locks/items/other"] {
        let rejected_response = server.delete(path, &[("if-match", &etag)]).await;
        rejected_response.assert_problem(412, "precondition_failed");
    }
    let missing = "/v1/tables/locks/items/nothing";
    let rejected_response = server.put(missing, &[("if-match", "*")], "x").await;
    rejected_response.assert_problem(412, "precondition_failed");
    assert!(
        !rejected_response.has_header("etag") && !rejected_response.has_header("kinfold-version")
    );
    assert_eq!(server.delete(ITEM_PATH, &[("if-match", "*")]).await.status, 204);
}

#[tokio::test]
async fn conditional_headers_handle_weak_unquoted_and_multiple_etags() {
    let server = serve_strict_table().await;
    let put_response = server.put(ITEM_PATH, &[], "a").await;
    let etag = put_response.header("etag").to_owned();
    let weak_etag = format!("W/{etag}");
    let rejected_response = server.put(ITEM_PATH, &[("if-match", &weak_etag)], "b").await;
    let detail = rejected_response.assert_problem(412, "precondition_failed");
    assert!(detail.contains("weak tag"), "{detail}");
    let etag_list = format!("\"of another\", {weak_etag}, {etag}");
    let put_response = server.put(ITEM_PATH, &[("if-match", &etag_list)], "b").await;
    put_response.assert_status(204);
    let unquoted_etag = put_response.header("etag").trim_matches('"').to_owned();
    let put_response = server.put(ITEM_PATH, &[("if-match", &unquoted_etag)], "c").await;
    put_response.assert_status(204);
    for (name, value) in [
        ("if-match", "bare"),
        ("if-match", ""),
        ("if-none-match", &*etag),
        ("if-none-match", "\"*\""),
        ("if-unmodified-since", "Thu, 31 Dec 2026 12:00:00 GMT"),
    ] {
        let rejected_response = server.put(ITEM_PATH, &[(name, value)], "d").await;
        rejected_response.assert_problem(400, "bad_request");
    }
    let current_etag = put_response.header("etag").to_owned();
    for (name, value, status) in [
        ("if-none-match", &*current_etag, 304),
        ("if-none-match", "*", 304),
        ("if-none-match", &etag, 200),
        ("if-match", &current_etag, 200),
        ("if-match", &etag, 412),
    ] {
        let reply = server.get_with_headers(ITEM_PATH, &[(name, value)]).await;
        assert_eq!(reply.status, status, "{name}: {value}");
        assert_eq!(reply.header("etag"), current_etag);
    }
}

#[tokio::test]
async fn write_with_context_is_compare_and_swap() {
    let server = serve_strict_table().await;
    let missing = server.get(ITEM_PATH).await;
    missing.assert_problem(404, "not_found");
    let absent_context = missing.header("kinfold-context").to_owned();
    server.put(ITEM_PATH, &[("kinfold-context", &absent_context)], "a").await.assert_status(204);
    let losing_write_response =
        server.put(ITEM_PATH, &[("kinfold-context", &absent_context)], "b").await;
    losing_write_response.assert_problem(412, "precondition_failed");
    let read_context = server.get(ITEM_PATH).await.header("kinfold-context").to_owned();
    server.put(ITEM_PATH, &[("kinfold-context", &read_context)], "c").await.assert_status(204);
    let stale_write_response =
        server.delete(ITEM_PATH, &[("kinfold-context", &read_context)]).await;
    stale_write_response.assert_problem(412, "precondition_failed");
    let current_context = stale_write_response.header("kinfold-context").to_owned();
    let delete_response = server.delete(ITEM_PATH, &[("kinfold-context", &current_context)]).await;
    assert_eq!(delete_response.status, 204);
    let deleted_context = delete_response.header("kinfold-context").to_owned();
    server.put(ITEM_PATH, &[("kinfold-context", &deleted_context)], "d").await.assert_status(204);
    let other = "/v1/tables/locks/items/other";
    let rejected_response = server.put(other, &[("kinfold-context", &deleted_context)], "d").await;
    rejected_response.assert_problem(400, "invalid_context");
}

#[tokio::test]
async fn retried_write_returns_original_response() {
    let server = serve_strict_table().await;
    let idempotency_headers = |extra: &[(&'static str, &'static str)]| {
        let first = ("idempotency-key", "5c1d");
        std::iter::once(first).chain(extra.iter().copied()).collect::<Vec<_>>()
    };
    let first = server.put(ITEM_PATH, &idempotency_headers(&[("kinfold-attempt", "1")]), "a").await;
    server.put(ITEM_PATH, &[], "b").await;
    let retry_response =
        server.put(ITEM_PATH, &idempotency_headers(&[("kinfold-attempt", "2")]), "a").await;
    assert_eq!(
        (retry_response.status, version_headers(&retry_response)),
        (first.status, version_headers(&first))
    );
    assert_eq!(server.get(ITEM_PATH).await.body, "b");
    let reused_key_response = server.put(ITEM_PATH, &idempotency_headers(&[]), "c").await;
    reused_key_response.assert_problem(422, "idempotency_key_reused");
    let reused_key_response =
        server.put(ITEM_PATH, &idempotency_headers(&[("if-match", "*")]), "a").await;
    reused_key_response.assert_problem(422, "idempotency_key_reused");
    let sent_at = "2026-12-31T12:00:00Z";
    let reply =
        server.put(ITEM_PATH, &idempotency_headers(&[("kinfold-sent", sent_at)]), "a").await;
    reply.assert_problem(400, "bad_request");
    // A client library may have taken its time from a clock that has since been corrected.
    let headers = idempotency_headers(&[("kinfold-sent", sent_at), ("kinfold-attempt", "2")]);
    let reply = server.put(ITEM_PATH, &headers, "a").await;
    assert_eq!((reply.status, version_headers(&reply)), (first.status, version_headers(&first)));
    let retry_response =
        server.put(ITEM_PATH, &idempotency_headers(&[("kinfold-sent", "0")]), "a").await;
    assert_eq!(
        (retry_response.status, version_headers(&retry_response)),
        (first.status, version_headers(&first))
    );
    server.put(ITEM_PATH, &[("kinfold-attempt", "1")], "a").await.assert_status(204);
    for invalid in ["0", "two", "2"] {
        let reply = server.put(ITEM_PATH, &[("kinfold-attempt", invalid)], "a").await;
        reply.assert_problem(400, "bad_request");
    }
}

#[tokio::test]
async fn rejection_reports_whether_write_may_be_applied() {
    for (rejection, status, code, stored) in [
        (Rejection::QuorumUnmet { may_have_applied: false }, 503, "quorum_unmet", "no"),
        (Rejection::QuorumUnmet { may_have_applied: true }, 504, "quorum_unmet", "maybe"),
        (Rejection::DedupRecordExpired, 409, "outcome_forgotten", "maybe"),
        (Rejection::Overloaded, 503, "overloaded", "no"),
        (Rejection::NotReady("it starts".into()), 503, "not_ready", "no"),
        (Rejection::Storage(StorageFailure::Other("it broke".into())), 500, "storage_failed", "no"),
        (StallCause::Contention.into(), 503, "busy", "no"),
        (Rejection::Indeterminate(StallCause::Contention), 503, "busy", "maybe"),
        (StallCause::DiskFull.into(), 507, "storage_full", "no"),
        (Rejection::Indeterminate(StallCause::DiskFull), 507, "storage_full", "maybe"),
        // A leader of release 0.3 sends the text of the store's error.
        (Rejection::Storage(StorageFailure::DiskFull), 507, "storage_full", "no"),
    ] {
        for method in [Method::PUT, Method::GET] {
            let problem = Problem::from(rejection.clone()).for_method(&method);
            let (parts, body) = problem.into_response().into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let response: Value = serde_json::from_slice(&body).unwrap();
            let expected = match method {
                Method::GET => Value::Null,
                _ => stored.into(),
            };
            let expected = (status, &json!(code), &expected);
            let response = (parts.status.as_u16(), &response["code"], &response["stored"]);
            assert_eq!(response, expected);
        }
    }
}

#[tokio::test]
async fn long_poll_returns_when_item_changes() {
    let server = serve_strict_table().await;
    let create_response = server.put(ITEM_PATH, &[], "a").await;
    let (etag, long_poll_path) = (etag_of(&create_response), format!("{ITEM_PATH}?wait=30s"));
    let if_changed = [("if-none-match", etag)];
    let short_poll_path = format!("{ITEM_PATH}?wait=20ms");
    let unchanged_response = server.get_with_headers(&short_poll_path, &if_changed).await;
    assert_eq!(
        (unchanged_response.status.as_u16(), version_headers(&unchanged_response)),
        (304, version_headers(&create_response))
    );
    let change = async {
        // The response is the same whether the long poll or the write arrives first.
        tokio::task::yield_now().await;
        server.put("/v1/tables/locks/items/other", &[], "x").await;
        server.put(ITEM_PATH, &[], "b").await
    };
    let (read, write_response) =
        tokio::join!(server.get_with_headers(&long_poll_path, &if_changed), change);
    assert_eq!((read.status.as_u16(), &*read.body), (200, &b"b"[..]), "{read:?}");
    assert_eq!(version_headers(&read), version_headers(&write_response));
    let if_absent = [("if-none-match", "*")];
    let (missing, delete_response) = tokio::join!(
        server.get_with_headers(&long_poll_path, &if_absent),
        server.delete(ITEM_PATH, &[])
    );
    assert_eq!((missing.status.as_u16(), delete_response.status.as_u16()), (404, 204));
    assert!(!server.limiter.is_full());
    for (path, headers) in [
        (long_poll_path.clone(), &[][..]),
        (format!("{long_poll_path}&stale=true"), &if_changed[..]),
        (format!("{ITEM_PATH}?wait=2min"), &if_changed[..]),
    ] {
        server.get_with_headers(&path, headers).await.assert_problem(400, "bad_request");
    }
}

/// Sends a batch and returns the HTTP response together with the per-request results.
async fn send_batch(
    server: &TestServer,
    headers: &[(&str, &str)],
    requests: Value,
) -> (TestResponse, Vec<Value>) {
    let body = json!({ "requests": requests }).to_string();
    let reply = server.send(Method::POST, "/v1/batch", headers, body).await;
    let responses = reply.json()["answers"].as_array().cloned();
    (reply, responses.unwrap_or_default())
}

#[tokio::test]
async fn batch_responses_match_single_requests() {
    let server = serve_strict_table().await;
    let create_response = server.put(ITEM_PATH, &[], "a").await;
    let etag = create_response.header("etag");
    let (reply, responses) = send_batch(
        &server,
        &[],
        json!([
            {"put": {"table": "locks", "partition_key": "k", "value": 1.5, "if_match": etag}},
            {"put": {"table": "raw", "partition_key": "k", "value": 2}},
            {"put": {"table": "locks", "partition_key": "new", "value": 3, "if_none_match": "*"}},
            {"get": {"table": "locks", "partition_key": "nothing", "r": "quorum"}},
            {"get": {"table": "raw", "partition_key": "nothing"}},
            {"delete": {"table": "locks", "partition_key": "nobody"}},
        ]),
    )
    .await;
    reply.assert_status(200);
    let statuses = responses.iter().filter_map(|response| response["status"].as_u64());
    assert_eq!(statuses.collect::<Vec<_>>(), [204, 204, 204, 404, 404, 404]);
    assert!(responses[1].get("version").is_none(), "{responses:?}");
    let read = server.get(ITEM_PATH).await;
    assert_eq!((read.header("content-type"), &*read.body), ("application/json", &b"1.5"[..]));
    assert_eq!(responses[0]["etag"], read.header("etag"));
    assert_eq!(responses[0]["version"].to_string(), read.header("kinfold-version"));
    assert_eq!(responses[0]["context"], read.header("kinfold-context"));

    let (reply, responses) = send_batch(
        &server,
        &[],
        json!([
            {"delete": {"table": "locks", "partition_key": "k", "if_match": etag}},
            {"get": {"table": "locks", "partition_key": "new"}},
            {"put": {"table": "locks", "partition_key": "nothing", "value": 1,
                "context": responses[3]["context"]}},
        ]),
    )
    .await;
    reply.assert_problem(409, "batch_incomplete");
    assert_eq!(responses[0]["code"], "precondition_failed");
    assert_eq!(responses[0]["stored"], "no");
    assert_eq!(responses[0]["etag"], read.header("etag"));
    assert_eq!((&responses[1]["value"], &responses[1]["status"]), (&json!(3), &json!(200)));
    assert_eq!(responses[2]["status"], 204);
}

#[tokio::test]
async fn single_write_can_be_retried_in_batch() {
    let server = serve_strict_table().await;
    let headers = [("idempotency-key", "5c1d"), ("content-type", "application/json")];
    let first = server.put(&format!("{ITEM_PATH}?expires=1h"), &headers, "1").await;
    first.assert_status(204);
    server.put(ITEM_PATH, &[], "b").await;
    let put = |extra: Value| {
        let mut put = json!({"table": "locks", "partition_key": "k", "value": 1, "expires": "1h"});
        let extra = extra.as_object().cloned().unwrap_or_default();
        put.as_object_mut().expect("an object").extend(extra);
        json!([{ "put": put }])
    };
    let retry_headers = [("kinfold-attempt", "2")];
    let (_, responses) =
        send_batch(&server, &retry_headers, put(json!({"idempotency_key": "5c1d"}))).await;
    assert_eq!(responses[0]["etag"], first.header("etag"));
    assert_eq!(server.get(ITEM_PATH).await.body, "b");
    for (headers, extra) in [
        (&retry_headers[..], json!({})),
        (&[][..], json!({"if_none_match": etag_of(&first)})),
        (&[][..], json!({"if_match": "what"})),
        (&[][..], json!({"r": 1})),
    ] {
        let (rejected_response, _) = send_batch(&server, headers, put(extra)).await;
        rejected_response.assert_status(400);
        assert_eq!(rejected_response.json()["request"], 0);
    }
    let eventual_table_batch = json!([{"put": {"table": "raw", "partition_key": "k", "value": 1,
        "if_match": "*"}}]);
    let (rejected_response, _) = send_batch(&server, &[], eventual_table_batch).await;
    let detail = rejected_response.assert_problem(400, "bad_request");
    assert!(detail.contains("consistency = \"strict\""), "{detail}");
}

fn etag_of(reply: &TestResponse) -> &str {
    reply.header("etag")
}

/// Advances the test clock by `ms` milliseconds while ticking the nodes.
pub(super) async fn advance_time(server: &TestServer, ms: u64) {
    let until_ms = server.cluster.clock.now().monotonic_ms + ms;
    let clock = server.cluster.clock.clone();
    let has_elapsed = |_: &Node| clock.now().monotonic_ms >= until_ms;
    server.cluster.advance_until(has_elapsed).await;
}

#[tokio::test]
async fn item_expires_by_write_ttl_or_table_ttl() {
    let server = serve_strict_table().await;
    let lock = [("if-none-match", "*")];
    let path = format!("{ITEM_PATH}?expires=30s");
    let acquire_response = server.put(&path, &lock, "me").await;
    acquire_response.assert_status(204);
    server.put(&path, &lock, "you").await.assert_problem(412, "precondition_failed");
    let read = server.get(ITEM_PATH).await;
    assert!(read.has_header("kinfold-expires"), "{read:?}");
    advance_time(&server, 20_000).await;
    let renew_response = server.put(&path, &[("if-match", etag_of(&acquire_response))], "me").await;
    renew_response.assert_status(204);
    advance_time(&server, 20_000).await;
    assert_eq!(server.get(ITEM_PATH).await.status, 200);
    advance_time(&server, 11_000).await;
    let stale_read_path = format!("{ITEM_PATH}?stale=true");
    // Background expiry removes the item even though no request accesses it.
    for _ in 0..10 {
        advance_time(&server, 100).await;
    }
    server.get(&stale_read_path).await.assert_problem(404, "not_found");
    let next = server.put(&path, &lock, "you").await;
    next.assert_status(204);
    let version =
        |reply: &TestResponse| reply.header("kinfold-version").parse::<u64>().expect("a number");
    assert!(version(&next) > version(&renew_response));

    let ttl_definition = r#"{"consistency":"strict","expire_after":"1m"}"#;
    assert_eq!(server.put(TABLE_PATH, &[], ttl_definition).await.status, 200);
    assert_eq!(server.get(TABLE_PATH).await.json()["expire_after"], "1m");
    server.put(ITEM_PATH, &[], "a").await;
    let no_expiry_path = format!("{ITEM_PATH}?expires=never");
    server.put(&no_expiry_path.replace("items/k", "items/kept"), &[], "a").await;
    advance_time(&server, 61_000).await;
    assert_eq!(server.get(ITEM_PATH).await.status, 404);
    assert_eq!(server.get("/v1/tables/locks/items/kept").await.status, 200);
    let rejected_response = server.put(&format!("{ITEM_PATH}?expires=30"), &[], "a").await;
    rejected_response.assert_problem(400, "bad_request");
}

#[tokio::test]
async fn strict_table_rejects_inapplicable_query_parameters() {
    let server = serve_strict_table().await;
    let valid_query = "r=quorum&w=quorum&quorum=strict&timeout_ms=900";
    assert_eq!(server.put(&format!("{ITEM_PATH}?{valid_query}"), &[], "a").await.status, 204);
    let path = format!("{ITEM_PATH}?{valid_query}&siblings=false&explain=false&stale=true");
    assert_eq!(server.get(&path).await.status, 200);
    for (invalid, code) in [
        ("r=1", "invalid_quorum"),
        ("w=all", "invalid_quorum"),
        ("quorum=sloppy", "invalid_quorum"),
        ("siblings=true", "bad_request"),
        ("n=5", "bad_request"),
    ] {
        let reply = server.get(&format!("{ITEM_PATH}?{invalid}")).await;
        reply.assert_problem(400, code);
    }
}

#[tokio::test]
async fn strict_table_rejects_inapplicable_settings_and_consistency_change() {
    let server = serve_strict_table().await;
    let definition = server.get(TABLE_PATH).await.json();
    let expected = json!({"name": "locks", "consistency": "strict", "max_value_bytes": 1 << 20,
        "reconciler": "none", "sort_keys": false, "check_values": false, "folds_with": null});
    assert_eq!(definition, expected);
    server.put(TABLE_PATH, &[], definition.to_string()).await.assert_status(200);
    let explicit_defaults = r#"{"consistency":"strict","n":1,"r":"quorum","quorum":"strict"}"#;
    server.put(TABLE_PATH, &[], explicit_defaults).await.assert_status(200);
    for (invalid, expected_prefix) in [
        (r#"{"consistency":"strict","n":5}"#, "n: "),
        (r#"{"consistency":"strict","r":2}"#, "r: "),
        (r#"{"consistency":"strict","max_siblings":9}"#, "max_siblings: "),
        (r#"{"consistency":"strict","reconciler":"lines"}"#, "reconciler: "),
        (r#"{"consistency":"eventual"}"#, "consistency: "),
        ("{}", "consistency: "),
    ] {
        let detail =
            server.put(TABLE_PATH, &[], invalid).await.assert_problem(422, "invalid_table");
        assert!(detail.starts_with(expected_prefix), "{invalid}: {detail}");
    }
    for (path, invalid) in [
        (TABLE_PATH, r#"{"consistency":"eventual"}"#),
        (TABLE_PATH, r#"{"w":1}"#),
        ("/v1/tables/raw", r#"{"consistency":"strict"}"#),
    ] {
        let reply = server.send(Method::PATCH, path, &[], invalid).await;
        reply.assert_problem(422, "invalid_table");
    }
    assert!(server.get("/v1/tables/raw").await.json().get("consistency").is_none());
}
