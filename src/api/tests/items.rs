//! Tests of the HTTP API for single items.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;

use super::*;
use crate::protocol::catalog::TableDefinition;
use crate::query::{Query, Quorum};

const ITEM: &str = "/v1/tables/raw/items/k";

#[tokio::test]
async fn what_is_put_is_got() {
    let server = serve().await;
    let token = server.write(ITEM, "hello").await;
    let reply = server.get(ITEM).await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.body, "hello");
    assert_eq!(reply.header("content-type"), "text/plain");
    assert_eq!(reply.header("kinfold-siblings"), "1");
    assert_eq!(reply.header("kinfold-context"), token);
    assert!(reply.header("etag").starts_with('"'));
    assert!(!reply.has("kinfold-reconciler"));

    let head = server.send(Method::HEAD, ITEM, &[], "").await;
    assert_eq!(head.status, 200);
    assert_eq!(head.body, "");
    for name in ["content-type", "kinfold-siblings", "kinfold-context", "etag", "content-length"] {
        assert_eq!(head.header(name), reply.header(name), "{name}");
    }

    // An empty value without a content type is stored as `application/octet-stream`.
    let empty = server.put(ITEM, &[("kinfold-context", &token)], "").await;
    assert_eq!((empty.status.as_u16(), empty.body.len()), (204, 0));
    let reply = server.get(ITEM).await;
    assert_eq!(reply.header("content-type"), "application/octet-stream");
    assert_eq!(reply.body, "");
}

#[tokio::test]
async fn keys_and_values_are_any_bytes() {
    let server = serve().await;
    let value: Vec<u8> = (0..=255).collect();
    let key: String = (0..=255u8).map(|byte| format!("%{byte:02X}")).collect();
    let path = format!("/v1/tables/raw/items/{key}");
    assert_eq!(server.put(&path, &[], value.clone()).await.status, 204);
    assert_eq!(server.get(&path).await.body, value);
    // Different percent-encodings address the same item key.
    server.write("/v1/tables/raw/items/a%2Fb", "slash").await;
    assert_eq!(server.get("/v1/tables/raw/items/%61%2fb").await.body, "slash");
    for wrong in ["%", "%zz", "%2"] {
        let reply = server.get(&format!("/v1/tables/raw/items/{wrong}")).await;
        assert!(reply.problem(400, "bad_request").contains("%25"));
    }
}

#[tokio::test]
async fn concurrent_writes_become_siblings_in_both_forms() {
    let server = serve().await;
    server.write(ITEM, "one").await;
    server.write(ITEM, "two\r\n--kinfold-\r\n").await;
    let tombstone = server.delete(ITEM, &[("kinfold-context", &empty_token(&server))]).await;
    assert_eq!(tombstone.status, 204, "{tombstone:?}");

    let reply = server.get(ITEM).await;
    assert_eq!(reply.status, 300);
    assert_eq!(reply.header("content-type"), "application/json");
    assert_eq!(reply.header("kinfold-siblings"), "3");
    assert!(!reply.has("kinfold-reconcile-error"));
    let json = reply.json();
    assert_eq!(json["context"], reply.header("kinfold-context"));
    let siblings = json["siblings"].as_array().unwrap();
    let values: Vec<_> = siblings.iter().map(|one| one["value"].clone()).collect();
    let expected =
        [Some(STANDARD.encode("one")), Some(STANDARD.encode("two\r\n--kinfold-\r\n")), None];
    assert_eq!(values, expected.map(|one| serde_json::json!(one)));
    assert_eq!(siblings[0]["content_type"], "text/plain");
    let told = |place: usize, key: &str| siblings[place][key].as_str().unwrap();
    assert!(told(0, "written_at").starts_with("2023-11-14T22:13:2"));

    let reply = server.get_with(ITEM, &[("accept", "multipart/mixed")]).await;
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
        told(0, "dot"),
        told(0, "written_at"),
        told(1, "dot"),
        told(1, "written_at"),
        told(2, "dot"),
        told(2, "written_at"),
    );
    assert_eq!(text, expected);

    let refused = server.get_with(ITEM, &[("accept", "text/html")]).await;
    refused.problem(406, "not_acceptable");
    assert!(refused.has("kinfold-context"));

    // A write with the causal context of the 300 response replaces all siblings.
    let token = reply.header("kinfold-context").to_owned();
    let reply = server.put(ITEM, &[("kinfold-context", &token)], "merged").await;
    assert_eq!(reply.status, 204);
    assert_eq!(server.get(ITEM).await.body, "merged");
}

/// Returns a token that encodes an empty causal context for `ITEM_PATH`.
fn empty_token(server: &Server) -> String {
    let table = server.world.nodes[0].tables()["raw"].id;
    let key = crate::protocol::id::ItemKey::new(table, b"k", None);
    crate::token::of_read(&key, &crate::protocol::context::Context::new())
}

#[tokio::test]
async fn a_write_token_covers_its_own_write_only() {
    let server = serve().await;
    let mine = server.write(ITEM, "mine").await;
    server.write(ITEM, "theirs").await;
    server.put(ITEM, &[("kinfold-context", &mine)], "mine again").await;
    let siblings = server.get(ITEM).await.json()["siblings"].clone();
    let values: Vec<_> = siblings.as_array().unwrap().iter().map(|one| &one["value"]).collect();
    assert_eq!(values, [&STANDARD.encode("theirs"), &STANDARD.encode("mine again")]);
}

#[tokio::test]
async fn folded_values_name_their_module_and_raw_ones_can_be_had() {
    let server = serve().await;
    let path = "/v1/tables/folded/items/k";
    server.write(path, "a").await;
    let before = server.get(path).await;
    server.write(path, "b").await;
    let reply = server.get(path).await;
    assert_eq!((reply.status.as_u16(), &reply.body[..]), (200, &b"a\nb\n"[..]));
    assert_eq!(reply.header("kinfold-siblings"), "2");
    let digest = world::modules::built_in()[0].1.digest;
    assert_eq!(reply.header("kinfold-reconciler"), format!("lines@{digest}"));
    assert_ne!(reply.header("etag"), before.header("etag"));

    let raw = server.get(&format!("{path}?siblings=true")).await;
    assert_eq!(raw.status, 200);
    assert_eq!(raw.json()["siblings"].as_array().unwrap().len(), 2);
    assert!(raw.has("kinfold-context"));
    let not_raw = server.get(&format!("{path}?siblings=false")).await;
    assert_eq!(not_raw.body, "a\nb\n");
    // With `siblings=true`, a single value is also returned as a sibling list, and a missing item
    // is still a 404.
    server.write(ITEM, "x").await;
    let raw = server.get(&format!("{ITEM}?siblings=true")).await;
    assert_eq!(raw.json()["siblings"].as_array().unwrap().len(), 1);
    server.get("/v1/tables/raw/items/absent?siblings=true").await.problem(404, "not_found");

    server.write(path, "poison").await;
    let reply = server.get(path).await;
    assert_eq!(reply.status, 300);
    assert_eq!(reply.header("kinfold-siblings"), "3");
    assert_eq!(reply.header("kinfold-reconcile-error"), "trap: unreachable at caf?");
}

#[tokio::test]
async fn deletes_and_tombstones() {
    let server = serve().await;
    let absent = server.delete(ITEM, &[]).await;
    absent.problem(404, "not_found");
    assert!(!absent.has("kinfold-context"));
    let absent = server.get(ITEM).await;
    absent.problem(404, "not_found");
    assert!(!absent.has("kinfold-context"));

    server.write(ITEM, "x").await;
    let deleted = server.delete(ITEM, &[]).await;
    assert_eq!(deleted.status, 204);
    assert!(deleted.has("kinfold-context"));
    let gone = server.get(ITEM).await;
    gone.problem(404, "not_found");
    let token = gone.header("kinfold-context").to_owned();
    let head = server.send(Method::HEAD, ITEM, &[], "").await;
    assert_eq!((head.status.as_u16(), head.body.len()), (404, 0));
    assert_eq!(head.header("kinfold-context"), token);
    // With `siblings=true`, the response includes tombstones.
    let raw = server.get(&format!("{ITEM}?siblings=true")).await;
    assert_eq!(raw.json()["siblings"][0]["value"], Value::Null);

    let again = server.put(ITEM, &[("kinfold-context", &token)], "back").await;
    assert_eq!(again.status, 204);
    assert_eq!(server.get(ITEM).await.body, "back");

    // A delete removes only the siblings that its causal context covers.
    let token = server.get(ITEM).await.header("kinfold-context").to_owned();
    server.write(ITEM, "unseen").await;
    assert_eq!(server.delete(ITEM, &[("kinfold-context", &token)]).await.status, 204);
    let left = server.get(&format!("{ITEM}?siblings=true")).await.json();
    assert_eq!(left["siblings"][0]["value"], STANDARD.encode("unseen"));
}

#[tokio::test]
async fn bad_and_foreign_tokens_are_refused() {
    let server = serve().await;
    let token = server.write(ITEM, "x").await;
    let other = server.write("/v1/tables/raw/items/other", "x").await;
    let elsewhere = server.write("/v1/tables/folded/items/k", "x").await;
    for place in 0..token.len() {
        let other = if token[place..].starts_with('A') { "B" } else { "A" };
        let mut changed = token.clone();
        changed.replace_range(place..=place, other);
        let reply = server.put(ITEM, &[("kinfold-context", &changed)], "y").await;
        reply.problem(400, "invalid_context");
    }
    for wrong in [&other, &elsewhere, &token[1..], "", "!!!", &"A".repeat(70_000)] {
        let headers = [("kinfold-context", wrong)];
        let reply = server.put(ITEM, &headers, "y").await;
        reply.problem(400, "invalid_context");
        server.delete(ITEM, &headers).await.problem(400, "invalid_context");
    }
    let twice = [("kinfold-context", &*token), ("kinfold-context", &*token)];
    server.put(ITEM, &twice, "y").await.problem(400, "invalid_context");
    assert_eq!(server.get(ITEM).await.body, "x");
    // Dropping and recreating a table invalidates its context tokens.
    server.delete("/v1/tables/raw?confirm=raw", &[]).await;
    server.put("/v1/tables/raw", &[], "{}").await;
    let reply = server.put(ITEM, &[("kinfold-context", &token)], "y").await;
    reply.problem(400, "invalid_context");
}

#[tokio::test]
async fn representation_on_request() {
    let server = serve().await;
    let prefer =
        [("prefer", "respond-async, Return=\"representation\"; x=y"), ("content-type", "a/b")];
    let reply = server.put(ITEM, &prefer, "one").await;
    assert_eq!((reply.status.as_u16(), &reply.body[..]), (200, &b"one"[..]));
    assert_eq!(reply.header("preference-applied"), "return=representation");
    assert_eq!(reply.header("content-type"), "a/b");
    let got = server.get(ITEM).await;
    for name in ["etag", "kinfold-context", "kinfold-siblings"] {
        assert_eq!(reply.header(name), got.header(name));
    }
    let reply = server.put(ITEM, &prefer, "two").await;
    assert_eq!(reply.status, 300);
    // A successful write never returns 406, even if `Accept` cannot be satisfied.
    let picky = [prefer[0], ("accept", "image/png, */*;q=0")];
    assert_eq!(server.put(ITEM, &picky, "two").await.status, 300);
    let fresh = server.put("/v1/tables/raw/items/fresh", &picky, "x").await;
    assert_eq!(fresh.status, 200);
    let minimal = server.put(ITEM, &[("prefer", "return=minimal")], "three").await;
    assert_eq!(minimal.status, 204);
    assert!(!minimal.has("preference-applied"));
    // A successful write never returns 404, even if the merge result is a deletion.
    let path = "/v1/tables/folded/items/k";
    server.write(path, "x").await;
    let reply = server.put(path, &prefer, "delete us").await;
    assert_eq!(reply.status, 204, "{reply:?}");
    assert!(reply.has("kinfold-context"));
}

#[tokio::test]
async fn entity_tags() {
    let server = serve().await;
    server.write(ITEM, "x").await;
    let etag = server.get(ITEM).await.header("etag").to_owned();
    for matching in [&*etag, "*", &format!("\"other\", W/{etag}")] {
        let reply = server.get_with(ITEM, &[("if-none-match", matching)]).await;
        assert_eq!((reply.status.as_u16(), reply.body.len()), (304, 0), "{matching}");
        assert_eq!(reply.header("etag"), etag);
        assert!(reply.has("kinfold-context"));
    }
    let reply = server.get_with(ITEM, &[("if-none-match", "\"other\"")]).await;
    assert_eq!(reply.status, 200);
    let absent = server.get_with("/v1/tables/raw/items/no", &[("if-none-match", "*")]).await;
    absent.problem(404, "not_found");
    // Eventual tables reject conditional writes, because they cannot enforce the precondition.
    for condition in ["if-match", "if-none-match"] {
        let reply = server.put(ITEM, &[(condition, "*")], "y").await;
        assert!(reply.problem(400, "bad_request").contains(condition));
    }
    // The ETag of a CRDT item changes with the module version, because the module computes the
    // returned value.
    let path = "/v1/tables/counters/items/k";
    server.post(&format!("{path}/operations"), "1").await;
    let before = server.get(path).await.header("etag").to_owned();
    let same = server.get_with(path, &[("if-none-match", &before)]).await;
    assert_eq!(same.status, 304);
    let other = server.put("/v1/reconcilers/sum?confirm=sum", &[], "\0asm data type").await;
    assert_eq!(other.status, 201, "{other:?}");
    let other = server.get_with(path, &[("if-none-match", &before)]).await;
    assert_eq!(other.status, 200);
}

#[test]
fn a_request_asks_for_its_quorum_or_gets_that_of_its_table() {
    let quorum = |query| {
        let query = Query::parse(Some(query), &Quorum::PARAMETERS).unwrap();
        let quorum = Quorum::of(&query, &TableDefinition::default()).unwrap();
        (quorum.r, quorum.w, quorum.strict, quorum.timeout_ms)
    };
    let all = "w=all&quorum=strict&timeout_ms=60000";
    assert_eq!(quorum(all), (2, 3, true, 60_000));
    assert_eq!(quorum("r=1&w=quorum&quorum=sloppy"), (1, 2, false, 5000));
}

#[tokio::test]
async fn quorums_and_timeouts() {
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
        let detail = server.get(&format!("{ITEM}?{query}")).await.problem(400, code);
        let name = query.split('=').next().unwrap();
        assert!(query == "r=%zz" || detail.contains(name), "{query}: {detail}");
    }
    // `siblings` is only valid on reads.
    let reply = server.put(&format!("{ITEM}?siblings=true"), &[], "x").await;
    reply.problem(400, "bad_request");

    // The cluster has one node, so a quorum of two cannot be met.
    let reply = server.put(&format!("{ITEM}?w=2"), &[], "x").await;
    let detail = reply.problem(504, "quorum_unmet");
    assert!(detail.contains("may still be stored"), "{detail}");
    let reply = server.get(&format!("{ITEM}?r=quorum")).await;
    let detail = reply.problem(503, "quorum_unmet");
    assert!(!detail.contains("may still be stored"), "{detail}");
}

#[tokio::test]
async fn operations() {
    let server = serve().await;
    let path = "/v1/tables/counters/items/k";
    let operations = format!("{path}/operations");
    let reply = server.post(&format!("{operations}?r=1&w=1"), "5").await;
    assert_eq!((reply.status.as_u16(), &reply.body[..]), (200, &b"5"[..]));
    assert!(reply.has("kinfold-context"));
    let reply = server.post(&operations, "-3").await;
    assert_eq!(reply.body, "2");
    assert_eq!(server.get(path).await.body, "2");
    let detail = server.post(&operations, "nonsense").await.problem(400, "bad_operation");
    assert!(detail.contains("not a whole number"), "{detail}");

    let reply = server.put(path, &[], "7").await;
    reply.problem(405, "operations_only");
    assert_eq!(reply.header("allow"), "GET, HEAD, DELETE");
    let reply = server.get(&operations).await;
    reply.problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "POST");
    let reply = server.post(path, "{}").await;
    reply.problem(405, "method_not_allowed");
    let reply = server.post(&format!("{ITEM}/operations"), "{}").await;
    assert!(reply.problem(405, "method_not_allowed").contains("PUT"));
    assert_eq!(reply.header("allow"), "");
    assert_eq!(server.delete(path, &[]).await.status, 204);
}

#[tokio::test]
async fn sort_keys() {
    let server = serve().await;
    let item = "/v1/tables/sorted/items/p/s";
    server.write(item, "x").await;
    assert_eq!(server.get(item).await.body, "x");
    // "operations" is a valid sort key. Only a POST treats it as the operations route.
    server.write("/v1/tables/sorted/items/p/operations", "o").await;
    assert_eq!(server.get("/v1/tables/sorted/items/p/operations").await.body, "o");
    let reply = server.post("/v1/tables/sorted/items/p/operations", "{}").await;
    reply.problem(400, "bad_request");
    let reply = server.post(&format!("{item}/operations"), "{}").await;
    reply.problem(405, "method_not_allowed");

    // Without a sort key, the path is a read-only range query.
    let path = "/v1/tables/sorted/items/p";
    assert_eq!(server.get(path).await.status, 200);
    server.put(path, &[], "x").await.problem(400, "bad_request");
    let path = "/v1/tables/sorted/items/p/";
    server.get(path).await.problem(400, "bad_request");
    for path in
        ["/v1/tables/sorted/items/p/s/t", "/v1/tables/raw/items/a/b", "/v1/tables/raw/items/a/"]
    {
        let detail = server.get(path).await.problem(400, "bad_request");
        assert!(detail.contains("%2F"), "{detail}");
    }
}

#[tokio::test]
async fn a_table_limits_its_siblings() {
    let server = serve().await;
    let few = "/v1/tables/few/items/k";
    server.write(few, "1").await;
    server.write(few, "2").await;
    let refused = server.put(few, &[], "3").await;
    refused.problem(409, "too_many_siblings");
    let both = server.get(few).await;
    let seen = [("kinfold-context", both.header("kinfold-context"))];
    assert_eq!(server.put(few, &seen, "mended").await.status, 204);
    assert_eq!(server.get(few).await.body, "mended");
}

#[tokio::test]
async fn a_write_that_was_sent_twice_reads_as_one_value() {
    let server = serve().await;
    server.write(ITEM, "same").await;
    let second = server.write(ITEM, "same").await;
    let read = server.get(ITEM).await;
    assert_eq!((read.status.as_u16(), &read.body[..]), (200, &b"same"[..]));
    assert_eq!(read.header("kinfold-siblings"), "2");
    // A delete removes the siblings that its causal context covers: first one of the two, then the
    // other.
    for (token, left) in [(&*second, 300), (read.header("kinfold-context"), 404)] {
        let deleted = server.delete(ITEM, &[("kinfold-context", token)]).await;
        assert_eq!(deleted.status, 204);
        assert_eq!(server.get(ITEM).await.status, left);
    }
    // Identical bytes with different content types are distinct values.
    server.write(ITEM, "same").await;
    server.put(ITEM, &[("content-type", "text/csv")], "same").await;
    assert_eq!(server.get(ITEM).await.status, 300);
}

#[tokio::test]
async fn unknown_tables_paths_and_methods() {
    let server = serve().await;
    for path in ["/v1/tables/none/items/k", "/v1/tables/%FF/items/k", "/v1/tables/none"] {
        server.get(path).await.problem(404, "no_such_table");
    }
    for path in ["/v2/tables", "/v1/tables/", "/v1/tables/raw/rows/k"] {
        server.get(path).await.problem(404, "no_such_path");
    }
    let reply = server.send(Method::PATCH, ITEM, &[], "x").await;
    reply.problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "GET, HEAD, PUT, DELETE");
    server.write(ITEM, "x").await;
    let ruled_out = server.get_with(ITEM, &[("accept", "text/plain;q=0, */*")]).await;
    ruled_out.problem(406, "not_acceptable");
    let other = server.get_with(ITEM, &[("accept", "application/json")]).await;
    assert_eq!((other.status.as_u16(), &other.body[..]), (200, &b"x"[..]));
}
