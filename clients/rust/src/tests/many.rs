//! Tests request encoding and response parsing of range queries and batches.

use super::*;
use crate::{Answer, Ask, Client, ClientError, Context, Found, Key};

#[tokio::test]
async fn a_list_goes_on_where_it_ended() {
    let first = r#"{"items":[
        {"partition_key":"alice","sort_key_base64":"AP8=","value":{"n": 1.10},"etag":"\"e\"",
         "content_type":"application/json","context":"seen","siblings":1,"written_at":"2026"},
        {"partition_key":"alice","sort_key":"b","context":"c","siblings":2,"conflict":[
            {"value":"text","content_type":"text/plain","dot":"a:1","written_at":"2026"},
            {"deleted":true,"dot":"a:2","written_at":"2026"}]}
        ],"cursor":"on"}"#;
    let server = Mock::new(move |asked| {
        let body = match asked.line.contains("cursor=on") {
            true => r#"{"items":[],"cursor":null}"#,
            false => first,
        };
        answer(200, &[], body)
    });
    let client = Client::new(&server.url).expect("an endpoint");
    let orders = client.table("orders");
    let list = || orders.list("a/b").prefix([0xff]).parameter("reverse", true);
    let page = list().await.expect("a page");
    let [one, two] = &page.items[..] else {
        panic!("{page:?}");
    };
    assert_eq!(one.key, Key::sorted("alice", [0, 255]));
    let value = one.item.values().next().expect("a value");
    assert_eq!((&value.bytes[..], one.item.context().as_str()), (&br#"{"n": 1.10}"#[..], "seen"));
    assert!(matches!(&two.item.found, Found::Siblings(both) if both.len() == 2));
    assert_eq!(two.item.values().count(), 1);
    let rest = list().after(page.cursor.as_deref()).await.expect("a page");
    assert!(rest.items.is_empty() && rest.cursor.is_none());
    let lines: Vec<String> =
        server.asked.lock().unwrap().iter().map(|asked| asked.line.clone()).collect();
    let path = "GET /v1/tables/orders/items/a%2Fb?prefix=%FF&reverse=true";
    assert_eq!(lines, [path.to_owned(), format!("{path}&cursor=on")]);
}

#[tokio::test]
async fn a_batch_has_an_answer_for_each() {
    let told = r#"{"code":"batch_incomplete","status":409,"failed":1,"answers":[
        {"status":200,"partition_key":"a","value":1,"content_type":"application/json","context":"x"},
        {"status":204,"context":"y"},
        {"status":404,"code":"not_found","detail":"nothing"},
        {"status":400,"code":"bad_operation","detail":"no","stored":"no"}]}"#;
    let server = Mock::new(move |_| answer(409, &[], told));
    let client = Client::new(&server.url).expect("an endpoint");
    let seen = Context::from("seen".to_owned());
    let asks = [
        Ask::get("t", "a"),
        Ask::put("t", "b", r#"{"n": 1.10}"#, "application/json")
            .context(&seen)
            .idempotency_key("k"),
        Ask::delete("t", Key::sorted("c", "d")),
        Ask::operate("t", "e", r#"{"take":1}"#).expect("JSON"),
    ];
    let answers = client.batch(&asks).await.expect("answers");
    let [Answer::Item(item), Answer::Written(context), Answer::Written(_), Answer::Failed(problem)] =
        &answers[..]
    else {
        panic!("{answers:?}");
    };
    assert_eq!(
        (item.values().count(), context.as_str(), &*problem.code),
        (1, "y", "bad_operation")
    );
    let asked = server.asked.lock().unwrap()[0].clone();
    let text = String::from_utf8(asked.body.to_vec()).unwrap();
    assert!(text.contains(r#""value":{"n": 1.10}"#), "{text}");
    let sent: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let put = &sent["requests"][1]["put"];
    assert_eq!((&put["context"], &put["idempotency_key"]), (&"seen".into(), &"k".into()));
    assert!(Ask::operate("t", "e", "{").is_err());
}

#[tokio::test]
async fn what_may_pass_is_sent_again_alone() {
    let server = Mock::new(|asked| {
        let requests: serde_json::Value = serde_json::from_slice(&asked.body).expect("JSON");
        match requests["requests"].as_array().expect("requests").len() {
            2 => answer(
                409,
                &[],
                r#"{"code":"batch_incomplete","answers":[{"status":204,"context":"a"},
                {"status":504,"code":"quorum_unmet","stored":"maybe"}]}"#,
            ),
            _ => answer(200, &[], r#"{"answers":[{"status":204,"context":"b"}]}"#),
        }
    });
    let client = Client::new(&server.url).expect("an endpoint");
    let asks = ["a", "b"].map(|key| Ask::put("t", key, "x", "text/plain"));
    let answers = client.batch(&asks).await.expect("answers");
    let contexts = answers.iter().map(|answer| match answer {
        Answer::Written(context) => context.as_str(),
        other => panic!("{other:?}"),
    });
    assert_eq!(contexts.collect::<Vec<_>>(), ["a", "b"]);
    let asked = server.asked.lock().unwrap();
    let key = |of: &Asked, at: usize| {
        let sent: serde_json::Value = serde_json::from_slice(&of.body).expect("JSON");
        sent["requests"][at]["put"]["idempotency_key"].as_str().map(str::to_owned)
    };
    assert!(key(&asked[0], 1).is_some());
    assert_eq!(key(&asked[0], 1), key(&asked[1], 0));
}

#[tokio::test]
async fn a_batch_that_was_refused_whole_is_an_error() {
    let server = Mock::new(|_| answer(400, &[], r#"{"code":"bad_request","request":0}"#));
    let client = Client::new(&server.url).expect("an endpoint");
    let refused = client.batch(&[Ask::get("none", "a")]).await;
    assert!(matches!(refused, Err(ClientError::Refused(_))), "{refused:?}");
    assert!(client.batch(&[]).await.expect("nothing to do").is_empty());
}

#[tokio::test]
async fn a_deletion_that_has_seen_nothing_deletes_nothing() {
    let server =
        Mock::new(|_| answer(200, &[], r#"{"answers":[{"status":404,"code":"not_found"}]}"#));
    let client = Client::new(&server.url).expect("an endpoint");
    let unseen = Ask::delete("t", "a").context(&Context::default());
    let answers = client.batch(&[unseen, Ask::get("t", "b")]).await;
    let answers = answers.expect("answers");
    assert!(matches!(&answers[0], Answer::Written(seen) if seen.is_empty()));
    assert!(matches!(&answers[1], Answer::Item(_)));
    let asked: serde_json::Value = serde_json::from_slice(&server.asked()[0].body).expect("JSON");
    assert_eq!(asked["requests"].as_array().map(Vec::len), Some(1));
}
