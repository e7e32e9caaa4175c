//! Tests request encoding and response parsing of typed single-item calls.

use hyper::header::CONTENT_TYPE;

use super::*;
use crate::headers::{CONTEXT, SIBLINGS};
use crate::{Client, ClientError, Context, Found, Key, Sibling, Value};

/// Reads an item from a mock server that returns the given response.
async fn read(status: u16, headers: &[(HeaderName, &str)], body: &str) -> crate::Item {
    let (client, _server) = client_of(status, headers, body);
    client.table("t").get("k").await.expect("an item")
}

fn client_of(status: u16, headers: &[(HeaderName, &str)], body: &str) -> (Client, Mock) {
    let given = answer(status, headers, body);
    let server = Mock::new(move |_| given.clone());
    (Client::new(&server.url).expect("an endpoint"), server)
}

fn value(bytes: &'static str, content_type: &str) -> Value {
    Value { bytes: bytes.into(), content_type: content_type.to_owned() }
}

#[tokio::test]
async fn a_read_finds_a_value_siblings_or_nothing() {
    let token = (CONTEXT, "seen");
    let json = (CONTENT_TYPE, "application/json");
    let one = (SIBLINGS, "1");
    let item = read(200, &[token.clone(), json.clone(), one], r#"{"apple":1}"#).await;
    assert_eq!(item.context().as_str(), "seen");
    let apple = value(r#"{"apple":1}"#, "application/json");
    assert_eq!(item.found, Found::Value(apple.clone()));
    assert_eq!(item.values().collect::<Vec<_>>(), [&apple]);
    assert_eq!(apple.json::<serde_json::Value>().expect("JSON")["apple"], serde_json::json!(1));

    let siblings = r#"{"context":"seen","siblings":[
        {"value":"bWlsaw==","content_type":"text/plain","written_at":"2026-01-02T03:04:05Z","dot":"a:1"},
        {"value":null,"content_type":"","written_at":"2026-01-02T03:04:06Z","dot":"b:1"}]}"#;
    let item = read(300, &[token.clone(), json], siblings).await;
    assert_eq!(item.context().as_str(), "seen");
    let milk = value("milk", "text/plain");
    let sibling = |value, second, dot: &str| Sibling {
        value,
        written_at: format!("2026-01-02T03:04:0{second}Z"),
        dot: dot.to_owned(),
    };
    let both = [sibling(Some(milk.clone()), 5, "a:1"), sibling(None, 6, "b:1")];
    assert_eq!(item.found, Found::Siblings(both.to_vec()));
    assert_eq!(item.values().collect::<Vec<_>>(), [&milk]);

    // A deleted item still has a causal context, so that the next write supersedes the tombstone.
    let item = read(404, &[token], r#"{"code":"not_found"}"#).await;
    assert_eq!((&item.found, item.context().as_str()), (&Found::Absent, "seen"));
    let item = read(404, &[], r#"{"code":"not_found"}"#).await;
    assert!(item.context().is_empty());
    assert_eq!(item.values().count(), 0);
}

#[tokio::test]
async fn a_page_of_a_list_is_no_value() {
    let (client, _server) = client_of(200, &[], r#"{"items":[]}"#);
    let error = client.table("events").get("ada").await;
    let error = error.expect_err("a list").to_string();
    assert!(error.contains("Key::sorted"), "{error}");
}

#[tokio::test]
async fn refusals_are_errors_even_where_they_look_like_absence() {
    let body = r#"{"code":"no_such_table","detail":"make it","stored":"no"}"#;
    let (client, _server) = client_of(404, &[], body);
    let table = client.table("t");
    for error in [
        table.get("k").await.expect_err("no table"),
        table.put("k", "v").await.expect_err("no table"),
        table.delete("k").await.expect_err("no table"),
        table.operate("k", "{}").await.expect_err("no table"),
    ] {
        assert_eq!(error.to_string(), "make it (no_such_table)");
        assert!(!error.is_unavailable());
        let ClientError::Refused(problem) = error else {
            panic!("{error}");
        };
        assert_eq!((problem.status, &*problem.code), (404, "no_such_table"));
        assert!(!problem.may_be_stored());
    }
    // Simulate an error page from a proxy.
    let (client, _server) = client_of(413, &[], "<html>");
    let error = client.table("t").put("k", "v").await.expect_err("refused");
    assert_eq!(error.to_string(), "refused with HTTP 413");
    let ClientError::Refused(problem) = error else {
        panic!("{error}");
    };
    assert!(problem.may_be_stored());
}

#[tokio::test]
async fn writes_carry_what_was_seen_and_a_name_of_their_own() {
    let (client, server) = client_of(204, &[(CONTEXT, "new")], "");
    let table = client.table("a b");
    let seen = Context::from("old".to_owned());
    let put = table.put("k", "v").context(&seen).content_type("text/plain");
    assert_eq!(put.await.expect("written").as_str(), "new");
    let put = table.put(Key::sorted("day", [0xff]), "v").parameter("w", 3);
    put.context(&Context::default()).await.expect("written");
    let delete = table.delete(b"k".as_slice()).context(&seen);
    delete.idempotency_key("mine").await.expect("deleted");
    // A delete with an empty causal context is a no-op and is not sent.
    let unseen = table.delete("k").context(&Context::default()).await;
    assert!(unseen.expect("nothing to do").is_empty());

    let asked = server.asked();
    let lines: Vec<&str> = asked.iter().map(|asked| &*asked.line).collect();
    assert_eq!(
        lines,
        [
            "PUT /v1/tables/a%20b/items/k",
            "PUT /v1/tables/a%20b/items/day/%FF?w=3",
            "DELETE /v1/tables/a%20b/items/k",
        ]
    );
    let all = |name| asked.iter().map(|asked| asked.header(&name)).collect::<Vec<_>>();
    assert_eq!(all(CONTEXT), [Some("old"), None, Some("old")]);
    assert_eq!(all(CONTENT_TYPE), [Some("text/plain"), None, None]);
    let names = all(crate::headers::IDEMPOTENCY_KEY);
    assert_eq!(names[0].map(str::len), Some(32));
    assert_ne!(names[0], names[1]);
    assert_eq!(names[2], Some("mine"));
}

#[tokio::test]
async fn operations_are_posted_and_read_what_they_came_to() {
    let (client, server) = client_of(200, &[], "5");
    let counters = client.table("counters");
    let item = counters.operate("visits", r#"{"add":1}"#).await;
    let item = item.expect("counted");
    let visits: Vec<u64> = item.values().map(|value| value.json().unwrap()).collect();
    assert_eq!(visits, [5]);
    let asked = &server.asked()[0];
    assert_eq!(asked.line, "POST /v1/tables/counters/items/visits/operations");
    assert_eq!(&asked.body[..], br#"{"add":1}"#);
    assert!(asked.header(&crate::headers::IDEMPOTENCY_KEY).is_some());
}
