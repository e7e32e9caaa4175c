//! Tests request encoding and response parsing of range queries and batches.

use super::*;
use crate::{BatchRequest, BatchResult, Client, ClientError, Context, Found, Key};

#[tokio::test]
async fn range_query_resumes_from_cursor() {
    let first_page = r#"{"items":[
        {"partition_key":"alice","sort_key_base64":"AP8=","value":{"n": 1.10},"etag":"\"e\"",
         "content_type":"application/json","context":"seen","siblings":1,"written_at":"2026"},
        {"partition_key":"alice","sort_key":"b","context":"c","siblings":2,"conflict":[
            {"value":"text","content_type":"text/plain","dot":"a:1","written_at":"2026"},
            {"deleted":true,"dot":"a:2","written_at":"2026"}]}
        ],"cursor":"on"}"#;
    let server = MockServer::new(move |received| {
        let body = if received.request_line.contains("cursor=on") {
            r#"{"items":[],"cursor":null}"#
        } else {
            first_page
        };
        mock_response(200, &[], body)
    });
    let client = Client::new(&server.url).expect("an endpoint");
    let orders = client.table("orders");
    let list = || orders.list("a/b").prefix([0xff]).parameter("reverse", true);
    let page = list().await.expect("a page");
    let [first_entry, second_entry] = &page.items[..] else {
        panic!("{page:?}");
    };
    assert_eq!(first_entry.key, Key::sorted("alice", [0, 255]));
    let value = first_entry.item.values().next().expect("a value");
    assert_eq!(
        (&value.bytes[..], first_entry.item.context().as_str()),
        (&br#"{"n": 1.10}"#[..], "seen")
    );
    assert!(matches!(&second_entry.item.found, Found::Siblings(siblings) if siblings.len() == 2));
    assert_eq!(second_entry.item.values().count(), 1);
    let second_page = list().after(page.cursor.as_deref()).await.expect("a page");
    assert!(second_page.items.is_empty() && second_page.cursor.is_none());
    let path = "GET /v1/tables/orders/items/a%2Fb?prefix=%FF&reverse=true";
    assert_eq!(server.request_lines(), [path.to_owned(), format!("{path}&cursor=on")]);
}

#[tokio::test]
async fn batch_returns_one_result_per_request() {
    let response_body = r#"{"code":"batch_incomplete","status":409,"failed":1,"answers":[
        {"status":200,"partition_key":"a","value":1,"content_type":"application/json","context":"x"},
        {"status":204,"context":"y"},
        {"status":404,"code":"not_found","detail":"nothing"},
        {"status":400,"code":"bad_operation","detail":"no","stored":"no"}]}"#;
    let (client, server) = client_with_response(409, &[], response_body);
    let read_context = Context::from("seen".to_owned());
    let requests = [
        BatchRequest::get("t", "a"),
        BatchRequest::put("t", "b", r#"{"n": 1.10}"#, "application/json")
            .context(&read_context)
            .idempotency_key("k"),
        BatchRequest::delete("t", Key::sorted("c", "d")),
        BatchRequest::operate("t", "e", r#"{"take":1}"#).expect("JSON"),
    ];
    let results = client.batch(&requests).await.expect("answers");
    let [
        BatchResult::Item(item),
        BatchResult::Written(context),
        BatchResult::Written(_),
        BatchResult::Failed(problem),
    ] = &results[..]
    else {
        panic!("{results:?}");
    };
    assert_eq!(
        (item.values().count(), context.as_str(), &*problem.code),
        (1, "y", "bad_operation")
    );
    let received = server.requests.lock().unwrap()[0].clone();
    let text = String::from_utf8(received.body.to_vec()).unwrap();
    assert!(text.contains(r#""value":{"n": 1.10}"#), "{text}");
    let sent_body: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let put = &sent_body["requests"][1]["put"];
    assert_eq!((&put["context"], &put["idempotency_key"]), (&"seen".into(), &"k".into()));
    assert!(BatchRequest::operate("t", "e", "{").is_err());
}

#[tokio::test]
async fn only_failed_batch_entries_are_retried() {
    let server = MockServer::new(|received| {
        let requests: serde_json::Value = serde_json::from_slice(&received.body).expect("JSON");
        match requests["requests"].as_array().expect("requests").len() {
            2 => mock_response(
                409,
                &[],
                r#"{"code":"batch_incomplete","answers":[{"status":204,"context":"a"},
                {"status":504,"code":"quorum_unmet","stored":"maybe"}]}"#,
            ),
            _ => mock_response(200, &[], r#"{"answers":[{"status":204,"context":"b"}]}"#),
        }
    });
    let client = Client::new(&server.url).expect("an endpoint");
    let requests = ["a", "b"].map(|key| BatchRequest::put("t", key, "x", "text/plain"));
    let results = client.batch(&requests).await.expect("answers");
    let contexts = results.iter().map(|response| match response {
        BatchResult::Written(context) => context.as_str(),
        other => panic!("{other:?}"),
    });
    assert_eq!(contexts.collect::<Vec<_>>(), ["a", "b"]);
    let received = server.requests.lock().unwrap();
    let key = |request: &RecordedRequest, index: usize| {
        let sent_body: serde_json::Value = serde_json::from_slice(&request.body).expect("JSON");
        sent_body["requests"][index]["put"]["idempotency_key"].as_str().map(str::to_owned)
    };
    assert!(key(&received[0], 1).is_some());
    assert_eq!(key(&received[0], 1), key(&received[1], 0));
}

#[tokio::test]
async fn rejected_batch_is_an_error() {
    let (client, _server) = client_with_response(400, &[], r#"{"code":"bad_request","request":0}"#);
    let result = client.batch(&[BatchRequest::get("none", "a")]).await;
    assert!(matches!(result, Err(ClientError::Refused(_))), "{result:?}");
    assert!(client.batch(&[]).await.expect("nothing to do").is_empty());
}

#[tokio::test]
async fn batch_delete_with_empty_context_is_not_sent() {
    let (client, server) =
        client_with_response(200, &[], r#"{"answers":[{"status":404,"code":"not_found"}]}"#);
    let no_op_delete = BatchRequest::delete("t", "a").context(&Context::default());
    let results = client.batch(&[no_op_delete, BatchRequest::get("t", "b")]).await;
    let results = results.expect("answers");
    assert!(matches!(&results[0], BatchResult::Written(context) if context.is_empty()));
    assert!(matches!(&results[1], BatchResult::Item(_)));
    let received: serde_json::Value =
        serde_json::from_slice(&server.requests()[0].body).expect("JSON");
    assert_eq!(received["requests"].as_array().map(Vec::len), Some(1));
}

#[tokio::test]
async fn failed_batch_entry_may_be_stored_if_any_attempt_may_be() {
    let attempts = std::sync::atomic::AtomicUsize::new(0);
    let server = MockServer::new(move |_| {
        let entry = match attempts.fetch_add(1, std::sync::atomic::Ordering::Relaxed) {
            0 => r#"{"status":504,"code":"quorum_unmet","stored":"maybe"}"#,
            _ => r#"{"status":409,"code":"read_only","stored":"no"}"#,
        };
        mock_response(409, &[], &format!(r#"{{"code":"batch_incomplete","answers":[{entry}]}}"#))
    });
    let client = Client::new(&server.url).expect("an endpoint");
    let results = client.batch(&[BatchRequest::delete("t", "a")]).await.expect("answers");
    let [BatchResult::Failed(problem)] = &results[..] else { panic!("{results:?}") };
    assert_eq!((&*problem.code, problem.may_be_stored()), ("read_only", true));
}
