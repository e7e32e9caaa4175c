//! Tests retries and failover.

use std::time::Duration;

use hyper::header::RETRY_AFTER;

use super::*;
use crate::headers::{IDEMPOTENCY_KEY, SIBLINGS};
use crate::{Client, ClientError, Found, MAX_TRIES};

/// Starts a server that returns `status` for the first `failures` requests and succeeds afterwards.
fn flaky_server(failures: usize, status: u16) -> MockServer {
    let request_count = AtomicUsize::new(0);
    MockServer::new(move |_| match request_count.fetch_add(1, Ordering::SeqCst) {
        request_count if request_count < failures => {
            mock_response(status, &[(RETRY_AFTER, "0")], "")
        }
        _ => mock_response(204, &[], ""),
    })
}

/// Returns the idempotency keys of the writes that the server received.
fn idempotency_keys(server: &MockServer) -> Vec<String> {
    let received = server.requests().into_iter();
    let key_of = |received: RecordedRequest| received.header(&IDEMPOTENCY_KEY).map(str::to_owned);
    received.map(|received| key_of(received).expect("write has an idempotency key")).collect()
}

#[tokio::test]
async fn write_is_retried_with_same_idempotency_key() {
    for status in [429, 502, 503, 504] {
        let server = flaky_server(MAX_TRIES - 1, status);
        let client = Client::new(&server.url).unwrap();
        client.table("t").put("k", "v").await.expect("written");
        let keys = idempotency_keys(&server);
        assert_eq!(keys, vec![keys[0].clone(); MAX_TRIES]);
    }
}

#[tokio::test]
async fn stored_edit_without_context_is_not_repeated() {
    let server = MockServer::new(|request| {
        if request.request_line.starts_with("GET") {
            mock_response(200, &[(SIBLINGS, "1")], "[]")
        } else {
            mock_response(409, &[], r#"{"code":"stored_before","stored":"maybe"}"#)
        }
    });
    let table = Client::new(&server.url).unwrap().table("t");
    assert_eq!(table.update("k", |_| vec![1]).await.expect("stored"), [1]);
    let error = table.put("k", "[1]").await.expect_err("no context");
    assert!(matches!(error, ClientError::Refused(problem) if problem.may_be_stored()));
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn update_that_may_be_stored_is_not_repeated() {
    for code in ["too_many_siblings", "version_too_old"] {
        let has_timed_out = std::sync::atomic::AtomicBool::new(false);
        let server = MockServer::new(move |request| {
            if request.request_line.starts_with("GET") {
                mock_response(200, &[(SIBLINGS, "1")], "[]")
            } else if has_timed_out.swap(true, std::sync::atomic::Ordering::Relaxed) {
                mock_response(409, &[], &format!(r#"{{"code":"{code}","stored":"no"}}"#))
            } else {
                mock_response(504, &[], r#"{"code":"timeout","stored":"maybe"}"#)
            }
        });
        let table = Client::new(&server.url).unwrap().table("t");
        let error = table.update("k", |_| vec![1]).await.expect_err("rejected");
        assert!(matches!(error, ClientError::Refused(problem) if problem.may_be_stored()));
        assert_eq!(server.requests().len(), 3, "{code}");
    }
}

#[tokio::test]
async fn retries_are_bounded_and_return_last_error() {
    let server = flaky_server(usize::MAX, 504);
    let client = Client::new(&server.url).unwrap();
    let error = client.table("t").put("k", "v").await.expect_err("refused");
    assert!(error.is_unavailable());
    let ClientError::Refused(problem) = error else {
        panic!("{error}");
    };
    assert_eq!((problem.status, problem.may_be_stored()), (504, true));
    assert_eq!(server.requests().len(), MAX_TRIES);
    // Raw writes are not retried. That is left to the caller.
    let reply = client.put("/x", "v").await.expect("an answer");
    assert_eq!(reply.status, 504);
    assert_eq!(server.requests().len(), MAX_TRIES + 1);
}

#[tokio::test]
async fn failover_does_not_wait_for_retry_after() {
    // The test's deadline is shorter than the overloaded server's `Retry-After`, even after the
    // client caps that delay.
    let deadline = Duration::from_secs(4);
    let busy_server = MockServer::new(|_| mock_response(503, &[(RETRY_AFTER, "3600")], ""));
    let (hung_listener, hung_url) = listen();
    let healthy_server = MockServer::new(|_| mock_response(200, &[(SIBLINGS, "1")], "v"));
    let endpoints =
        format!("{},{hung_url},{},{}", busy_server.url, unused_url(), healthy_server.url);
    let client = Client::with_timeout(&endpoints, Duration::from_secs(1)).unwrap();
    let table = client.table("t");
    let read = async { table.get("k").await };
    let item = tokio::time::timeout(deadline, read).await;
    let item = item.expect("no pause").expect("a value");
    assert!(matches!(item.found, Found::Value(_)));
    // The client keeps using the endpoint that responded.
    table.get("k").await.expect("a value");
    assert_eq!((busy_server.requests().len(), healthy_server.requests().len()), (1, 2));
    drop(hung_listener);
}

#[tokio::test]
async fn connection_loss_during_write_fails_over() {
    let first_url = disconnecting_server();
    let second_server = flaky_server(0, 0);
    let client = Client::new(&format!("{first_url},{}", second_server.url)).unwrap();
    client.table("t").put("k", "v").await.expect("written");
    assert_eq!(idempotency_keys(&second_server).len(), 1);
}

#[test]
fn connections_are_not_shared_between_runtimes() {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().expect("a runtime")
    };
    let server_runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let server = server_runtime
        .block_on(async { MockServer::new(|_| mock_response(200, &[(SIBLINGS, "1")], "v")) });
    let client = Client::new(&server.url).unwrap();
    let get_item = || async { client.table("t").get("k").await.expect("an answer") };
    // Both runtimes stay alive, but only one is driven at a time.
    let (first_runtime, second_runtime) = (runtime(), runtime());
    for _ in 0..3 {
        first_runtime.block_on(get_item());
        second_runtime.block_on(get_item());
    }
    drop(first_runtime);
    runtime().block_on(get_item());
    second_runtime.block_on(get_item());
    assert_eq!(server.connections(), 3);
}
