//! Tests that the client avoids a node that responds but cannot reach a quorum.

use std::sync::atomic::AtomicBool;

use tokio::time::Instant;

use super::*;
use crate::endpoint_health::{MIN_DEMOTION, QuorumFailures};
use crate::headers::IDEMPOTENCY_KEY;
use crate::{BatchRequest, BatchResult, MAX_TRIES, Request};

const QUORUM_UNMET: &str = r#"{"status":504,"code":"quorum_unmet","stored":"maybe"}"#;

/// A mock node that fails every write and its readiness check while it is isolated.
struct Node {
    server: MockServer,
    is_isolated: Arc<AtomicBool>,
}

impl Node {
    fn new(is_isolated: bool) -> Self {
        let is_isolated = Arc::new(AtomicBool::new(is_isolated));
        let flag = is_isolated.clone();
        let server = MockServer::new(move |request| {
            match (&*request.request_line, flag.load(Ordering::SeqCst)) {
                ("GET /readyz", true) => mock_response(503, &[], r#"{"code":"not_ready"}"#),
                ("GET /readyz" | "GET /healthz", _) => mock_response(200, &[], ""),
                ("POST /v1/batch", true) => {
                    let body =
                        format!(r#"{{"code":"batch_incomplete","answers":[{QUORUM_UNMET}]}}"#);
                    mock_response(409, &[], &body)
                }
                ("POST /v1/batch", false) => {
                    mock_response(200, &[], r#"{"answers":[{"status":204,"context":"c"}]}"#)
                }
                (_, true) => mock_response(504, &[], QUORUM_UNMET),
                (_, false) => mock_response(204, &[], ""),
            }
        });
        Node { server, is_isolated }
    }

    fn writes(&self) -> Vec<RecordedRequest> {
        let requests = self.server.requests().into_iter();
        requests.filter(|request| !request.request_line.starts_with("GET")).collect()
    }
}

/// Returns a client of two nodes that starts with the first.
fn client_of([first, second]: &[Node; 2]) -> Client {
    Client::new(&format!("{},{}", first.server.url, second.server.url)).expect("endpoints")
}

/// Returns the first choice for a request that would otherwise go to the first node, as a request
/// to its primary does.
fn first_choice(client: &Client) -> usize {
    client.set_preferred_endpoint(0);
    client.endpoint_order(&Request::get("/"), &QuorumFailures::new())[0]
}

// Operations are used because they are not hedged after a few milliseconds, as puts can be.
#[tokio::test]
async fn isolated_node_is_tried_last_until_it_is_ready() {
    let nodes = [Node::new(true), Node::new(false)];
    let client = client_of(&nodes);
    let started_at = Instant::now();
    for _ in 0..3 {
        client.set_preferred_endpoint(0);
        client.table("t").operate("k", "{}").minimal().await.expect("written");
    }
    client.set_preferred_endpoint(0);
    assert_eq!(client.put("/x", "v").await.expect("a response").status, 204);
    let [failed, served] = [nodes[0].writes(), nodes[1].writes()];
    assert_eq!((failed.len(), served.len()), (1, 4));
    assert_eq!(failed[0].headers[IDEMPOTENCY_KEY], served[0].headers[IDEMPOTENCY_KEY]);

    client.restore_ready_endpoints(Instant::now() + MIN_DEMOTION).await;
    assert_eq!(first_choice(&client), 1, "the node is not ready");
    nodes[0].is_isolated.store(false, Ordering::SeqCst);
    client.restore_ready_endpoints(started_at).await;
    assert_eq!(first_choice(&client), 1, "the demotion has a minimum duration");
    client.restore_ready_endpoints(Instant::now() + MIN_DEMOTION).await;
    assert_eq!(first_choice(&client), 0);
}

#[tokio::test]
async fn batch_is_retried_on_another_node() {
    let nodes = [Node::new(true), Node::new(false)];
    let client = client_of(&nodes);
    let results = client.batch(&[BatchRequest::put("t", "k", "v", "text/plain")]).await;
    assert!(matches!(results.as_deref(), Ok([BatchResult::Written(_)])), "{results:?}");
    // The body includes the idempotency key.
    assert_eq!(nodes[0].writes()[0].body, nodes[1].writes()[0].body);
    assert_eq!(first_choice(&client), 1);
}

#[tokio::test]
async fn request_that_fails_on_every_node_demotes_none() {
    let nodes = [Node::new(true), Node::new(true)];
    let client = client_of(&nodes);
    client.table("t").operate("k", "{}").parameter("w", "all").await.expect_err("no quorum");
    assert_eq!(nodes[0].writes().len() + nodes[1].writes().len(), MAX_TRIES);
    assert!(!client.inner.health.is_any_demoted());
}
