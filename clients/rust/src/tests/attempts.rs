//! Tests the retry headers of writes, the handling of responses to superseded attempts, and error
//! classification.

use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{ETAG, IF_MATCH, IF_NONE_MATCH, RETRY_AFTER};
use tokio::time::Instant;

use super::*;
use crate::delivery::{About, Delivery, What};
use crate::headers::{ATTEMPT, CONTEXT, PREFER, SENT, VERSION, WARNING};
use crate::patience::{Kind, Standing};
use crate::{Client, ClientError, ErrorKind, Found, Problem, Reply};

type Answer = Response<Full<Bytes>>;

/// Starts a server that returns the given responses in order and then repeats the last one.
fn says(answers: Vec<fn() -> Answer>) -> Mock {
    let asked = AtomicUsize::new(0);
    Mock::new(move |_| {
        let turn = asked.fetch_add(1, Ordering::SeqCst);
        answers[turn.min(answers.len() - 1)]()
    })
}

fn done() -> Answer {
    answer(204, &[(CONTEXT, "c"), (ETAG, "\"a\""), (VERSION, "7")], "")
}

fn busy() -> Answer {
    let body = r#"{"code":"overloaded","stored":"no"}"#;
    answer(503, &[(RETRY_AFTER, "0")], body)
}

fn maybe() -> Answer {
    answer(504, &[], r#"{"code":"quorum_unmet","stored":"maybe"}"#)
}

/// Returns the attempt number and first-sent headers of each request received.
fn told(server: &Mock) -> Vec<(Option<String>, Option<String>)> {
    let text = |asked: &Asked, name: &HeaderName| asked.header(name).map(str::to_owned);
    let asked = server.asked();
    let asked = asked.iter();
    asked.map(|one| (text(one, &ATTEMPT), text(one, &SENT))).collect()
}

#[tokio::test]
async fn attempts_are_counted_and_have_the_time_of_the_first() {
    let server = says(vec![busy, busy, done, busy, done]);
    let client = Client::new(&server.url).unwrap();
    let table = client.table("t");
    table.put("k", "v").await.expect("written");
    table.delete("k").await.expect("deleted");
    let (numbers, sent): (Vec<_>, Vec<_>) = told(&server).into_iter().unzip();
    let numbers: Vec<String> = numbers.into_iter().flatten().collect();
    assert_eq!(numbers, ["1", "2", "3", "1", "2"]);
    // The client has no estimate of the cluster's time before the first response.
    assert!(sent[0].is_none() && sent[1..].iter().all(Option::is_some), "{sent:?}");
    assert_eq!((&sent[1], &sent[3]), (&sent[2], &sent[4]));
    // A caller-supplied key may have been sent before, so the retry headers are omitted.
    table.put("k", "v").idempotency_key("mine").await.expect("written");
    assert_eq!(told(&server).pop(), Some((None, None)));
}

#[tokio::test]
async fn a_node_that_does_not_know_attempts_is_seldom_told() {
    let server = Mock::new(|_| answer(204, &[(WARNING, "it is not known")], ""));
    let client = Client::new(&server.url).unwrap();
    for _ in 0..5 {
        client.table("t").put("k", "v").await.expect("written");
    }
    let told = told(&server).into_iter().filter(|(number, _)| number.is_some());
    assert_eq!(told.count(), 1);
}

#[tokio::test]
async fn a_condition_is_sent_and_a_success_has_tag_and_version() {
    let server = says(vec![done]);
    let client = Client::new(&server.url).unwrap();
    let table = client.table("t");
    let seen = table.put("k", "v").if_absent().await.expect("written");
    assert_eq!((seen.etag(), seen.version()), ("\"a\"", Some(7)));
    table.put("k", "v".repeat(5_000)).if_match(seen.etag()).await.expect("written");
    table.delete("k").if_match("*").await.expect("deleted");
    let asked = server.asked();
    let said = |name| asked.iter().map(|one| one.header(name)).collect::<Vec<_>>();
    assert_eq!(said(&IF_NONE_MATCH), [Some("*"), None, None]);
    assert_eq!(said(&IF_MATCH), [None, Some("\"a\""), Some("*")]);
    let shown = Some("return=representation");
    assert_eq!(said(&PREFER), [shown, None, shown]);
}

async fn refusal(answers: Vec<fn() -> Answer>) -> (ErrorKind, Problem) {
    let server = says(answers);
    let client = Client::new(&server.url).unwrap();
    let error = client.table("t").put("k", "v").await.expect_err("an error");
    let kind = error.kind();
    match error {
        ClientError::Refused(problem) => (kind, problem),
        error => panic!("{error}"),
    }
}

#[tokio::test]
async fn errors_tell_what_is_known() {
    let unmet = || answer(412, &[], r#"{"code":"precondition_failed","stored":"no"}"#);
    let forgotten = || answer(409, &[], r#"{"code":"outcome_forgotten","stored":"no"}"#);
    let forbidden = || answer(409, &[], r#"{"code":"operation_refused","stored":"no"}"#);
    let lost = || answer(502, &[], "<html>");
    for (answers, kind, may_be_stored) in [
        (vec![maybe as fn() -> Answer], ErrorKind::OutcomeUnknown, true),
        (vec![lost, busy], ErrorKind::OutcomeUnknown, true),
        (vec![busy], ErrorKind::Other, false),
        (vec![maybe, unmet], ErrorKind::PreconditionFailed, false),
        (vec![maybe, forbidden], ErrorKind::OperationRefused, false),
        (vec![maybe, forgotten], ErrorKind::OutcomeForgotten, true),
    ] {
        let (found, problem) = refusal(answers).await;
        assert_eq!((found, problem.may_be_stored()), (kind, may_be_stored), "{problem}");
    }
}

#[tokio::test]
async fn a_refusal_has_the_item_as_it_is() {
    let (_, absent) =
        refusal(vec![|| answer(412, &[(CONTEXT, "c")], r#"{"code":"precondition_failed"}"#)]).await;
    let item = absent.item().expect("it is known that there is none");
    assert_eq!((&item.found, item.version()), (&Found::Absent, None));

    let (_, unseen) = refusal(vec![|| {
        let fields = [(CONTEXT, "c"), (ETAG, "\"a\""), (VERSION, "7")];
        answer(412, &fields, r#"{"code":"precondition_failed"}"#)
    }])
    .await;
    assert_eq!(unseen.item(), None);
    assert_eq!(unseen.context().and_then(crate::Context::version), Some(7));

    let (_, seen) = refusal(vec![|| {
        let body = r#"{"code":"precondition_failed","item":{"partition_key":"k","value":{"n":1},
            "content_type":"application/json","context":"c","etag":"\"a\"","version":7}}"#;
        answer(412, &[(ETAG, "\"a\""), (VERSION, "7")], body)
    }])
    .await;
    let item = seen.item().expect("the answer has it");
    let value = item.values().next().expect("a value");
    assert_eq!((&value.bytes[..], item.version()), (&b"{\"n\":1}"[..], Some(7)));
}

/// Starts two concurrent attempts of a write, feeds in (attempt, status) responses and returns
/// whether each was final.
fn twice(results: &[(usize, u16)]) -> Vec<bool> {
    let standing = Standing::new(2);
    let about = About {
        kind: Kind::Write,
        is_write: true,
        is_of_item: true,
        body: 0,
        wait: Duration::ZERO,
        timeout: Duration::from_secs(10),
        repeats: true,
    };
    let mut now = Instant::now();
    let mut delivery = Delivery::new(&standing, about, now, || 1.0);
    let mut sent = 0;
    while sent < 2 {
        let step = delivery.next(now, || vec![0, 1]).expect("a step");
        match step.send {
            Some((_, What::Request)) => sent += 1,
            _ => now = step.until,
        }
    }
    let results = results.iter().map(|(attempt, status)| {
        let reply = Reply {
            status: (*status).try_into().expect("a status"),
            headers: HeaderMap::new(),
            body: Bytes::new(),
        };
        delivery.take(*attempt, Ok(reply), now)
    });
    results.collect()
}

#[test]
fn a_refusal_of_an_earlier_attempt_does_not_count() {
    // Attempt 1 is the health probe sent between the two write attempts.
    let (first, second) = (0, 2);
    for status in [404, 409, 412] {
        assert_eq!(twice(&[(first, status), (second, 204)]), [false, true]);
        assert_eq!(twice(&[(second, status)]), [true]);
    }
    assert_eq!(twice(&[(first, 204)]), [true]);
}

#[tokio::test]
async fn a_write_that_may_be_under_way_is_not_called_unreached() {
    let (_hanging, hung) = listen();
    let endpoints = format!("{hung},{}", nowhere());
    let client = Client::with_timeout(&endpoints, Duration::from_millis(50)).unwrap();
    let error = client.table("t").put("k", "v").await.expect_err("no answer");
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    let client = Client::new(&nowhere()).unwrap();
    let error = client.table("t").put("k", "v").await.expect_err("no answer");
    assert_eq!(error.kind(), ErrorKind::Other, "{error}");
}
