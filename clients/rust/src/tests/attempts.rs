//! Tests the retry headers of writes, the handling of responses to superseded attempts, and error
//! classification.

use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{ETAG, IF_MATCH, IF_NONE_MATCH, RETRY_AFTER};
use tokio::time::Instant;

use super::*;
use crate::endpoint_health::{EndpointHealth, RequestClass};
use crate::headers::{ATTEMPT, CONTEXT, PREFER, SENT, VERSION, WARNING};
use crate::retry_policy::{AttemptKind, RequestProfile, RetryState};
use crate::{Client, ClientError, ErrorKind, Found, Problem, Reply};

type MockResponse = Response<Full<Bytes>>;

/// Starts a server that returns the given responses in order and then repeats the last one.
fn scripted_server(responses: Vec<fn() -> MockResponse>) -> MockServer {
    let request_count = AtomicUsize::new(0);
    MockServer::new(move |_| {
        let index = request_count.fetch_add(1, Ordering::SeqCst);
        responses[index.min(responses.len() - 1)]()
    })
}

fn success_response() -> MockResponse {
    mock_response(204, &[(CONTEXT, "c"), (ETAG, "\"a\""), (VERSION, "7")], "")
}

fn overloaded_response() -> MockResponse {
    let body = r#"{"code":"overloaded","stored":"no"}"#;
    mock_response(503, &[(RETRY_AFTER, "0")], body)
}

fn outcome_unknown() -> MockResponse {
    mock_response(504, &[], r#"{"code":"quorum_unmet","stored":"maybe"}"#)
}

/// Returns the attempt number and first-sent headers of each request received.
fn retry_headers(server: &MockServer) -> Vec<(Option<String>, Option<String>)> {
    let text =
        |received: &RecordedRequest, name: &HeaderName| received.header(name).map(str::to_owned);
    let received = server.requests();
    let received = received.iter();
    received.map(|request| (text(request, &ATTEMPT), text(request, &SENT))).collect()
}

#[tokio::test]
async fn retries_carry_attempt_number_and_first_sent_time() {
    let server = scripted_server(vec![
        overloaded_response,
        overloaded_response,
        success_response,
        overloaded_response,
        success_response,
    ]);
    let client = Client::new(&server.url).unwrap();
    let table = client.table("t");
    table.put("k", "v").await.expect("written");
    table.delete("k").await.expect("deleted");
    let (attempt_numbers, sent_times): (Vec<_>, Vec<_>) =
        retry_headers(&server).into_iter().unzip();
    let attempt_numbers: Vec<String> = attempt_numbers.into_iter().flatten().collect();
    assert_eq!(attempt_numbers, ["1", "2", "3", "1", "2"]);
    // The client has no estimate of the cluster's time before the first response.
    assert!(
        sent_times[0].is_none() && sent_times[1..].iter().all(Option::is_some),
        "{sent_times:?}"
    );
    assert_eq!((&sent_times[1], &sent_times[3]), (&sent_times[2], &sent_times[4]));
    // With a caller-supplied idempotency key, the write may have been sent before, so the client
    // omits the attempt number and first-sent headers.
    table.put("k", "v").idempotency_key("mine").await.expect("written");
    assert_eq!(retry_headers(&server).pop(), Some((None, None)));
}

#[tokio::test]
async fn conditional_write_sends_headers_and_returns_etag_and_version() {
    let server = scripted_server(vec![success_response]);
    let client = Client::new(&server.url).unwrap();
    let table = client.table("t");
    let context = table.put("k", "v").if_absent().await.expect("written");
    assert_eq!((context.etag(), context.version()), ("\"a\"", Some(7)));
    table.put("k", "v".repeat(5_000)).if_match(context.etag()).await.expect("written");
    table.delete("k").if_match("*").await.expect("deleted");
    let requests = server.requests();
    let header_values =
        |name| requests.iter().map(|request| request.header(name)).collect::<Vec<_>>();
    assert_eq!(header_values(&IF_NONE_MATCH), [Some("*"), None, None]);
    assert_eq!(header_values(&IF_MATCH), [None, Some("\"a\""), Some("*")]);
    let prefer = Some("return=representation");
    assert_eq!(header_values(&PREFER), [prefer, None, prefer]);
}

#[tokio::test]
async fn minimal_operation_sends_preference_and_accepts_either_response() {
    for (status, body) in [(204, ""), (200, "3")] {
        let headers = [(CONTEXT, "c"), (ETAG, "\"a\""), (VERSION, "7")];
        let server = MockServer::new(move |_| mock_response(status, &headers, body));
        let table = Client::new(&server.url).unwrap().table("t");
        let add = || table.operate("k", r#"{"add":1}"#);
        for call in [add().minimal(), add().if_absent().minimal(), add().minimal().if_absent()] {
            let context = call.await.expect("applied");
            assert_eq!(context.as_str(), "c");
            assert_eq!((context.etag(), context.version()), ("\"a\"", Some(7)));
        }
        add().await.expect("applied");
        let requests = server.requests();
        let preferences: Vec<_> = requests.iter().map(|request| request.header(&PREFER)).collect();
        let minimal = Some("return=minimal");
        assert_eq!(preferences, [minimal, minimal, minimal, None]);
    }
}

async fn failed_put(responses: Vec<fn() -> MockResponse>) -> (ErrorKind, Problem) {
    let server = scripted_server(responses);
    let client = Client::new(&server.url).unwrap();
    let error = client.table("t").put("k", "v").await.expect_err("an error");
    let kind = error.kind();
    match error {
        ClientError::Refused(problem) => (kind, problem),
        error => panic!("{error}"),
    }
}

#[tokio::test]
async fn error_kind_reflects_outcome_of_all_attempts() {
    let precondition_failed =
        || mock_response(412, &[], r#"{"code":"precondition_failed","stored":"no"}"#);
    let outcome_forgotten =
        || mock_response(409, &[], r#"{"code":"outcome_forgotten","stored":"no"}"#);
    let operation_rejected =
        || mock_response(409, &[], r#"{"code":"operation_refused","stored":"no"}"#);
    let bad_gateway = || mock_response(502, &[], "<html>");
    for (responses, kind, may_be_stored) in [
        (vec![outcome_unknown as fn() -> MockResponse], ErrorKind::OutcomeUnknown, true),
        (vec![bad_gateway, overloaded_response], ErrorKind::OutcomeUnknown, true),
        (vec![overloaded_response], ErrorKind::Other, false),
        (vec![outcome_unknown, precondition_failed], ErrorKind::PreconditionFailed, false),
        (vec![outcome_unknown, operation_rejected], ErrorKind::OperationRefused, false),
        (vec![outcome_unknown, outcome_forgotten], ErrorKind::DeduplicationExpired, true),
    ] {
        let (actual_kind, problem) = failed_put(responses).await;
        assert_eq!((actual_kind, problem.may_be_stored()), (kind, may_be_stored), "{problem}");
    }
    let unavailable = || mock_response(503, &[], r#"{"code":"quorum_unmet","stored":"no"}"#);
    let (_, problem) = failed_put(vec![outcome_unknown, unavailable]).await;
    assert!(problem.to_string().contains("another attempt"), "{problem}");
}

#[tokio::test]
async fn precondition_failure_exposes_current_item() {
    let (_, absent_item_problem) = failed_put(vec![|| {
        mock_response(412, &[(CONTEXT, "c")], r#"{"code":"precondition_failed"}"#)
    }])
    .await;
    let item = absent_item_problem.item().expect("item is reported as absent");
    assert_eq!((&item.found, item.version()), (&Found::Absent, None));

    let (_, without_item) = failed_put(vec![|| {
        let fields = [(CONTEXT, "c"), (ETAG, "\"a\""), (VERSION, "7")];
        mock_response(412, &fields, r#"{"code":"precondition_failed"}"#)
    }])
    .await;
    assert_eq!(without_item.item(), None);
    assert_eq!(without_item.context().and_then(crate::Context::version), Some(7));

    let (_, with_item) = failed_put(vec![|| {
        let body = r#"{"code":"precondition_failed","item":{"partition_key":"k","value":{"n":1},
            "content_type":"application/json","context":"c","etag":"\"a\"","version":7}}"#;
        mock_response(412, &[(ETAG, "\"a\""), (VERSION, "7")], body)
    }])
    .await;
    let item = with_item.item().expect("response includes the item");
    let value = item.values().next().expect("a value");
    assert_eq!((&value.bytes[..], item.version()), (&b"{\"n\":1}"[..], Some(7)));
}

/// Starts two concurrent attempts of a write, feeds in (attempt, status) responses and returns
/// whether each was final.
fn finality_after_two_attempts(results: &[(usize, u16)]) -> Vec<bool> {
    let health = EndpointHealth::new(2);
    let profile = RequestProfile {
        kind: RequestClass::Write,
        is_write: true,
        is_item_write: true,
        body_bytes: 0,
        long_poll: Duration::ZERO,
        timeout: Duration::from_secs(10),
        retry_transient: true,
    };
    let mut now = Instant::now();
    let mut retry_state = RetryState::new(&health, profile, now, || 1.0);
    let mut attempts_sent = 0;
    while attempts_sent < 2 {
        let step = retry_state.next_step(now, || vec![0, 1]).expect("a step");
        match step.send {
            Some((_, AttemptKind::Request)) => attempts_sent += 1,
            _ => now = step.wait_until,
        }
    }
    let results = results.iter().map(|(attempt, status)| {
        let reply = Reply {
            status: (*status).try_into().expect("a status"),
            headers: HeaderMap::new(),
            body: Bytes::new(),
        };
        retry_state.on_result(*attempt, Ok(reply), now)
    });
    results.collect()
}

#[test]
fn rejection_of_superseded_attempt_is_not_final() {
    // Attempt 1 is the health probe sent between the two write attempts.
    let (first_attempt, second_attempt) = (0, 2);
    for status in [404, 409, 412, 428] {
        assert_eq!(
            finality_after_two_attempts(&[(first_attempt, status), (second_attempt, 204)]),
            [false, true]
        );
        assert_eq!(finality_after_two_attempts(&[(second_attempt, status)]), [true]);
    }
    assert_eq!(finality_after_two_attempts(&[(first_attempt, 204)]), [true]);
}

#[tokio::test]
async fn write_to_hung_node_has_unknown_outcome() {
    let (_hung_listener, hung_url) = listen();
    let endpoints = format!("{hung_url},{}", unused_url());
    let client = Client::with_timeout(&endpoints, Duration::from_millis(50)).unwrap();
    let error = client.table("t").put("k", "v").await.expect_err("no answer");
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    let client = Client::new(&unused_url()).unwrap();
    let error = client.table("t").put("k", "v").await.expect_err("no answer");
    assert_eq!(error.kind(), ErrorKind::Other, "{error}");
}

#[tokio::test]
async fn write_warning_is_returned_and_keeps_retry_headers() {
    for code in ["not_indexed", "not_changed", "not_yet_defined"] {
        let warning = format!("{code}: the reason");
        let (client, server) = client_with_response(204, &[(WARNING, &warning)], "");
        for _ in 0..2 {
            let context = client.table("t").put("k", "v").await.expect("written");
            assert_eq!(context.warning(), Some(warning.as_str()));
        }
        assert!(retry_headers(&server).iter().all(|(number, _)| number.is_some()));
    }
}
