//! JSON requests and retries of simulated clients.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hyper::HeaderMap;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use crate::site::Site;

/// How long a client retries. It exceeds the duration of all faults and of the recovery from them.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// The first delay between attempts. It doubles, to save CPU time during long faults.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// The timeouts after which a client abandons an attempt: while it is processed, or during a fault.
const EARLY_TIMEOUTS_MS: [u64; 4] = [3, 10, 30, 500];

/// An HTTP request that can be sent repeatedly.
#[derive(Clone)]
pub struct Request {
    method: &'static str,
    path: String,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
}

impl Request {
    /// Creates a request without a body.
    pub fn new(method: &'static str, path: impl Into<String>) -> Self {
        Request { method, path: path.into(), headers: Vec::new(), body: Bytes::new() }
    }

    /// Creates a GET request.
    pub fn get(path: impl Into<String>) -> Self {
        Self::new("GET", path)
    }

    /// Adds a header.
    pub fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    /// Sets the body and its content type.
    pub fn body(self, content_type: &str, body: impl Into<Bytes>) -> Self {
        Request { body: body.into(), ..self.header("content-type", content_type) }
    }

    /// Sets a JSON body.
    pub fn json(self, body: Value) -> Self {
        self.body("application/json", body.to_string())
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} {} {:.300}", self.method, self.path, self.body.escape_ascii().to_string())
    }
}

/// A complete HTTP response.
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Response {
    /// Returns whether the status is 2xx.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns whether a later attempt may succeed.
    pub fn is_retryable(&self) -> bool {
        // The DynamoDB API reports overload with status 400, and the AWS SDKs retry it.
        let is_throttled = || {
            self.json()["__type"]
                .as_str()
                .is_some_and(|name| name.ends_with("#ThrottlingException"))
        };
        self.status == 429 || self.status >= 500 || self.status == 400 && is_throttled()
    }

    /// Returns a header's value, or `None` if it is absent.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Parses the body. Returns null if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} {:.1000}", self.status, String::from_utf8_lossy(&self.body).trim_end())
    }
}

impl Site {
    /// Creates a write with a new idempotency key.
    pub fn idempotent(&self, method: &'static str, path: impl Into<String>) -> Request {
        Request::new(method, path).header("idempotency-key", self.cluster.random(u64::MAX))
    }

    /// Sends a request to `node` once. After an error, the outcome is unknown.
    pub async fn send(&self, node: usize, request: &Request) -> anyhow::Result<Response> {
        let mut builder = hyper::Request::builder().method(request.method).uri(&request.path);
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        let encoded = builder.body(request.body.clone()).expect("the request is valid");
        let result = self.cluster.request(node, encoded).await.map(|response| {
            let (head, body) = response.into_parts();
            Response { status: head.status.as_u16(), headers: head.headers, body }
        });
        let outcome: &dyn fmt::Display = match &result {
            Ok(response) => response,
            Err(error) => error,
        };
        self.cluster.trace(format_args!("client of {node}: {request} -> {outcome}"));
        result
    }

    /// Sends a request to random nodes until the response is not [retryable](Response::is_retryable).
    ///
    /// The first attempt of an [idempotent](Self::idempotent) write may time out early or lose its
    /// response, so that the retry finds it in progress or complete.
    pub async fn retry(&self, request: &Request) -> Response {
        if request.headers.iter().any(|(name, _)| *name == "idempotency-key") && self.one_in(4) {
            let (node, timeout_ms) = (self.any_node(), self.choose(&EARLY_TIMEOUTS_MS));
            self.cluster.trace(format_args!("client of {node}: {request} will be abandoned"));
            drop(timeout(Duration::from_millis(timeout_ms), self.send(node, request)).await);
        }
        eventually(request, async || {
            let response = self.send(self.any_node(), request).await?;
            anyhow::ensure!(!response.is_retryable(), "{response}");
            Ok(response)
        })
        .await
    }

    /// [Retries](Self::retry) a request, and returns the JSON body. Panics unless it succeeds.
    pub async fn expect_success(&self, request: &Request) -> Value {
        let response = self.retry(request).await;
        assert!(response.is_success(), "{request} failed: {response}");
        response.json()
    }

    /// Creates a table, and waits until every node knows it.
    pub async fn create_table(&self, name: &str, settings: Value) {
        let path = format!("/v1/tables/{name}");
        self.expect_success(&Request::new("PUT", &path).json(settings)).await;
        self.wait_for_table(name).await;
    }

    /// Waits until every node knows a table.
    pub async fn wait_for_table(&self, name: &str) {
        let request = Request::get(format!("/v1/tables/{name}"));
        for node in self.nodes() {
            self.wait_for_success(node, &request).await;
        }
    }

    /// Sends a request to `node` until it succeeds, and returns the JSON body.
    pub async fn wait_for_success(&self, node: usize, request: &Request) -> Value {
        eventually(request, async || {
            let response = self.send(node, request).await?;
            anyhow::ensure!(response.is_success(), "node {node}: {response}");
            Ok(response.json())
        })
        .await
    }
}

/// Repeats `attempt` until it succeeds. Panics with the last error after [`RETRY_TIMEOUT`].
pub async fn eventually<T>(
    goal: impl fmt::Display,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> T {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    let mut backoff = MIN_BACKOFF;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "timed out: {goal}: {error:#}"),
        }
        sleep(backoff).await;
        backoff = MAX_BACKOFF.min(backoff * 2);
    }
}
