//! Tests request encoding and response parsing of typed single-item calls.

use hyper::header::CONTENT_TYPE;

use super::*;
use crate::headers::{CONTEXT, SIBLINGS};
use crate::{ClientError, Context, Found, Key, Sibling, Value};

/// Reads an item from a mock server that returns the given response.
async fn read_item(status: u16, headers: &[(HeaderName, &str)], body: &str) -> crate::Item {
    let (client, _server) = client_with_response(status, headers, body);
    client.table("t").get("k").await.expect("an item")
}

fn value(bytes: &'static str, content_type: &str) -> Value {
    Value { bytes: bytes.into(), content_type: content_type.to_owned() }
}

#[tokio::test]
async fn get_returns_value_siblings_or_absent() {
    let token = (CONTEXT, "seen");
    let json = (CONTENT_TYPE, "application/json");
    let sibling_count = (SIBLINGS, "1");
    let item =
        read_item(200, &[token.clone(), json.clone(), sibling_count], r#"{"apple":1}"#).await;
    assert_eq!(item.context().as_str(), "seen");
    let apple = value(r#"{"apple":1}"#, "application/json");
    assert_eq!(item.found, Found::Value(apple.clone()));
    assert_eq!(item.values().collect::<Vec<_>>(), [&apple]);
    assert_eq!(apple.json::<serde_json::Value>().expect("JSON")["apple"], serde_json::json!(1));

    let siblings = r#"{"context":"seen","siblings":[
        {"value":"bWlsaw==","content_type":"text/plain","written_at":"2026-01-02T03:04:05Z","dot":"a:1"},
        {"value":null,"content_type":"","written_at":"2026-01-02T03:04:06Z","dot":"b:1"}]}"#;
    let item = read_item(300, &[token.clone(), json], siblings).await;
    assert_eq!(item.context().as_str(), "seen");
    let milk = value("milk", "text/plain");
    let sibling = |value, second, dot: &str| Sibling {
        value,
        written_at: format!("2026-01-02T03:04:0{second}Z"),
        dot: dot.to_owned(),
    };
    let expected = [sibling(Some(milk.clone()), 5, "a:1"), sibling(None, 6, "b:1")];
    assert_eq!(item.found, Found::Siblings(expected.to_vec()));
    assert_eq!(item.values().collect::<Vec<_>>(), [&milk]);

    // A deleted item still has a causal context, so that the next write supersedes the tombstone.
    let item = read_item(404, &[token], r#"{"code":"not_found"}"#).await;
    assert_eq!((&item.found, item.context().as_str()), (&Found::Absent, "seen"));
    let item = read_item(404, &[], r#"{"code":"not_found"}"#).await;
    assert!(item.context().is_empty());
    assert_eq!(item.values().count(), 0);
}

#[tokio::test]
async fn get_without_required_sort_key_is_an_error() {
    let (client, _server) = client_with_response(200, &[], r#"{"items":[]}"#);
    let error = client.table("events").get("ada").await;
    let error = error.expect_err("a list").to_string();
    assert!(error.contains("Key::sorted"), "{error}");
}

#[tokio::test]
async fn missing_table_is_an_error_not_an_absent_item() {
    let body = r#"{"code":"no_such_table","detail":"make it","stored":"no"}"#;
    let (client, _server) = client_with_response(404, &[], body);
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
    let (client, _server) = client_with_response(413, &[], "<html>");
    let error = client.table("t").put("k", "v").await.expect_err("refused");
    assert_eq!(error.to_string(), "rejected with HTTP 413");
    let ClientError::Refused(problem) = error else {
        panic!("{error}");
    };
    assert!(problem.may_be_stored());
}

#[tokio::test]
async fn writes_send_causal_context_and_unique_idempotency_key() {
    let (client, server) = client_with_response(204, &[(CONTEXT, "new")], "");
    let table = client.table("a b");
    let context = Context::from("old".to_owned());
    let put = table.put("k", "v").context(&context).content_type("text/plain");
    assert_eq!(put.await.expect("written").as_str(), "new");
    let put = table.put(Key::sorted("day", [0xff]), "v").parameter("w", 3);
    put.context(&Context::default()).await.expect("written");
    let delete = table.delete(b"k".as_slice()).context(&context);
    delete.idempotency_key("mine").await.expect("deleted");
    // A delete with an empty causal context is a no-op and is not sent.
    let no_op_delete = table.delete("k").context(&Context::default()).await;
    assert!(no_op_delete.expect("nothing to do").is_empty());

    let received = server.requests();
    assert_eq!(
        server.request_lines(),
        [
            "PUT /v1/tables/a%20b/items/k",
            "PUT /v1/tables/a%20b/items/day/%FF?w=3",
            "DELETE /v1/tables/a%20b/items/k",
        ]
    );
    let header_values =
        |name| received.iter().map(|received| received.header(&name)).collect::<Vec<_>>();
    assert_eq!(header_values(CONTEXT), [Some("old"), None, Some("old")]);
    assert_eq!(header_values(CONTENT_TYPE), [Some("text/plain"), None, None]);
    let idempotency_keys = header_values(crate::headers::IDEMPOTENCY_KEY);
    assert_eq!(idempotency_keys[0].map(str::len), Some(32));
    assert_ne!(idempotency_keys[0], idempotency_keys[1]);
    assert_eq!(idempotency_keys[2], Some("mine"));
}

#[tokio::test]
async fn operation_is_posted_and_returns_new_value() {
    let (client, server) = client_with_response(200, &[], "5");
    let counters = client.table("counters");
    let item = counters.operate("visits", r#"{"add":1}"#).await;
    let item = item.expect("counted");
    let visits: Vec<u64> = item.values().map(|value| value.json().unwrap()).collect();
    assert_eq!(visits, [5]);
    let received = &server.requests()[0];
    assert_eq!(received.request_line, "POST /v1/tables/counters/items/visits/operations");
    assert_eq!(&received.body[..], br#"{"add":1}"#);
    assert!(received.header(&crate::headers::IDEMPOTENCY_KEY).is_some());
}

#[tokio::test]
async fn data_type_handle_does_not_return_one_of_several_siblings() {
    let sibling = r#"{"value":"MQ==","content_type":"application/json","written_at":"","dot":""}"#;
    let server = MockServer::new(move |_| {
        mock_response(300, &[], &format!(r#"{{"siblings":[{sibling},{sibling}]}}"#))
    });
    let result = Client::new(&server.url).expect("an endpoint").counters("t").get("k").await;
    assert!(matches!(&result, Err(ClientError::Refused(problem)) if problem.code == "unmerged"));
}
