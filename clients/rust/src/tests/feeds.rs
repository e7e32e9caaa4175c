//! Tests which endpoint serves a change feed.

use std::sync::atomic::AtomicBool;

use super::*;

/// Starts a node whose cursors are its name, and which rejects feed requests while `is_starting`.
fn node(name: &'static str, is_starting: Arc<AtomicBool>) -> MockServer {
    MockServer::new(move |_| {
        if is_starting.load(Ordering::SeqCst) {
            mock_response(503, &[], r#"{"code":"not_ready"}"#)
        } else {
            mock_response(200, &[], &format!(r#"{{"items":[],"cursor":"{name}"}}"#))
        }
    })
}

#[tokio::test]
async fn a_feed_stays_on_one_endpoint_until_it_fails() {
    let is_starting = Arc::new(AtomicBool::new(false));
    let (a, b) = (node("a", is_starting.clone()), node("b", Arc::default()));
    let client = Client::new(&format!("{},{}", a.url, b.url)).expect("endpoints");
    let served_by =
        async |table: &str| client.table(table).changes().wait("30s").await.expect("a page").cursor;

    // A write to an item's primary changes the preferred endpoint.
    client.set_preferred_endpoint(1);
    assert_eq!(served_by("t").await, "a");

    is_starting.store(true, Ordering::SeqCst);
    assert_eq!(served_by("t").await, "b");

    is_starting.store(false, Ordering::SeqCst);
    assert_eq!(served_by("other").await, "a");
    assert_eq!(served_by("t").await, "b");
}
