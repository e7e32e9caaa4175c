//! Tests of the HTTP API for items in strict tables.

mod derived;
mod operations;
mod reading;
mod transactions;

use serde_json::json;

use super::*;
use crate::clock::Clock as _;
use crate::node::Node;
use crate::problem::Problem;
use crate::protocol::strict::request::Refusal;

const TABLE: &str = "/v1/tables/locks";
const ITEM: &str = "/v1/tables/locks/items/k";

async fn serve_strict() -> Server {
    let server = serve().await;
    let made = server.put(TABLE, &[], r#"{"consistency":"strict"}"#).await;
    assert_eq!(made.status, 201, "{made:?}");
    server
}

/// Returns the response headers that identify an item version: ETag, version number and context.
fn state(reply: &Reply) -> [String; 3] {
    ["etag", "kinfold-version", "kinfold-context"].map(|name| reply.header(name).to_owned())
}

#[tokio::test]
async fn every_success_has_a_new_version() {
    let server = serve_strict().await;
    let first = server.put(ITEM, &[("content-type", "text/plain")], "a").await;
    assert_eq!((first.status.as_u16(), &*first.body), (204, &b""[..]));
    let read = server.get(ITEM).await;
    assert_eq!((read.status.as_u16(), &*read.body), (200, &b"a"[..]));
    assert_eq!(read.header("content-type"), "text/plain");
    assert_eq!(read.header("kinfold-siblings"), "1");
    assert_eq!(state(&read), state(&first));
    let prefer = [("prefer", "return=representation")];
    let second = server.put(ITEM, &prefer, "b").await;
    assert_eq!((second.status.as_u16(), &*second.body), (200, &b"b"[..]));
    assert_eq!(second.header("preference-applied"), "return=representation");
    let deleted = server.delete(ITEM, &[]).await;
    assert_eq!(deleted.status, 204);
    let versions = [&first, &second, &deleted].map(|reply| {
        let version = reply.header("kinfold-version");
        version.parse::<u64>().expect("a whole number")
    });
    assert!(versions.is_sorted_by(|one, other| one < other), "{versions:?}");
    let tag = first.header("etag");
    let same = server.get_with(ITEM, &[("if-none-match", tag)]).await;
    assert_eq!(same.status, 404);
    assert!(same.has("kinfold-context"));
    let again = server.delete(ITEM, &[]).await;
    again.problem(404, "not_found");
    assert_eq!(again.json()["stored"], "no");
}

#[tokio::test]
async fn a_condition_that_does_not_hold_changes_nothing_and_says_what_is() {
    let server = serve_strict().await;
    let absent = [("if-none-match", "*")];
    let made = server.put(ITEM, &absent, "\"a\"").await;
    assert_eq!(made.status, 204);
    let refused = server.put(ITEM, &absent, "b").await;
    refused.problem(412, "precondition_failed");
    assert_eq!(refused.json()["stored"], "no");
    assert!(refused.json().get("item").is_none());
    assert_eq!(state(&refused), state(&made));
    let tag = made.header("etag").to_owned();
    let json = [("if-match", &*tag), ("content-type", "application/json")];
    let next = server.put(ITEM, &json, "{\"n\":1.50}").await;
    assert_eq!(next.status, 204, "{next:?}");
    let wants = [("if-match", &*tag), ("prefer", "return=representation")];
    let late = server.put(ITEM, &wants, "c").await;
    late.problem(412, "precondition_failed");
    let text = String::from_utf8_lossy(&late.body).into_owned();
    assert!(text.contains("\"value\":{\"n\":1.50}"), "{text}");
    let item = &late.json()["item"];
    assert_eq!(item["etag"], next.header("etag"));
    assert_eq!(item["version"].to_string(), next.header("kinfold-version"));
    assert_eq!(item["partition_key"], "k");
    for path in [ITEM, "/v1/tables/locks/items/other"] {
        let refused = server.delete(path, &[("if-match", &tag)]).await;
        refused.problem(412, "precondition_failed");
    }
    let nothing = "/v1/tables/locks/items/nothing";
    let refused = server.put(nothing, &[("if-match", "*")], "x").await;
    refused.problem(412, "precondition_failed");
    assert!(!refused.has("etag") && !refused.has("kinfold-version"));
    assert_eq!(server.delete(ITEM, &[("if-match", "*")]).await.status, 204);
}

#[tokio::test]
async fn tags_are_taken_as_they_are_sent() {
    let server = serve_strict().await;
    let made = server.put(ITEM, &[], "a").await;
    let tag = made.header("etag").to_owned();
    let weak = format!("W/{tag}");
    let refused = server.put(ITEM, &[("if-match", &weak)], "b").await;
    let detail = refused.problem(412, "precondition_failed");
    assert!(detail.contains("weak tag"), "{detail}");
    let several = format!("\"of another\", {weak}, {tag}");
    let made = server.put(ITEM, &[("if-match", &several)], "b").await;
    assert_eq!(made.status, 204, "{made:?}");
    let bare = made.header("etag").trim_matches('"').to_owned();
    let made = server.put(ITEM, &[("if-match", &bare)], "c").await;
    assert_eq!(made.status, 204, "{made:?}");
    for (name, value) in [
        ("if-match", "bare"),
        ("if-match", ""),
        ("if-none-match", &*tag),
        ("if-none-match", "\"*\""),
        ("if-unmodified-since", "Thu, 31 Dec 2026 12:00:00 GMT"),
    ] {
        let refused = server.put(ITEM, &[(name, value)], "d").await;
        refused.problem(400, "bad_request");
    }
    let present = made.header("etag").to_owned();
    for (name, value, status) in [
        ("if-none-match", &*present, 304),
        ("if-none-match", "*", 304),
        ("if-none-match", &tag, 200),
        ("if-match", &present, 200),
        ("if-match", &tag, 412),
    ] {
        let reply = server.get_with(ITEM, &[(name, value)]).await;
        assert_eq!(reply.status, status, "{name}: {value}");
        assert_eq!(reply.header("etag"), present);
    }
}

#[tokio::test]
async fn who_writes_with_the_context_of_a_read_replaces_that_or_nothing() {
    let server = serve_strict().await;
    let nothing = server.get(ITEM).await;
    nothing.problem(404, "not_found");
    let unseen = nothing.header("kinfold-context").to_owned();
    let made = server.put(ITEM, &[("kinfold-context", &unseen)], "a").await;
    assert_eq!(made.status, 204, "{made:?}");
    let raced = server.put(ITEM, &[("kinfold-context", &unseen)], "b").await;
    raced.problem(412, "precondition_failed");
    let seen = server.get(ITEM).await.header("kinfold-context").to_owned();
    let next = server.put(ITEM, &[("kinfold-context", &seen)], "c").await;
    assert_eq!(next.status, 204);
    let late = server.delete(ITEM, &[("kinfold-context", &seen)]).await;
    late.problem(412, "precondition_failed");
    let fresh = late.header("kinfold-context").to_owned();
    let gone = server.delete(ITEM, &[("kinfold-context", &fresh)]).await;
    assert_eq!(gone.status, 204);
    let after = gone.header("kinfold-context").to_owned();
    let anew = server.put(ITEM, &[("kinfold-context", &after)], "d").await;
    assert_eq!(anew.status, 204);
    let other = "/v1/tables/locks/items/other";
    let refused = server.put(other, &[("kinfold-context", &after)], "d").await;
    refused.problem(400, "invalid_context");
}

#[tokio::test]
async fn a_write_that_is_sent_again_gets_its_first_answer() {
    let server = serve_strict().await;
    let key = |more: &[(&'static str, &'static str)]| {
        let first = ("idempotency-key", "5c1d");
        std::iter::once(first).chain(more.iter().copied()).collect::<Vec<_>>()
    };
    let first = server.put(ITEM, &key(&[("kinfold-attempt", "1")]), "a").await;
    server.put(ITEM, &[], "b").await;
    let again = server.put(ITEM, &key(&[("kinfold-attempt", "2")]), "a").await;
    assert_eq!((again.status, state(&again)), (first.status, state(&first)));
    assert_eq!(server.get(ITEM).await.body, "b");
    let reused = server.put(ITEM, &key(&[]), "c").await;
    reused.problem(422, "idempotency_key_reused");
    let reused = server.put(ITEM, &key(&[("if-match", "*")]), "a").await;
    reused.problem(422, "idempotency_key_reused");
    let sent = "2026-12-31T12:00:00Z";
    let reply = server.put(ITEM, &key(&[("kinfold-sent", sent)]), "a").await;
    reply.problem(400, "bad_request");
    let again = server.put(ITEM, &key(&[("kinfold-sent", "0")]), "a").await;
    assert_eq!((again.status, state(&again)), (first.status, state(&first)));
    let unnamed = server.put(ITEM, &[("kinfold-attempt", "1")], "a").await;
    assert_eq!(unnamed.status, 204, "{unnamed:?}");
    for wrong in ["0", "two", "2"] {
        let reply = server.put(ITEM, &[("kinfold-attempt", wrong)], "a").await;
        reply.problem(400, "bad_request");
    }
}

#[tokio::test]
async fn refusals_say_whether_anything_may_be_done() {
    for (refusal, status, code, stored) in [
        (Refusal::QuorumUnmet { may_be_done: false }, 503, "quorum_unmet", "no"),
        (Refusal::QuorumUnmet { may_be_done: true }, 504, "quorum_unmet", "maybe"),
        (Refusal::OutcomeForgotten, 409, "outcome_forgotten", "no"),
        (Refusal::Overloaded, 503, "overloaded", "no"),
        (Refusal::NotReady("it starts".into()), 503, "not_ready", "no"),
        (Refusal::Storage("it broke".into()), 500, "storage_failed", "no"),
    ] {
        for method in [Method::PUT, Method::GET] {
            let problem = Problem::from(refusal.clone()).to(&method);
            let (parts, body) = problem.into_response().into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let told: Value = serde_json::from_slice(&body).unwrap();
            let expected = match method {
                Method::GET => Value::Null,
                _ => stored.into(),
            };
            let expected = (status, &json!(code), &expected);
            let told = (parts.status.as_u16(), &told["code"], &told["stored"]);
            assert_eq!(told, expected);
        }
    }
}

#[tokio::test]
async fn a_read_waits_until_the_item_is_another_one() {
    let server = serve_strict().await;
    let made = server.put(ITEM, &[], "a").await;
    let (tag, waits) = (tag_of(&made), format!("{ITEM}?wait=30s"));
    let same = [("if-none-match", tag)];
    let short = format!("{ITEM}?wait=20ms");
    let unchanged = server.get_with(&short, &same).await;
    assert_eq!((unchanged.status.as_u16(), state(&unchanged)), (304, state(&made)));
    let change = async {
        // The response is the same whether the long poll or the write arrives first.
        tokio::task::yield_now().await;
        server.put("/v1/tables/locks/items/other", &[], "x").await;
        server.put(ITEM, &[], "b").await
    };
    let (read, changed) = tokio::join!(server.get_with(&waits, &same), change);
    assert_eq!((read.status.as_u16(), &*read.body), (200, &b"b"[..]), "{read:?}");
    assert_eq!(state(&read), state(&changed));
    let there = [("if-none-match", "*")];
    let (gone, deleted) = tokio::join!(server.get_with(&waits, &there), server.delete(ITEM, &[]));
    assert_eq!((gone.status.as_u16(), deleted.status.as_u16()), (404, 204));
    assert!(!server.gate.is_full());
    for (path, headers) in [
        (waits.clone(), &[][..]),
        (format!("{waits}&stale=true"), &same[..]),
        (format!("{ITEM}?wait=2min"), &same[..]),
    ] {
        server.get_with(&path, headers).await.problem(400, "bad_request");
    }
}

/// Sends a batch and returns the HTTP response together with the per-request results.
async fn batch(server: &Server, headers: &[(&str, &str)], requests: Value) -> (Reply, Vec<Value>) {
    let body = json!({ "requests": requests }).to_string();
    let reply = server.send(Method::POST, "/v1/batch", headers, body).await;
    let answers = reply.json()["answers"].as_array().cloned();
    (reply, answers.unwrap_or_default())
}

#[tokio::test]
async fn a_batch_answers_as_single_requests_do() {
    let server = serve_strict().await;
    let made = server.put(ITEM, &[], "a").await;
    let tag = made.header("etag");
    let (reply, answers) = batch(
        &server,
        &[],
        json!([
            {"put": {"table": "locks", "partition_key": "k", "value": 1.5, "if_match": tag}},
            {"put": {"table": "raw", "partition_key": "k", "value": 2}},
            {"put": {"table": "locks", "partition_key": "new", "value": 3, "if_none_match": "*"}},
            {"get": {"table": "locks", "partition_key": "nothing", "r": "quorum"}},
            {"get": {"table": "raw", "partition_key": "nothing"}},
            {"delete": {"table": "locks", "partition_key": "nobody"}},
        ]),
    )
    .await;
    assert_eq!(reply.status, 200, "{reply:?}");
    let statuses = answers.iter().filter_map(|one| one["status"].as_u64());
    assert_eq!(statuses.collect::<Vec<_>>(), [204, 204, 204, 404, 404, 404]);
    assert!(answers[1].get("version").is_none(), "{answers:?}");
    let read = server.get(ITEM).await;
    assert_eq!((read.header("content-type"), &*read.body), ("application/json", &b"1.5"[..]));
    assert_eq!(answers[0]["etag"], read.header("etag"));
    assert_eq!(answers[0]["version"].to_string(), read.header("kinfold-version"));
    assert_eq!(answers[0]["context"], read.header("kinfold-context"));

    let (reply, answers) = batch(
        &server,
        &[],
        json!([
            {"delete": {"table": "locks", "partition_key": "k", "if_match": tag}},
            {"get": {"table": "locks", "partition_key": "new"}},
            {"put": {"table": "locks", "partition_key": "nothing", "value": 1,
                "context": answers[3]["context"]}},
        ]),
    )
    .await;
    reply.problem(409, "batch_incomplete");
    assert_eq!(answers[0]["code"], "precondition_failed");
    assert_eq!(answers[0]["stored"], "no");
    assert_eq!(answers[0]["etag"], read.header("etag"));
    assert_eq!((&answers[1]["value"], &answers[1]["status"]), (&json!(3), &json!(200)));
    assert_eq!(answers[2]["status"], 204);
}

#[tokio::test]
async fn a_write_can_be_sent_again_alone_and_in_a_batch() {
    let server = serve_strict().await;
    let headers = [("idempotency-key", "5c1d"), ("content-type", "application/json")];
    let first = server.put(&format!("{ITEM}?expires=1h"), &headers, "1").await;
    assert_eq!(first.status, 204, "{first:?}");
    server.put(ITEM, &[], "b").await;
    let put = |more: Value| {
        let mut put = json!({"table": "locks", "partition_key": "k", "value": 1, "expires": "1h"});
        let more = more.as_object().cloned().unwrap_or_default();
        put.as_object_mut().expect("an object").extend(more);
        json!([{ "put": put }])
    };
    let again = [("kinfold-attempt", "2")];
    let (_, answers) = batch(&server, &again, put(json!({"idempotency_key": "5c1d"}))).await;
    assert_eq!(answers[0]["etag"], first.header("etag"));
    assert_eq!(server.get(ITEM).await.body, "b");
    for (headers, more) in [
        (&again[..], json!({})),
        (&[][..], json!({"if_none_match": tag_of(&first)})),
        (&[][..], json!({"if_match": "what"})),
        (&[][..], json!({"r": 1})),
    ] {
        let (refused, _) = batch(&server, headers, put(more)).await;
        assert_eq!(refused.status, 400, "{refused:?}");
        assert_eq!(refused.json()["request"], 0);
    }
    let eventual = json!([{"put": {"table": "raw", "partition_key": "k", "value": 1,
        "if_match": "*"}}]);
    let (refused, _) = batch(&server, &[], eventual).await;
    let detail = refused.problem(400, "bad_request");
    assert!(detail.contains("consistency = \"strict\""), "{detail}");
}

fn tag_of(reply: &Reply) -> &str {
    reply.header("etag")
}

/// Advances the test clock by `ms` milliseconds while ticking the nodes.
async fn pass(server: &Server, ms: u64) {
    let until_ms = server.world.clock.now().monotonic_ms + ms;
    let clock = server.world.clock.clone();
    let is_over = |_: &Node| clock.now().monotonic_ms >= until_ms;
    server.world.pass_until(is_over).await;
}

#[tokio::test]
async fn an_item_ends_when_its_write_or_its_table_says_so() {
    let server = serve_strict().await;
    let lock = [("if-none-match", "*")];
    let path = format!("{ITEM}?expires=30s");
    let held = server.put(&path, &lock, "me").await;
    assert_eq!(held.status, 204, "{held:?}");
    server.put(&path, &lock, "you").await.problem(412, "precondition_failed");
    let read = server.get(ITEM).await;
    assert!(read.has("kinfold-expires"), "{read:?}");
    pass(&server, 20_000).await;
    let renewed = server.put(&path, &[("if-match", tag_of(&held))], "me").await;
    assert_eq!(renewed.status, 204, "{renewed:?}");
    pass(&server, 20_000).await;
    assert_eq!(server.get(ITEM).await.status, 200);
    pass(&server, 11_000).await;
    let stale = format!("{ITEM}?stale=true");
    // Background expiry removes the item even though no request accesses it.
    for _ in 0..10 {
        pass(&server, 100).await;
    }
    server.get(&stale).await.problem(404, "not_found");
    let next = server.put(&path, &lock, "you").await;
    assert_eq!(next.status, 204, "{next:?}");
    let version = |reply: &Reply| reply.header("kinfold-version").parse::<u64>().expect("a number");
    assert!(version(&next) > version(&renewed));

    let ends = r#"{"consistency":"strict","expire_after":"1m"}"#;
    assert_eq!(server.put(TABLE, &[], ends).await.status, 200);
    assert_eq!(server.get(TABLE).await.json()["expire_after"], "1m");
    server.put(ITEM, &[], "a").await;
    let kept = format!("{ITEM}?expires=never");
    server.put(&kept.replace("items/k", "items/kept"), &[], "a").await;
    pass(&server, 61_000).await;
    assert_eq!(server.get(ITEM).await.status, 404);
    assert_eq!(server.get("/v1/tables/locks/items/kept").await.status, 200);
    let refused = server.put(&format!("{ITEM}?expires=30"), &[], "a").await;
    refused.problem(400, "bad_request");
}

#[tokio::test]
async fn parameters_may_only_say_what_is_so() {
    let server = serve_strict().await;
    let usual = "r=quorum&w=quorum&quorum=strict&timeout_ms=900";
    assert_eq!(server.put(&format!("{ITEM}?{usual}"), &[], "a").await.status, 204);
    let path = format!("{ITEM}?{usual}&siblings=false&explain=false&stale=true");
    assert_eq!(server.get(&path).await.status, 200);
    for (wrong, code) in [
        ("r=1", "invalid_quorum"),
        ("w=all", "invalid_quorum"),
        ("quorum=sloppy", "invalid_quorum"),
        ("siblings=true", "bad_request"),
        ("n=5", "bad_request"),
    ] {
        let reply = server.get(&format!("{ITEM}?{wrong}")).await;
        reply.problem(400, code);
    }
}

#[tokio::test]
async fn definitions_have_what_counts_and_keep_their_consistency() {
    let server = serve_strict().await;
    let shown = server.get(TABLE).await.json();
    let expected = json!({"name": "locks", "consistency": "strict", "max_value_bytes": 1 << 20,
        "reconciler": "none", "sort_keys": false, "check_values": false, "folds_with": null});
    assert_eq!(shown, expected);
    let same = server.put(TABLE, &[], shown.to_string()).await;
    assert_eq!(same.status, 200, "{same:?}");
    let so = r#"{"consistency":"strict","n":1,"r":"quorum","quorum":"strict"}"#;
    let put = server.put(TABLE, &[], so).await;
    assert_eq!(put.status, 200, "{put:?}");
    for (wrong, begins) in [
        (r#"{"consistency":"strict","n":5}"#, "n: "),
        (r#"{"consistency":"strict","r":2}"#, "r: "),
        (r#"{"consistency":"strict","max_siblings":9}"#, "max_siblings: "),
        (r#"{"consistency":"strict","reconciler":"lines"}"#, "reconciler: "),
        (r#"{"consistency":"eventual"}"#, "consistency: "),
        ("{}", "consistency: "),
    ] {
        let detail = server.put(TABLE, &[], wrong).await.problem(422, "invalid_table");
        assert!(detail.starts_with(begins), "{wrong}: {detail}");
    }
    for (path, wrong) in [
        (TABLE, r#"{"consistency":"eventual"}"#),
        (TABLE, r#"{"w":1}"#),
        ("/v1/tables/raw", r#"{"consistency":"strict"}"#),
    ] {
        let reply = server.send(Method::PATCH, path, &[], wrong).await;
        reply.problem(422, "invalid_table");
    }
    assert!(server.get("/v1/tables/raw").await.json().get("consistency").is_none());
}
