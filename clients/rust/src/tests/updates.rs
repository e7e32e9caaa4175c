//! Tests what typed writes send for a stored value.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::CONTENT_TYPE;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::*;
use crate::headers::{CONTEXT, SIBLINGS};

#[derive(Clone, Default, Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    n: u8,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Payment {
    Card { last: u8 },
    Cash,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Order {
    count: u8,
    total: f64,
    #[serde(alias = "colour")]
    color: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    payment: Option<Payment>,
    first: Option<Line>,
    lines: Vec<Line>,
    done: Vec<Line>,
    set: BTreeSet<Line>,
    named: BTreeMap<String, Line>,
}

/// Updates an item that has the siblings `stored`. Returns the write, or the error's message.
async fn write<T: Serialize + DeserializeOwned>(
    stored: &[&str],
    content_type: &str,
    change: impl Fn(&mut T),
) -> Result<RecordedRequest, String> {
    let headers = [(CONTEXT, "seen"), (SIBLINGS, "1"), (CONTENT_TYPE, content_type)];
    let sibling = |value| json!({"value": STANDARD.encode(value), "content_type": content_type, "written_at": "", "dot": ""});
    let siblings = json!({"siblings": Vec::from_iter(stored.iter().map(sibling))}).to_string();
    let read = match stored {
        [value] => mock_response(200, &headers, value),
        _ => mock_response(300, &headers, &siblings),
    };
    let server = MockServer::new(move |request| {
        if request.body.is_empty() { read.clone() } else { mock_response(204, &[], "") }
    });
    let table = Client::new(&server.url).expect("an endpoint").table("t");
    let result = table.update("k", |mut versions: Vec<T>| {
        change(&mut versions[0]);
        versions.swap_remove(0)
    });
    let result = result.await.map_err(|error| error.to_string());
    let put = server.requests().into_iter().find(|request| !request.body.is_empty());
    assert_eq!(put.is_some(), result.is_ok());
    result.map(|_| put.expect("a write"))
}

async fn update(stored: &[&str], change: impl Fn(&mut Order)) -> Result<String, String> {
    let put = write(stored, "application/json", change).await?;
    Ok(String::from_utf8(put.body.into()).expect("UTF-8"))
}

type Change = fn(&mut Order);

const LINES: &str = r#"{"lines":[{"n":1,"x":"a"},{"n":2,"x":"b"}]}"#;
const NAMED: &str = r#"{"named":{"a":{"n":1,"x":"a"},"b":{"n":2,"x":"b"}}}"#;
const TWINS: &str = r#"{"lines":[{"n":1,"x":"a"},{"n":1,"x":"b"}]}"#;

#[tokio::test]
async fn update_writes_only_the_changes() {
    let cases: [(&str, Change, &str); 13] = [
        (
            r#"{"x":[1e3, {"y":null}],"total":19.90,"count":1}"#,
            |order| order.count += 1,
            r#"{"x":[1e3, {"y":null}],"total":19.90,"count":2}"#,
        ),
        (r#"{"x":1}"#, |order| order.count += 1, r#"{"x":1,"count":1}"#),
        (r#"{"note":"a","x":1}"#, |order| order.note = None, r#"{"x":1}"#),
        (r#"{"note":null}"#, |order| order.note = Some("a".into()), r#"{"note":"a"}"#),
        (r#"{"first":{"n":1,"x":1}}"#, |order| order.first = None, r#"{"first":null}"#),
        (r#"{"colour":1}"#, |order| order.count = 1, r#"{"colour":1,"count":1}"#),
        (
            r#"{"payment":{"kind":"Card","last":1,"x":1}}"#,
            |order| order.payment = Some(Payment::Cash),
            r#"{"payment":{"kind":"Cash","x":1}}"#,
        ),
        (
            NAMED,
            |order| order.named = [("b".to_owned(), Line { n: 3 })].into(),
            r#"{"named":{"b":{"n":3,"x":"b"}}}"#,
        ),
        (LINES, |order| order.lines.reverse(), r#"{"lines":[{"n":2,"x":"b"},{"n":1,"x":"a"}]}"#),
        (LINES, |order| _ = order.lines.remove(0), r#"{"lines":[{"n":2,"x":"b"}]}"#),
        (
            LINES,
            |order| order.lines.insert(0, Line { n: 3 }),
            r#"{"lines":[{"n":3},{"n":1,"x":"a"},{"n":2,"x":"b"}]}"#,
        ),
        (
            TWINS,
            |order| order.lines.push(Line { n: 1 }),
            r#"{"lines":[{"n":1,"x":"a"},{"n":1,"x":"b"},{"n":1}]}"#,
        ),
        (
            r#"{"lines":[{"n":1},{"n":2,"x":"b"}]}"#,
            |order| order.lines[0].n = 3,
            r#"{"lines":[{"n":3},{"n":2,"x":"b"}]}"#,
        ),
    ];
    for (stored, change, expected) in cases {
        assert_eq!(update(&[stored], change).await.as_deref(), Ok(expected), "{stored}");
    }
}

#[tokio::test]
async fn update_fails_if_unknown_fields_have_no_clear_owner() {
    let cases: [(&str, Change); 9] = [
        (LINES, |order| order.lines[1].n = 3),
        (LINES, |order| order.lines.insert(0, Line { n: 2 })),
        (LINES, |order| order.done.extend(order.lines.pop())),
        (TWINS, |order| _ = order.lines.remove(0)),
        (r#"{"first":{"n":9},"lines":[{"n":1,"x":"a"}]}"#, |order| order.first = order.lines.pop()),
        (NAMED, |order| order.named.values_mut().for_each(|line| line.n = 3 - line.n)),
        (NAMED, |order| {
            let line = order.named.remove("a").expect("a line");
            order.named.insert("c".to_owned(), line);
        }),
        (r#"{"set":[{"n":2,"x":"b"},{"n":1,"x":"a"}]}"#, |order| _ = order.set.pop_first()),
        (r#"{"set":[{"n":1},{"n":1,"x":"a"}]}"#, |order| _ = order.set.insert(Line { n: 2 })),
    ];
    for (index, (stored, change)) in cases.into_iter().enumerate() {
        let error = update(&[stored], change).await.expect_err(&format!("case {index}"));
        assert!(error.contains("#[serde(flatten)]"), "case {index}: {error}");
    }
}

#[tokio::test]
async fn update_fails_if_the_result_would_be_read_as_another_value() {
    let error = update(&[r#"{"colour":1}"#], |order| order.color = 2).await.expect_err("an alias");
    assert!(error.contains("alias"), "{error}");
}

#[tokio::test]
async fn siblings_keep_the_unknown_fields_on_which_they_agree() {
    let change = |order: &mut Order| order.count = 3;
    let merged = update(&[r#"{"count":1,"x":1}"#, r#"{"x":1,"count":2}"#], change).await;
    assert_eq!(merged.as_deref(), Ok(r#"{"count":3,"x":1}"#));
    for other in [r#"{"count":2,"x":2}"#, r#"{"count":2}"#] {
        update(&[r#"{"count":1,"x":1}"#, other], change).await.expect_err(other);
    }
}

#[tokio::test]
async fn update_keeps_a_content_type_that_is_not_json() {
    for (stored, expected) in [
        ("text/plain", "text/plain"),
        ("application/octet-stream", "application/octet-stream"),
        ("application/x-www-form-urlencoded", "application/json"),
    ] {
        let put = write(&["1"], stored, |count: &mut u8| *count += 1).await.expect("written");
        assert_eq!(put.header(&CONTENT_TYPE), Some(expected));
    }
}

#[tokio::test]
async fn values_that_json_cannot_represent_are_not_sent() {
    let (client, server) = client_with_response(200, &[], "[]");
    let sets = client.sets("t");
    sets.add("k", &[vec![Some(f32::NAN)]]).await.expect_err("NaN");
    sets.remove("k", &[(1, f64::INFINITY)]).await.expect_err("infinity");
    sets.add("k", &[BTreeMap::from([((1, 2), 3)])]).await.expect_err("a pair as a key");
    assert!(server.requests().is_empty());
}
