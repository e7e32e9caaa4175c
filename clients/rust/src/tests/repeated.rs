//! Tests retries and failover.

use std::time::Duration;

use hyper::header::RETRY_AFTER;
use tokio::io::AsyncReadExt;

use super::*;
use crate::headers::{IDEMPOTENCY_KEY, SIBLINGS};
use crate::{Client, ClientError, Found, MAX_TRIES};

/// Starts a server that returns `status` for the first `failures` requests and succeeds afterwards.
fn reluctant(refusals: usize, status: u16) -> Mock {
    let asked = AtomicUsize::new(0);
    Mock::new(move |_| match asked.fetch_add(1, Ordering::SeqCst) {
        asked if asked < refusals => answer(status, &[(RETRY_AFTER, "0")], ""),
        _ => answer(204, &[], ""),
    })
}

/// Returns the idempotency keys of the writes that the server received.
fn names(server: &Mock) -> Vec<String> {
    let asked = server.asked().into_iter();
    let name = |asked: Asked| asked.header(&IDEMPOTENCY_KEY).map(str::to_owned);
    asked.map(|asked| name(asked).expect("a name")).collect()
}

#[tokio::test]
async fn a_write_that_may_be_stored_is_repeated_under_its_name() {
    for status in [429, 502, 503, 504] {
        let server = reluctant(MAX_TRIES - 1, status);
        let client = Client::new(&server.url).unwrap();
        client.table("t").put("k", "v").await.expect("written");
        let names = names(&server);
        assert_eq!(names, vec![names[0].clone(); MAX_TRIES]);
    }
}

#[tokio::test]
async fn tries_are_bounded_and_the_last_answer_counts() {
    let server = reluctant(usize::MAX, 504);
    let client = Client::new(&server.url).unwrap();
    let error = client.table("t").put("k", "v").await.expect_err("refused");
    assert!(error.is_unavailable());
    let ClientError::Refused(problem) = error else {
        panic!("{error}");
    };
    assert_eq!((problem.status, problem.may_be_stored()), (504, true));
    assert_eq!(server.asked().len(), MAX_TRIES);
    // Raw writes are not retried. That is left to the caller.
    let reply = client.put("/x", "v").await.expect("an answer");
    assert_eq!(reply.status, 504);
    assert_eq!(server.asked().len(), MAX_TRIES + 1);
}

#[tokio::test]
async fn the_next_node_is_asked_at_once() {
    // Shorter than the overloaded server's `Retry-After`, even after capping.
    let patience = Duration::from_secs(4);
    let busy = Mock::new(|_| answer(503, &[(RETRY_AFTER, "3600")], ""));
    let (hung, hung_url) = listen();
    let good = Mock::new(|_| answer(200, &[(SIBLINGS, "1")], "v"));
    let endpoints = format!("{},{hung_url},{},{}", busy.url, nowhere(), good.url);
    let client = Client::with_timeout(&endpoints, Duration::from_secs(1)).unwrap();
    let table = client.table("t");
    let reading = async { table.get("k").await };
    let item = tokio::time::timeout(patience, reading).await;
    let item = item.expect("no pause").expect("a value");
    assert!(matches!(item.found, Found::Value(_)));
    // The client keeps using the endpoint that responded.
    table.get("k").await.expect("a value");
    assert_eq!((busy.asked().len(), good.asked().len()), (1, 2));
    drop(hung);
}

#[tokio::test]
async fn a_connection_that_breaks_amid_a_write_leads_to_the_next_node() {
    let (breaking, first) = listen();
    let acceptor = breaking.acceptor(None).unwrap();
    tokio::spawn(async move {
        let (stream, _) = acceptor.accept().await.unwrap();
        let mut stream = stream.greet().await.expect("it is plain");
        stream.read_exact(&mut [0; 4]).await.unwrap();
    });
    let second = reluctant(0, 0);
    let client = Client::new(&format!("{first},{}", second.url)).unwrap();
    client.table("t").put("k", "v").await.expect("written");
    assert_eq!(names(&second).len(), 1);
}

#[test]
fn each_runtime_has_connections_of_its_own() {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().expect("a runtime")
    };
    let serving = tokio::runtime::Runtime::new().expect("a runtime");
    let server = serving.block_on(async { Mock::new(|_| answer(200, &[(SIBLINGS, "1")], "v")) });
    let client = Client::new(&server.url).unwrap();
    let ask = || async { client.table("t").get("k").await.expect("an answer") };
    // Both runtimes stay alive, but only one is driven at a time.
    let (one, other) = (runtime(), runtime());
    for _ in 0..3 {
        one.block_on(ask());
        other.block_on(ask());
    }
    drop(one);
    runtime().block_on(ask());
    other.block_on(ask());
    assert_eq!(server.connections(), 3);
}
