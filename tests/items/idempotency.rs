//! Tests that retries with the same `Idempotency-Key` are applied once, whichever nodes they reach
//! and even if they are concurrent.

use super::*;
use crate::common::{HttpClient, concurrently};

/// Number of times that the attempts are raced, so that different nodes get to win.
const RACE_ROUNDS: usize = 20;

fn with_idempotency_key(request: Request, key: &str) -> Request {
    with_header(request, "idempotency-key", key)
}

/// Sends the same request to every node concurrently and returns the responses.
fn send_to_all_concurrently(cluster: &Cluster, request: impl Fn() -> Request + Sync) -> Vec<Reply> {
    concurrently(&cluster.nodes, |node| node.http().send(request()))
}

#[test]
fn concurrent_put_and_delete_retries_are_deduplicated() {
    let cluster = shared_cluster();
    for race in 0..RACE_ROUNDS {
        let path = item_url("raw", format!("again-{race}"));
        let responses = send_to_all_concurrently(&cluster, || {
            with_idempotency_key(Request::put(&path, "milk"), "first")
        });
        for response in &responses {
            assert_eq!(response.status, 204, "{}", response.text());
        }
        for node in &cluster.nodes {
            assert_eq!(node.http().siblings(&path).len(), 1, "node {}", node.name);
        }
        // The context from any of the responses covers the write.
        let token = responses[race % responses.len()].context_token();
        let delete = || {
            with_idempotency_key(Request::delete(&path), "second").context(&token).expect("a token")
        };
        for response in send_to_all_concurrently(&cluster, delete) {
            assert_eq!(response.status, 204, "{}", response.text());
        }
        for node in &cluster.nodes {
            node.http().get(&path).assert_error(404, "not_found");
        }
    }
}

#[test]
fn concurrent_operation_retries_apply_once() {
    let cluster = shared_cluster();
    let path = item_url("counters", "again");
    let operations = format!("{path}/operations");
    for race in 1..=RACE_ROUNDS {
        let key = format!("add {race}");
        let add = || with_idempotency_key(Request::post(&operations, r#"{"add":1}"#), &key);
        for response in send_to_all_concurrently(&cluster, add) {
            assert_eq!(response.assert_status(200).json_body(), json!(race));
        }
        assert_eq!(cluster.client(race % 3).get(&path).assert_status(200).json_body(), json!(race));
    }
}

#[test]
fn minimal_operation_and_its_retries_return_only_a_context() {
    let cluster = shared_cluster();
    let path = item_url("counters", "minimal");
    for node in &cluster.nodes {
        let add = Request::post(format!("{path}/operations"), r#"{"add":1}"#);
        let add = with_header(with_idempotency_key(add, "add"), "prefer", "return=minimal");
        let response = node.http().send(add).assert_status(204);
        assert_eq!(response.headers["preference-applied"], "return=minimal");
        assert!(!response.context_token().is_empty());
        assert_eq!(node.http().get_text(&path), "1");
    }
}

/// Number of writes between an attempt and its retry: enough to evict the idempotency key from the
/// item's context.
const INTERVENING_WRITES: usize = 40;

/// A request that was already applied, and the value that its item must still have after a retry.
struct RetryCase {
    path: String,
    request: Box<dyn Fn() -> Request>,
    expected_value: String,
}

/// Retries an idempotent request while it returns 503 or 504, which can happen on a busy machine.
fn send_with_retries(node: &HttpClient, request: impl Fn() -> Request) -> Reply {
    const MAX_ATTEMPTS: usize = 20;
    let mut responses = (0..MAX_ATTEMPTS).map(|_| node.send(request()));
    let definite_response =
        responses.find(|response| ![503, 504].contains(&response.status.as_u16()));
    definite_response.expect("an attempt gets a definite response")
}

/// Sends puts, deletes and an operation with idempotency keys, each followed by many more writes to
/// the same item through `nodes` in rotation.
fn prepare_retry_cases(cluster: &Cluster, name: &str, nodes: &[usize]) -> Vec<RetryCase> {
    let client_for = |index: usize| cluster.client(nodes[index % nodes.len()]);
    let mut initial_requests = Vec::new();
    for table in ["raw", "profiles"] {
        let path = item_url(table, format!("{name}-put"));
        let request_path = path.clone();
        let request = move || with_idempotency_key(Request::put(&request_path, "old"), "lost");
        initial_requests.push((path, Box::new(request) as Box<dyn Fn() -> Request>));
        let path = item_url(table, format!("{name}-delete"));
        let initial_put = || with_idempotency_key(Request::put(&path, "older"), "older");
        send_with_retries(client_for(0), initial_put).assert_status(204);
        let request_path = path.clone();
        let request = move || with_idempotency_key(Request::delete(&request_path), "lost");
        initial_requests.push((path, Box::new(request)));
    }
    let mut cases: Vec<RetryCase> = initial_requests
        .into_iter()
        .map(|(path, request)| {
            let mut token =
                send_with_retries(client_for(0), &request).assert_status(204).context_token();
            for index in 0..INTERVENING_WRITES {
                let next = || {
                    let next = Request::put(&path, format!("new {index}")).context(&token);
                    with_idempotency_key(next.expect("a token"), &format!("k{index}"))
                };
                token =
                    send_with_retries(client_for(index), next).assert_status(204).context_token();
            }
            let expected_value = format!("new {}", INTERVENING_WRITES - 1);
            RetryCase { path, request, expected_value }
        })
        .collect();
    let path = item_url("counters", format!("{name}-add"));
    let operations = format!("{path}/operations");
    let add =
        move |key: &str| with_idempotency_key(Request::post(&operations, r#"{"add":1}"#), key);
    send_with_retries(client_for(0), || add("lost")).assert_status(200);
    for index in 0..INTERVENING_WRITES {
        send_with_retries(client_for(index), || add(&format!("k{index}"))).assert_status(200);
    }
    cases.push(RetryCase {
        path,
        request: Box::new(move || add("lost")),
        expected_value: (INTERVENING_WRITES + 1).to_string(),
    });
    cases
}

impl RetryCase {
    /// Retries the request on a node and asserts that the item is unchanged.
    fn assert_retry_is_noop(&self, cluster: &Cluster, index: usize) {
        let response = send_with_retries(cluster.client(index), &self.request);
        let status_and_body = (response.status.as_u16(), response.text());
        assert!([200, 204].contains(&status_and_body.0), "{}: {status_and_body:?}", self.path);
        for node in &cluster.nodes {
            // Read with `r=all`, because the retry may not have reached every replica yet.
            let read = node.http().get(&format!("{}?r=all", self.path)).assert_status(200);
            let (node, path) = (&node.name, &self.path);
            assert_eq!(read.text(), self.expected_value, "{path} at {node}");
        }
    }
}

#[test]
fn late_retry_is_deduplicated_across_restarts() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let retry_cases = prepare_retry_cases(&cluster, "killed", &[0, 1, 2]);
    for (index, node) in cluster.nodes.iter().enumerate() {
        retry_cases
            .iter()
            .for_each(|retry_cases| retry_cases.assert_retry_is_noop(&cluster, index));
        node.kill9();
        node.start();
        assert!(cluster.wait_healthy(), "another process took a node's port");
    }
    retry_cases.iter().for_each(|retry_cases| retry_cases.assert_retry_is_noop(&cluster, 0));
}

#[test]
fn node_that_was_down_deduplicates_writes_it_missed() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    for down_node in 0..3 {
        let others: Vec<usize> = (0..3).filter(|index| *index != down_node).collect();
        cluster.nodes[down_node].kill9();
        let retry_cases = prepare_retry_cases(&cluster, &format!("away-{down_node}"), &others);
        cluster.nodes[down_node].start();
        assert!(cluster.wait_healthy(), "another process took a node's port");
        others.iter().for_each(|index| cluster.nodes[*index].wait_ready());
        cluster.wait_no_hints();
        retry_cases
            .iter()
            .for_each(|retry_cases| retry_cases.assert_retry_is_noop(&cluster, down_node));
    }
}
