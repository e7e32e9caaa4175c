//! Paginated responses: one JSON page with a cursor, or an NDJSON stream of pages.
//!
//! Guarantees: each page of a stream ends with a cursor line that covers everything before it. A
//! client that stalls or stays over its rate limit is disconnected and can resume from that cursor.
//! A stream stops when its access key expires or is revoked.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue, VARY};
use hyper::http::request::Parts;
use kinfold_node::Node;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::accept;
use crate::access::ReadAuthorization;
use crate::access::rate_limits::{RateLimitScope, usage};
use crate::headers::JSON;
use crate::held_bytes::Purpose;
use crate::item_json::{self, ItemJson};
use crate::limiter::{ConcurrencyLimiter, MAX_ADMISSION_WAIT, RequestPermit};
use crate::problem::{ErrorCode, Problem};
use crate::response_body::ResponseBody;

pub const NDJSON: &str = "application/x-ndjson";

/// How long a client may stop reading a streamed response before the server ends the stream. The
/// client can resume from its last cursor.
const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of times a streamed response waits for the rate limiter, the concurrency limiter or
/// memory before the stream ends.
const MAX_ADMISSION_ATTEMPTS: usize = 30;

/// One page of items.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ItemPage")]
pub struct JsonPage<'a, C> {
    items: Vec<ItemJson<'a>>,
    /// The next page's cursor; null when nothing follows. A page may be empty and have one.
    cursor: C,
}

/// One page of a count.
#[derive(Serialize, JsonSchema)]
pub struct CountPage {
    /// The number of matching items in this page. The total is the sum over all pages.
    count: u64,
    /// The next page's cursor; null when nothing follows.
    cursor: Option<String>,
}

/// The line that ends each page of an NDJSON stream.
#[derive(Serialize)]
struct CursorLine<C> {
    cursor: C,
}

/// Returns true if the client prefers NDJSON to JSON. Fails with 406 if it accepts neither.
pub fn wants_stream(parts: &Parts, advice: &str) -> Result<bool, Problem> {
    let media_type = accept::best_match(&parts.headers, &[JSON, NDJSON]);
    let media_type = media_type.ok_or_else(|| Problem::new(ErrorCode::NotAcceptable, advice))?;
    Ok(media_type == NDJSON)
}

/// Serializes items and their cursor as one JSON document.
pub fn to_json_page<'a>(
    items: impl Iterator<Item = ItemJson<'a>>,
    cursor: impl Serialize,
) -> Bytes {
    let items: Vec<ItemJson<'a>> = items.collect();
    let count = items.len();
    let mut text = item_json::to_json_line(&JsonPage { items, cursor }, count);
    text.push(b'\n');
    text.into()
}

/// Serializes one page of a count.
pub fn to_count_page(count: u64, cursor: Option<String>) -> Bytes {
    let mut text = item_json::to_json_line(&CountPage { count, cursor }, 1);
    text.push(b'\n');
    text.into()
}

/// Serializes items as NDJSON, one per line, followed by a cursor line.
pub fn to_ndjson<'a>(items: impl Iterator<Item = ItemJson<'a>>, cursor: impl Serialize) -> Bytes {
    let mut text = Vec::new();
    for item in items {
        text.extend(item_json::to_json_line(&item, 1));
        text.push(b'\n');
    }
    text.extend(item_json::to_json_line(&CursorLine { cursor }, 1));
    text.push(b'\n');
    text.into()
}

/// Builds a response with the JSON or NDJSON content type that matches `body`.
pub fn page_response(body: ResponseBody) -> Response<ResponseBody> {
    let media_type = match body {
        ResponseBody::Streaming(_) => NDJSON,
        _ => JSON,
    };
    let mut response = Response::new(body);
    let response_headers = response.headers_mut();
    response_headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response_headers.insert(VARY, HeaderValue::from_static("Accept"));
    response
}

/// One page of a stream, which counts against the node's memory until it is sent.
pub struct StreamPage {
    lines: Bytes,
    item_count: usize,
}

impl StreamPage {
    /// Fails with `overloaded` if the node has no memory for `lines`.
    pub fn new(
        limiter: &ConcurrencyLimiter,
        lines: Bytes,
        item_count: usize,
    ) -> Result<Self, Problem> {
        Ok(StreamPage { lines: limiter.held_bytes.attach(lines, Purpose::Other)?, item_count })
    }
}

/// The sending side of an NDJSON response, which enforces authorization and limits for each page.
pub struct PageStream {
    pub node: Arc<Node>,
    pub limiter: Arc<ConcurrencyLimiter>,
    pub rate_limits: RateLimitScope,
    pub authorization: ReadAuthorization,
    /// Describes the stream in log messages.
    pub description: String,
    pub sender: mpsc::Sender<Bytes>,
}

impl PageStream {
    /// Sends a page, and waits until the client has started to read it. Returns false if the client has
    /// disconnected, stalled or lost authorization.
    pub async fn send(&self, StreamPage { lines, item_count }: StreamPage) -> bool {
        if let Err(problem) = self.authorization.check(&self.node) {
            self.log_early_end(format_args!(
                "the access key is no longer valid: {:?}",
                problem.code()
            ));
            return false;
        }
        self.rate_limits.charge(&self.node, usage::for_page(item_count, lines.len()));
        let send =
            async { self.sender.send(lines).await.is_ok() && self.sender.reserve().await.is_ok() };
        match tokio::time::timeout(CLIENT_STALL_TIMEOUT, send).await {
            Ok(true) => return true,
            Ok(false) => tracing::debug!(what = self.description, "client disconnected"),
            Err(_) => {
                let seconds = CLIENT_STALL_TIMEOUT.as_secs();
                self.log_early_end(format_args!("the client stopped reading for {seconds} s"));
            }
        }
        false
    }

    /// Returns whether to read a page again that has failed `failures` times, after a delay.
    pub async fn should_retry(&self, problem: &Problem, failures: usize) -> bool {
        if problem.code() != ErrorCode::Overloaded || failures >= MAX_ADMISSION_ATTEMPTS {
            self.log_early_end(format_args!("{:?}", problem.code()));
            return false;
        }
        tokio::time::timeout(MAX_ADMISSION_WAIT, self.sender.closed()).await.is_err()
    }

    /// Waits until the rate limits and the concurrency limiter admit another page. Returns `None`
    /// on timeout.
    pub async fn wait_for_admission(&self) -> Option<RequestPermit<'_>> {
        let mut attempts = 0;
        while self.rate_limits.admit(&self.node, usage::SINGLE_READ).is_err() {
            attempts += 1;
            if attempts == MAX_ADMISSION_ATTEMPTS {
                self.log_early_end("rate limit exceeded");
                return None;
            }
            tokio::time::sleep(MAX_ADMISSION_WAIT).await;
        }
        for _ in 0..MAX_ADMISSION_ATTEMPTS {
            let capacity_freed = self.limiter.wait_for_capacity();
            if let Ok(permit) = self.limiter.try_acquire() {
                return Some(permit);
            }
            // Retry admission after either a wakeup or a timeout.
            let _ = tokio::time::timeout(MAX_ADMISSION_WAIT, capacity_freed).await;
        }
        self.log_early_end("the node is overloaded");
        None
    }

    /// Logs why a stream ends early.
    pub fn log_early_end(&self, reason: impl std::fmt::Display) {
        tracing::info!(what = self.description, why = %reason, "a stream ended early");
    }
}
