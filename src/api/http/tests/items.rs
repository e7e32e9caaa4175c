//! Tests of the HTTP API for single items.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use kinfold_cluster::catalog::TableDefinition;

use super::*;
use crate::query::{Query, QuorumOptions};

const ITEM_PATH: &str = "/v1/tables/raw/items/k";

#[tokio::test]
async fn get_returns_value_written_by_put() {
    let server = serve().await;
    let token = server.put_text(ITEM_PATH, "hello").await;
    let reply = server.get(ITEM_PATH).await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.body, "hello");
    assert_eq!(reply.header("content-type"), "text/plain");
    assert_eq!(reply.header("kinfold-siblings"), "1");
    assert_eq!(reply.header("kinfold-context"), token);
    assert!(reply.header("etag").starts_with('"'));
    assert!(!reply.has_header("kinfold-reconciler"));

    let head = server.send(Method::HEAD, ITEM_PATH, &[], "").await;
    assert_eq!(head.status, 200);
    assert_eq!(head.body, "");
    for name in ["content-type", "kinfold-siblings", "kinfold-context", "etag", "content-length"] {
        assert_eq!(head.header(name), reply.header(name), "{name}");
    }

    // An empty value without a content type is stored as `application/octet-stream`.
    let empty_put_response = server.put(ITEM_PATH, &[("kinfold-context", &token)], "").await;
    assert_eq!((empty_put_response.status.as_u16(), empty_put_response.body.len()), (204, 0));
    let reply = server.get(ITEM_PATH).await;
    assert_eq!(reply.header("content-type"), "application/octet-stream");
    assert_eq!(reply.body, "");
}

#[tokio::test]
async fn keys_and_values_accept_arbitrary_bytes() {
    let server = serve().await;
    let value: Vec<u8> = (0..=255).collect();
    let key: String = (0..=255u8).map(|byte| format!("%{byte:02X}")).collect();
    let path = format!("/v1/tables/raw/items/{key}");
    assert_eq!(server.put(&path, &[], value.clone()).await.status, 204);
    assert_eq!(server.get(&path).await.body, value);
    // Different percent-encodings address the same item key.
    server.put_text("/v1/tables/raw/items/a%2Fb", "slash").await;
    assert_eq!(server.get("/v1/tables/raw/items/%61%2fb").await.body, "slash");
    for invalid in ["%", "%zz", "%2"] {
        let reply = server.get(&format!("/v1/tables/raw/items/{invalid}")).await;
        assert!(reply.assert_problem(400, "bad_request").contains("%25"));
    }
}

#[tokio::test]
async fn concurrent_writes_return_siblings_as_json_or_multipart() {
    let server = serve().await;
    server.put_text(ITEM_PATH, "one").await;
    server.put_text(ITEM_PATH, "two\r\n--kinfold-\r\n").await;
    let tombstone =
        server.delete(ITEM_PATH, &[("kinfold-context", &empty_context_token(&server))]).await;
    tombstone.assert_status(204);

    let reply = server.get(ITEM_PATH).await;
    assert_eq!(reply.status, 300);
    assert_eq!(reply.header("content-type"), "application/json");
    assert_eq!(reply.header("kinfold-siblings"), "3");
    assert!(!reply.has_header("kinfold-reconcile-error"));
    let json = reply.json();
    assert_eq!(json["context"], reply.header("kinfold-context"));
    let siblings = json["siblings"].as_array().unwrap();
    let values: Vec<_> = siblings.iter().map(|sibling| sibling["value"].clone()).collect();
    let expected =
        [Some(STANDARD.encode("one")), Some(STANDARD.encode("two\r\n--kinfold-\r\n")), None];
    assert_eq!(values, expected.map(|sibling| serde_json::json!(sibling)));
    assert_eq!(siblings[0]["content_type"], "text/plain");
    let sibling_field = |index: usize, key: &str| siblings[index][key].as_str().unwrap();
    assert!(sibling_field(0, "written_at").starts_with("2023-11-14T22:13:2"));

    let reply = server.get_with_headers(ITEM_PATH, &[("accept", "multipart/mixed")]).await;
    assert_eq!(reply.status, 300);
    let boundary =
        reply.header("content-type").strip_prefix("multipart/mixed; boundary=").unwrap().to_owned();
    let text = String::from_utf8(reply.body.to_vec()).unwrap();
    let expected = format!(
        "--{boundary}\r\nContent-Type: text/plain\r\n\
         Kinfold-Dot: {}\r\nKinfold-Written-At: {}\r\n\r\none\r\n\
         --{boundary}\r\nContent-Type: text/plain\r\n\
         Kinfold-Dot: {}\r\nKinfold-Written-At: {}\r\n\r\ntwo\r\n--kinfold-\r\n\r\n\
         --{boundary}\r\nKinfold-Tombstone: true\r\n\
         Kinfold-Dot: {}\r\nKinfold-Written-At: {}\r\n\r\n\r\n\
         --{boundary}--\r\n",
        sibling_field(0, "dot"),
        sibling_field(0, "written_at"),
        sibling_field(1, "dot"),
        sibling_field(1, "written_at"),
        sibling_field(2, "dot"),
        sibling_field(2, "written_at"),
    );
    assert_eq!(text, expected);

    let rejected_response = server.get_with_headers(ITEM_PATH, &[("accept", "text/html")]).await;
    rejected_response.assert_problem(406, "not_acceptable");
    assert!(rejected_response.has_header("kinfold-context"));

    // The 300 (Multiple Choices) response carries a causal context; a write with that context
    // replaces all siblings.
    let token = reply.header("kinfold-context").to_owned();
    server.put(ITEM_PATH, &[("kinfold-context", &token)], "merged").await.assert_status(204);
    assert_eq!(server.get(ITEM_PATH).await.body, "merged");
}

/// Returns a token that encodes an empty causal context for `ITEM_PATH`.
fn empty_context_token(server: &TestServer) -> String {
    let table = server.cluster.nodes[0].tables()["raw"].id;
    let key = kinfold_causality::id::ItemKey::new(table, b"k", None);
    crate::context_token::encode_for_read(&key, &kinfold_causality::context::Context::new())
}

#[tokio::test]
async fn write_context_covers_only_its_own_write() {
    let server = serve().await;
    let first_token = server.put_text(ITEM_PATH, "mine").await;
    server.put_text(ITEM_PATH, "theirs").await;
    server.put(ITEM_PATH, &[("kinfold-context", &first_token)], "mine again").await;
    let siblings = server.get(ITEM_PATH).await.json()["siblings"].clone();
    let values: Vec<_> =
        siblings.as_array().unwrap().iter().map(|sibling| &sibling["value"]).collect();
    assert_eq!(values, [&STANDARD.encode("theirs"), &STANDARD.encode("mine again")]);
}

#[tokio::test]
async fn merged_read_names_module_and_siblings_stay_readable() {
    let server = serve().await;
    let path = "/v1/tables/folded/items/k";
    server.put_text(path, "a").await;
    let first_response = server.get(path).await;
    server.put_text(path, "b").await;
    let reply = server.get(path).await;
    assert_eq!((reply.status.as_u16(), &reply.body[..]), (200, &b"a\nb\n"[..]));
    assert_eq!(reply.header("kinfold-siblings"), "2");
    let digest = test_cluster::modules::built_in_modules()[0].1.digest;
    assert_eq!(reply.header("kinfold-reconciler"), format!("lines@{digest}"));
    assert_ne!(reply.header("etag"), first_response.header("etag"));

    let siblings_response = server.get(&format!("{path}?siblings=true")).await;
    assert_eq!(siblings_response.status, 200);
    assert_eq!(siblings_response.json()["siblings"].as_array().unwrap().len(), 2);
    assert!(siblings_response.has_header("kinfold-context"));
    let merged_response = server.get(&format!("{path}?siblings=false")).await;
    assert_eq!(merged_response.body, "a\nb\n");
    // With `siblings=true`, a single value is also returned as a sibling list, and a missing item
    // is still a 404.
    server.put_text(ITEM_PATH, "x").await;
    let siblings_response = server.get(&format!("{ITEM_PATH}?siblings=true")).await;
    assert_eq!(siblings_response.json()["siblings"].as_array().unwrap().len(), 1);
    server.get("/v1/tables/raw/items/absent?siblings=true").await.assert_problem(404, "not_found");

    server.put_text(path, "poison").await;
    let reply = server.get(path).await;
    assert_eq!(reply.status, 300);
    assert_eq!(reply.header("kinfold-siblings"), "3");
    assert_eq!(reply.header("kinfold-reconcile-error"), "trap: unreachable at caf?");
}

#[tokio::test]
async fn delete_leaves_tombstone() {
    let server = serve().await;
    let not_found_response = server.delete(ITEM_PATH, &[]).await;
    not_found_response.assert_problem(404, "not_found");
    assert!(not_found_response.has_header("kinfold-context"));
    let not_found_response = server.get(ITEM_PATH).await;
    not_found_response.assert_problem(404, "not_found");
    assert!(not_found_response.has_header("kinfold-context"));

    server.put_text(ITEM_PATH, "x").await;
    let delete_response = server.delete(ITEM_PATH, &[]).await;
    assert_eq!(delete_response.status, 204);
    assert!(delete_response.has_header("kinfold-context"));
    let after_delete = server.get(ITEM_PATH).await;
    after_delete.assert_problem(404, "not_found");
    let token = after_delete.header("kinfold-context").to_owned();
    let head = server.send(Method::HEAD, ITEM_PATH, &[], "").await;
    assert_eq!((head.status.as_u16(), head.body.len()), (404, 0));
    assert_eq!(head.header("kinfold-context"), token);
    // With `siblings=true`, the response includes tombstones.
    let siblings_response = server.get(&format!("{ITEM_PATH}?siblings=true")).await;
    assert_eq!(siblings_response.json()["siblings"][0]["value"], Value::Null);

    server.put(ITEM_PATH, &[("kinfold-context", &token)], "back").await.assert_status(204);
    assert_eq!(server.get(ITEM_PATH).await.body, "back");

    // A delete removes only the siblings that its causal context covers.
    let token = server.get(ITEM_PATH).await.header("kinfold-context").to_owned();
    server.put_text(ITEM_PATH, "unseen").await;
    assert_eq!(server.delete(ITEM_PATH, &[("kinfold-context", &token)]).await.status, 204);
    let remaining = server.get(&format!("{ITEM_PATH}?siblings=true")).await.json();
    assert_eq!(remaining["siblings"][0]["value"], STANDARD.encode("unseen"));
}

#[tokio::test]
async fn corrupt_or_foreign_context_tokens_are_rejected() {
    let server = serve().await;
    let token = server.put_text(ITEM_PATH, "x").await;
    let other = server.put_text("/v1/tables/raw/items/other", "x").await;
    let other_table_token = server.put_text("/v1/tables/folded/items/k", "x").await;
    for index in 0..token.len() {
        let other = if token[index..].starts_with('A') { "B" } else { "A" };
        let mut corrupted_token = token.clone();
        corrupted_token.replace_range(index..=index, other);
        let reply = server.put(ITEM_PATH, &[("kinfold-context", &corrupted_token)], "y").await;
        reply.assert_problem(400, "invalid_context");
    }
    for invalid in [&other, &other_table_token, &token[1..], "", "!!!", &"A".repeat(70_000)] {
        let headers = [("kinfold-context", invalid)];
        let reply = server.put(ITEM_PATH, &headers, "y").await;
        reply.assert_problem(400, "invalid_context");
        server.delete(ITEM_PATH, &headers).await.assert_problem(400, "invalid_context");
    }
    let duplicate_headers = [("kinfold-context", &*token), ("kinfold-context", &*token)];
    server.put(ITEM_PATH, &duplicate_headers, "y").await.assert_problem(400, "invalid_context");
    assert_eq!(server.get(ITEM_PATH).await.body, "x");
    // Dropping and recreating a table invalidates its context tokens.
    server.delete("/v1/tables/raw?confirm=raw", &[]).await;
    server.put("/v1/tables/raw", &[], "{}").await;
    let reply = server.put(ITEM_PATH, &[("kinfold-context", &token)], "y").await;
    reply.assert_problem(400, "invalid_context");
}

#[tokio::test]
async fn prefer_return_representation_returns_written_value() {
    let server = serve().await;
    let prefer_headers =
        [("prefer", "respond-async, Return=\"representation\"; x=y"), ("content-type", "a/b")];
    let reply = server.put(ITEM_PATH, &prefer_headers, "one").await;
    assert_eq!((reply.status.as_u16(), &reply.body[..]), (200, &b"one"[..]));
    assert_eq!(reply.header("preference-applied"), "return=representation");
    assert_eq!(reply.header("content-type"), "a/b");
    let read = server.get(ITEM_PATH).await;
    for name in ["etag", "kinfold-context", "kinfold-siblings"] {
        assert_eq!(reply.header(name), read.header(name));
    }
    server.put(ITEM_PATH, &prefer_headers, "two").await.assert_status(300);
    // A successful write never returns 406, even if `Accept` cannot be satisfied.
    let unsatisfiable_accept = [prefer_headers[0], ("accept", "image/png, */*;q=0")];
    assert_eq!(server.put(ITEM_PATH, &unsatisfiable_accept, "two").await.status, 300);
    server.put("/v1/tables/raw/items/fresh", &unsatisfiable_accept, "x").await.assert_status(200);
    let minimal_response = server.put(ITEM_PATH, &[("prefer", "return=minimal")], "three").await;
    assert_eq!(minimal_response.status, 204);
    assert!(!minimal_response.has_header("preference-applied"));
    // A successful write never returns 404, even if the merge result is a deletion.
    let path = "/v1/tables/folded/items/k";
    server.put_text(path, "x").await;
    let reply = server.put(path, &prefer_headers, "delete us").await;
    reply.assert_status(204);
    assert!(reply.has_header("kinfold-context"));
}

#[tokio::test]
async fn etags_support_conditional_reads() {
    let server = serve().await;
    server.put_text(ITEM_PATH, "x").await;
    let etag = server.get(ITEM_PATH).await.header("etag").to_owned();
    for matching_etags in [&*etag, "*", &format!("\"other\", W/{etag}")] {
        let reply = server.get_with_headers(ITEM_PATH, &[("if-none-match", matching_etags)]).await;
        assert_eq!((reply.status.as_u16(), reply.body.len()), (304, 0), "{matching_etags}");
        assert_eq!(reply.header("etag"), etag);
        assert!(reply.has_header("kinfold-context"));
    }
    let reply = server.get_with_headers(ITEM_PATH, &[("if-none-match", "\"other\"")]).await;
    assert_eq!(reply.status, 200);
    let not_found_response =
        server.get_with_headers("/v1/tables/raw/items/no", &[("if-none-match", "*")]).await;
    not_found_response.assert_problem(404, "not_found");
    // Eventually consistent tables reject conditional writes, because such tables cannot enforce a
    // precondition.
    for condition in ["if-match", "if-none-match"] {
        let reply = server.put(ITEM_PATH, &[(condition, "*")], "y").await;
        assert!(reply.assert_problem(400, "bad_request").contains(condition));
    }
    // The ETag of a CRDT item changes when the table's WASM module is replaced, because the module
    // computes the returned value.
    let path = "/v1/tables/counters/items/k";
    server.post(&format!("{path}/operations"), "1").await;
    let original_etag = server.get(path).await.header("etag").to_owned();
    server.get_with_headers(path, &[("if-none-match", &original_etag)]).await.assert_status(304);
    server.put("/v1/reconcilers/sum?confirm=sum", &[], "\0asm data type").await.assert_status(201);
    server.get_with_headers(path, &[("if-none-match", &original_etag)]).await.assert_status(200);
}

#[test]
fn quorum_parameters_override_table_defaults() {
    let quorum = |query| {
        let query = Query::parse(Some(query), &QuorumOptions::PARAMETERS).unwrap();
        let quorum = QuorumOptions::from_query(&query, &TableDefinition::default()).unwrap();
        (quorum.r, quorum.w, quorum.strict, quorum.timeout_ms)
    };
    let all = "w=all&quorum=strict&timeout_ms=60000";
    assert_eq!(quorum(all), (2, 3, true, 60_000));
    assert_eq!(quorum("r=1&w=quorum&quorum=sloppy"), (1, 2, false, 5000));
}

#[tokio::test]
async fn invalid_or_unmet_quorums_and_timeouts_return_errors() {
    let server = serve().await;
    for (query, code) in [
        ("r=0", "invalid_quorum"),
        ("r=4", "invalid_quorum"),
        ("r=-1", "invalid_quorum"),
        ("r=+1", "invalid_quorum"),
        ("r=", "invalid_quorum"),
        ("w=most", "invalid_quorum"),
        ("quorum=loose", "invalid_quorum"),
        ("timeout_ms=0", "bad_request"),
        ("timeout_ms=60001", "bad_request"),
        ("timeout_ms=1s", "bad_request"),
        ("r=1&r=1", "bad_request"),
        ("consistency=one", "bad_request"),
        ("siblings=yes", "bad_request"),
        ("r=%zz", "bad_request"),
    ] {
        let detail = server.get(&format!("{ITEM_PATH}?{query}")).await.assert_problem(400, code);
        let name = query.split('=').next().unwrap();
        assert!(query == "r=%zz" || detail.contains(name), "{query}: {detail}");
    }
    // A write with the `siblings` query parameter is rejected: the parameter is valid only on
    // reads.
    let reply = server.put(&format!("{ITEM_PATH}?siblings=true"), &[], "x").await;
    reply.assert_problem(400, "bad_request");

    // The cluster has one node, so a quorum of two cannot be met.
    let reply = server.put(&format!("{ITEM_PATH}?w=2"), &[], "x").await;
    let detail = reply.assert_problem(504, "quorum_unmet");
    assert!(detail.contains("may still be stored"), "{detail}");
    let reply = server.get(&format!("{ITEM_PATH}?r=quorum")).await;
    let detail = reply.assert_problem(503, "quorum_unmet");
    assert!(!detail.contains("may still be stored"), "{detail}");
}

#[tokio::test]
async fn crdt_table_accepts_operations_and_rejects_puts() {
    let server = serve().await;
    let path = "/v1/tables/counters/items/k";
    let operations = format!("{path}/operations");
    let reply = server.post(&format!("{operations}?r=1&w=1"), "5").await;
    assert_eq!((reply.status.as_u16(), &reply.body[..]), (200, &b"5"[..]));
    assert!(reply.has_header("kinfold-context"));
    let reply = server.post(&operations, "-3").await;
    assert_eq!(reply.body, "2");
    assert_eq!(server.get(path).await.body, "2");
    let detail = server.post(&operations, "nonsense").await.assert_problem(400, "bad_operation");
    assert!(detail.contains("not a whole number"), "{detail}");

    let reply = server.put(path, &[], "7").await;
    reply.assert_problem(405, "operations_only");
    assert_eq!(reply.header("allow"), "GET, HEAD, DELETE");
    let reply = server.get(&operations).await;
    reply.assert_problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "POST");
    let reply = server.post(path, "{}").await;
    reply.assert_problem(405, "method_not_allowed");
    let reply = server.post(&format!("{ITEM_PATH}/operations"), "{}").await;
    assert!(reply.assert_problem(405, "method_not_allowed").contains("PUT"));
    assert_eq!(reply.header("allow"), "");
    assert_eq!(server.delete(path, &[]).await.status, 204);
}

#[tokio::test]
async fn sort_key_paths_are_routed_correctly() {
    let server = serve().await;
    let item = "/v1/tables/sorted/items/p/s";
    server.put_text(item, "x").await;
    assert_eq!(server.get(item).await.body, "x");
    // "operations" is a valid sort key. A trailing `/operations` path segment selects the
    // operations route only for POST.
    server.put_text("/v1/tables/sorted/items/p/operations", "o").await;
    assert_eq!(server.get("/v1/tables/sorted/items/p/operations").await.body, "o");
    let reply = server.post("/v1/tables/sorted/items/p/operations", "{}").await;
    reply.assert_problem(400, "bad_request");
    let reply = server.post(&format!("{item}/operations"), "{}").await;
    reply.assert_problem(405, "method_not_allowed");

    // Without a sort key, the URL addresses a range query: GET succeeds and PUT is rejected.
    let path = "/v1/tables/sorted/items/p";
    assert_eq!(server.get(path).await.status, 200);
    server.put(path, &[], "x").await.assert_problem(400, "bad_request");
    let path = "/v1/tables/sorted/items/p/";
    server.get(path).await.assert_problem(400, "bad_request");
    for path in
        ["/v1/tables/sorted/items/p/s/t", "/v1/tables/raw/items/a/b", "/v1/tables/raw/items/a/"]
    {
        let detail = server.get(path).await.assert_problem(400, "bad_request");
        assert!(detail.contains("%2F"), "{detail}");
    }
}

#[tokio::test]
async fn write_over_max_siblings_is_rejected() {
    let server = serve().await;
    let path = "/v1/tables/few/items/k";
    server.put_text(path, "1").await;
    server.put_text(path, "2").await;
    let rejected_response = server.put(path, &[], "3").await;
    rejected_response.assert_problem(409, "too_many_siblings");
    let read = server.get(path).await;
    let context_header = [("kinfold-context", read.header("kinfold-context"))];
    assert_eq!(server.put(path, &context_header, "mended").await.status, 204);
    assert_eq!(server.get(path).await.body, "mended");
}

#[tokio::test]
async fn identical_siblings_read_as_one_value() {
    let server = serve().await;
    server.put_text(ITEM_PATH, "same").await;
    let second_token = server.put_text(ITEM_PATH, "same").await;
    let read = server.get(ITEM_PATH).await;
    assert_eq!((read.status.as_u16(), &read.body[..]), (200, &b"same"[..]));
    assert_eq!(read.header("kinfold-siblings"), "2");
    // A delete removes only the siblings that its causal context covers. The first token covers one
    // of the two siblings, the second token both.
    for (token, expected_status) in [(&*second_token, 300), (read.header("kinfold-context"), 404)] {
        server.delete(ITEM_PATH, &[("kinfold-context", token)]).await.assert_status(204);
        assert_eq!(server.get(ITEM_PATH).await.status, expected_status);
    }
    // Identical bytes with different content types are distinct values.
    server.put_text(ITEM_PATH, "same").await;
    server.put(ITEM_PATH, &[("content-type", "text/csv")], "same").await;
    assert_eq!(server.get(ITEM_PATH).await.status, 300);
}

#[tokio::test]
async fn unknown_tables_paths_and_methods_are_rejected() {
    let server = serve().await;
    for path in ["/v1/tables/none/items/k", "/v1/tables/%FF/items/k", "/v1/tables/none"] {
        server.get(path).await.assert_problem(404, "no_such_table");
    }
    for path in ["/v2/tables", "/v1/tables/", "/v1/tables/raw/rows/k"] {
        server.get(path).await.assert_problem(404, "no_such_path");
    }
    let reply = server.send(Method::PATCH, ITEM_PATH, &[], "x").await;
    reply.assert_problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "GET, HEAD, PUT, DELETE");
    server.put_text(ITEM_PATH, "x").await;
    let not_acceptable_response =
        server.get_with_headers(ITEM_PATH, &[("accept", "text/plain;q=0, */*")]).await;
    not_acceptable_response.assert_problem(406, "not_acceptable");
    let other = server.get_with_headers(ITEM_PATH, &[("accept", "application/json")]).await;
    assert_eq!((other.status.as_u16(), &other.body[..]), (200, &b"x"[..]));
}

#[tokio::test]
async fn invalid_expiry_times_are_rejected() {
    let server = serve().await;
    for invalid in ["30", "1797724800000", "2020-01-01T00:00:00Z", "5M", "tomorrow", ""] {
        let reply = server.put(&format!("{ITEM_PATH}?expires={invalid}"), &[], "v").await;
        let detail = reply.assert_problem(400, "bad_request");
        assert!(detail.contains("30d"), "{invalid}: {detail}");
    }
    assert_eq!(server.get(ITEM_PATH).await.status, 404);
    assert_eq!(server.delete(&format!("{ITEM_PATH}?expires=1d"), &[]).await.status, 400);
    server.put("/v1/tables/short", &[], r#"{"expire_after":"100ms"}"#).await.assert_status(422);
}

#[tokio::test]
async fn retry_does_not_overwrite_newer_value_and_key_reuse_is_rejected() {
    let server = serve().await;
    let (quoted_key, key) = ([("idempotency-key", "\"k-1\"")], [("idempotency-key", "k-1")]);
    let first = server.put(ITEM_PATH, &quoted_key, "milk").await;
    first.assert_status(204);
    let context = [("kinfold-context", first.header("kinfold-context"))];
    assert_eq!(server.put(ITEM_PATH, &context, "bread").await.status, 204);
    assert_eq!(server.put(ITEM_PATH, &quoted_key, "milk").await.status, 204);
    assert_eq!(server.get(ITEM_PATH).await.body, "bread");

    let reused = server.put(ITEM_PATH, &key, "honey").await;
    let detail = reused.assert_problem(422, "idempotency_key_reused");
    assert!(detail.contains("new key"), "{detail}");
    assert_eq!(server.get(ITEM_PATH).await.body, "bread");
    // Idempotency keys are scoped to one item.
    assert_eq!(server.put("/v1/tables/raw/items/other", &key, "honey").await.status, 204);
}
