//! A benchmark client: one connection, plus value generation and a causal context cache.
//!
//! Guarantees: every call returns one [`CallResult`] within the timeout. A broken connection is
//! reopened on the next call. Memory use does not grow with the number of calls.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Method, Request, StatusCode, Uri};
use kinfold_base::clock::SeededRng;
use kinfold_client::headers::CONTEXT;
use kinfold_client::{DialTarget, Problem};
use tokio::time::timeout;

use super::connection::{Connection, ResponseSummary, SendError};
use super::key_format::KeyFormatter;
use super::recorder::Outcome;

/// Delay after a failed connection attempt, to avoid hammering a node that is down.
pub const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// Size of the reusable buffer in which request paths are built.
const PATH_BUFFER_BYTES: usize = 4096;
/// Number of distinct pregenerated values for writes. Conflicting writes must differ in content,
/// but generating a value per write would be too slow.
const DISTINCT_VALUES: usize = 65_536;
const OCTET_STREAM: HeaderValue = HeaderValue::from_static("application/octet-stream");
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Fixed-length values to write, as overlapping slices of one random buffer.
#[derive(Clone, Debug)]
pub struct ValuePool {
    random_bytes: Bytes,
    length_bytes: usize,
}

impl ValuePool {
    /// Creates a pool of random values of `length_bytes` each.
    pub fn new(length_bytes: usize, seed: u64) -> Self {
        let mut rng = SeededRng::from_seed(seed);
        let random_bytes = std::iter::repeat_with(|| rng.next_u64().to_le_bytes())
            .take((length_bytes + DISTINCT_VALUES) / 8 + 1)
            .flatten()
            .collect::<Vec<u8>>();
        ValuePool { random_bytes: Bytes::from(random_bytes), length_bytes }
    }

    /// Returns the `nth` value without copying, wrapping around at the end of the pool.
    fn nth(&self, nth: u64) -> Bytes {
        let offset = (nth % DISTINCT_VALUES as u64) as usize;
        self.random_bytes.slice(offset..offset + self.length_bytes)
    }
}

/// Formats an error with its chain of sources, because hyper's top-level errors omit the cause.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(&format!(": {error}"));
        cause = error.source();
    }
    text
}

/// Reason why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("cannot connect to {authority}: {source}")]
    Connect { authority: String, source: std::io::Error },
    #[error("the connection to {authority} was lost: {}", format_error_chain(source))]
    ConnectionLost { authority: String, source: std::io::Error },
    #[error("{authority} did not respond within {} s", after.as_secs_f64())]
    TimedOut { authority: String, after: Duration },
    #[error("the table name is not valid in an HTTP path")]
    Path,
}

/// Outcome and response headers of one benchmark request.
#[derive(Debug)]
pub struct CallResult {
    pub outcome: Outcome,
    pub context: Option<HeaderValue>,
    pub length_bytes: Option<u64>,
    pub retry_after_s: u64,
    failure: Option<CallFailure>,
}

#[derive(Debug)]
enum CallFailure {
    Rejected(StatusCode, Vec<u8>),
    NoResponse(CallError),
}

impl CallResult {
    fn from_response(response: ResponseSummary) -> CallResult {
        let status = response.status;
        let parse_problem =
            || serde_json::from_slice::<Problem>(&response.error_body).unwrap_or_default();
        let outcome = match status.as_u16() {
            200 | 204 => Outcome::Ok,
            300 => Outcome::Siblings,
            404 if !parse_problem().code.starts_with("no_such_") => Outcome::Absent,
            409 if parse_problem().code == "too_many_siblings" => Outcome::TooManySiblings,
            429 => Outcome::Throttled,
            503 | 504 => match parse_problem().code.as_str() {
                "overloaded" => Outcome::Overloaded,
                "quorum_unmet" => Outcome::QuorumUnmet,
                _ => Outcome::Rejected,
            },
            _ => Outcome::Rejected,
        };
        CallResult {
            outcome,
            context: response.context,
            length_bytes: response.length_bytes,
            retry_after_s: response.retry_after_s.unwrap_or(0),
            failure: (!outcome.is_success())
                .then_some(CallFailure::Rejected(status, response.error_body)),
        }
    }

    fn from_error(error: CallError) -> CallResult {
        CallResult {
            outcome: Outcome::NoResponse,
            context: None,
            length_bytes: None,
            retry_after_s: 0,
            failure: Some(CallFailure::NoResponse(error)),
        }
    }

    /// Returns true if the connection could not be established.
    pub fn is_connect_error(&self) -> bool {
        matches!(self.failure, Some(CallFailure::NoResponse(CallError::Connect { .. })))
    }

    /// Returns a human-readable error message, or an empty string on success.
    pub fn error_message(&self) -> String {
        match &self.failure {
            None => String::new(),
            Some(CallFailure::NoResponse(error)) => error.to_string(),
            Some(CallFailure::Rejected(status, body)) => {
                let problem = serde_json::from_slice::<Problem>(body).unwrap_or_default();
                let reason = status.canonical_reason().unwrap_or("refused");
                if problem.code.is_empty() {
                    format!("{reason} (HTTP {})", status.as_u16())
                } else {
                    let detail = if problem.detail.is_empty() { reason } else { &problem.detail };
                    format!("{detail} ({})", problem.code)
                }
            }
        }
    }
}

/// A benchmark client with one connection to one node.
pub struct BenchClient {
    node: DialTarget,
    host: HeaderValue,
    authorization: Option<HeaderValue>,
    key_formatter: Arc<KeyFormatter>,
    values: ValuePool,
    timeout: Duration,
    connection: Option<Connection>,
    /// Reusable buffer in which request paths are built, to avoid an allocation per request.
    path_buffer: BytesMut,
    value_index: u64,
}

impl BenchClient {
    /// Connects to a node. `first_value` is the starting index in the value pool, so that clients
    /// write different values.
    pub async fn open(
        node: &DialTarget,
        authorization: Option<HeaderValue>,
        key_formatter: Arc<KeyFormatter>,
        values: ValuePool,
        timeout: Duration,
        first_value: u64,
    ) -> Result<BenchClient, CallError> {
        let connect_error =
            |source| CallError::Connect { authority: node.address().to_owned(), source };
        let connection = Connection::open(node).await.map_err(connect_error)?;
        let host = HeaderValue::from_str(node.address()).map_err(std::io::Error::other);
        Ok(BenchClient {
            node: node.clone(),
            host: host.map_err(connect_error)?,
            authorization,
            key_formatter,
            values,
            timeout,
            connection: Some(connection),
            path_buffer: BytesMut::new(),
            value_index: first_value,
        })
    }

    /// Reads an item.
    pub async fn read(&mut self, key: u64) -> CallResult {
        self.send_item_request(Method::GET, key, None, Bytes::new()).await
    }

    /// Scans up to `items` items, starting at `key`.
    pub async fn list(&mut self, key: u64, items: u64) -> CallResult {
        self.reserve_path_buffer();
        let result = self.key_formatter.write_scan_path(key, items, &mut self.path_buffer);
        result.expect("writing to BytesMut cannot fail");
        let path = self.path_buffer.split().freeze();
        let request = self.build_request(Method::GET, path, Bytes::new());
        self.send(request).await
    }

    /// Reads or writes the given items in one batch request.
    pub async fn send_batch(
        &mut self,
        keys: impl Iterator<Item = u64>,
        is_write: bool,
    ) -> CallResult {
        let mut body = BytesMut::from("{\"requests\":[");
        for (index, key) in keys.enumerate() {
            if index > 0 {
                body.extend_from_slice(b",");
            }
            self.value_index = self.value_index.wrapping_add(1);
            let value = is_write.then(|| self.values.nth(self.value_index));
            let result = self.key_formatter.write_batch_entry(key, value.as_deref(), &mut body);
            result.expect("writing to BytesMut cannot fail");
        }
        body.extend_from_slice(b"]}");
        let path = self.key_formatter.batch_path().into();
        let mut request = self.build_request(Method::POST, path, body.freeze());
        if let Ok(request) = &mut request {
            request.headers_mut().insert(CONTENT_TYPE, JSON);
        }
        self.send(request).await
    }

    /// Sends a HEAD request to get an item's existence and value length.
    pub async fn head(&mut self, key: u64) -> CallResult {
        self.send_item_request(Method::HEAD, key, None, Bytes::new()).await
    }

    /// Writes an item, superseding the versions that the causal `context` covers.
    pub async fn write(&mut self, key: u64, context: Option<HeaderValue>) -> CallResult {
        self.value_index = self.value_index.wrapping_add(1);
        let value = self.values.nth(self.value_index);
        self.send_item_request(Method::PUT, key, context, value).await
    }

    async fn send_item_request(
        &mut self,
        method: Method,
        key: u64,
        context: Option<HeaderValue>,
        body: Bytes,
    ) -> CallResult {
        let request = self.build_item_request(method, key, context, body);
        self.send(request).await
    }

    async fn send(
        &mut self,
        request: Result<Request<Full<Bytes>>, hyper::http::Error>,
    ) -> CallResult {
        let Ok(request) = request else {
            return CallResult::from_error(CallError::Path);
        };
        let request_timeout = self.timeout;
        match timeout(request_timeout, self.round_trip(request)).await {
            Ok(Ok(response)) => CallResult::from_response(response),
            Ok(Err(error)) => {
                self.connection = None;
                CallResult::from_error(error)
            }
            Err(_) => {
                // Drop the connection, so that a late response is not mistaken for the next
                // request's.
                self.connection = None;
                CallResult::from_error(CallError::TimedOut {
                    authority: self.node.address().to_owned(),
                    after: request_timeout,
                })
            }
        }
    }

    fn build_item_request(
        &mut self,
        method: Method,
        key: u64,
        context: Option<HeaderValue>,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
        self.reserve_path_buffer();
        self.key_formatter
            .write_path(key, &mut self.path_buffer)
            .expect("writing to BytesMut cannot fail");
        let is_write = method == Method::PUT;
        let path = self.path_buffer.split().freeze();
        let mut request = self.build_request(method, path, body)?;
        let headers = request.headers_mut();
        if is_write {
            headers.insert(CONTENT_TYPE, OCTET_STREAM);
        }
        if let Some(context) = context {
            headers.insert(CONTEXT, context);
        }
        Ok(request)
    }

    fn build_request(
        &self,
        method: Method,
        path: Bytes,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = Uri::from_maybe_shared(path)?;
        request.headers_mut().insert(HOST, self.host.clone());
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        Ok(request)
    }

    fn reserve_path_buffer(&mut self) {
        if self.path_buffer.capacity() < PATH_BUFFER_BYTES / 8 {
            self.path_buffer.reserve(PATH_BUFFER_BYTES);
        }
    }

    async fn round_trip(
        &mut self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<ResponseSummary, CallError> {
        loop {
            let cached_connection = self.connection.take();
            let (mut connection, is_new_connection) = match cached_connection {
                Some(cached_connection) if !cached_connection.is_closed() => {
                    (cached_connection, false)
                }
                _ => (self.connect().await?, true),
            };
            match connection.round_trip(request).await {
                Ok(response) => {
                    self.connection = Some(connection);
                    return Ok(response);
                }
                // Retry on a new connection: the node closed the reused connection (for example,
                // for being idle) before any of this request was sent.
                Err(SendError { unsent_request: Some(returned_request), .. })
                    if !is_new_connection =>
                {
                    request = *returned_request
                }
                Err(SendError { source, .. }) => {
                    return Err(CallError::ConnectionLost {
                        authority: self.node.address().to_owned(),
                        source,
                    });
                }
            }
        }
    }

    async fn connect(&self) -> Result<Connection, CallError> {
        Connection::open(&self.node).await.map_err(|source| CallError::Connect {
            authority: self.node.address().to_owned(),
            source,
        })
    }
}

/// Direct-mapped cache of the causal contexts of recently accessed items. A key evicts any other
/// key in its slot.
#[derive(Debug, Default)]
pub struct ContextCache {
    slots: Vec<Option<(u64, HeaderValue)>>,
}

impl ContextCache {
    /// Creates a cache with the given number of slots.
    pub fn with_slots(slots: usize) -> Self {
        ContextCache { slots: vec![None; slots] }
    }

    fn slot(&mut self, key: u64) -> Option<&mut Option<(u64, HeaderValue)>> {
        let slots = self.slots.len() as u64;
        let index = key.checked_rem(slots)?;
        self.slots.get_mut(index as usize)
    }

    /// Returns the cached causal context of `key`, if any.
    pub fn get(&mut self, key: u64) -> Option<HeaderValue> {
        let cached = self.slot(key)?.as_ref();
        cached.filter(|(cached_key, _)| *cached_key == key).map(|(_, context)| context.clone())
    }

    /// Caches the causal context of `key`.
    pub fn insert(&mut self, key: u64, context: &HeaderValue) {
        if let Some(slot) = self.slot(key) {
            // Copy the header value, because the original would pin the whole response buffer.
            let context_copy = HeaderValue::from_bytes(context.as_bytes());
            *slot = context_copy.ok().map(|context| (key, context));
        }
    }

    /// Removes the cached causal context of `key`.
    pub fn remove(&mut self, key: u64) {
        if let Some(slot) = self.slot(key)
            && slot.as_ref().is_some_and(|(cached_key, _)| *cached_key == key)
        {
            *slot = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_cache_distinguishes_keys_in_same_slot() {
        let context_header = |text| HeaderValue::from_static(text);
        let mut contexts = ContextCache::with_slots(10);
        contexts.insert(3, &context_header("three"));
        contexts.insert(4, &context_header("four"));
        assert_eq!(contexts.get(3), Some(context_header("three")));
        assert_eq!(contexts.get(13), None, "another key of the same slot");
        contexts.remove(13);
        assert_eq!(contexts.get(3), Some(context_header("three")));
        contexts.insert(13, &context_header("thirteen"));
        assert_eq!(contexts.get(3), None);
        contexts.remove(13);
        assert_eq!(contexts.get(13), None);
        let mut disabled_cache = ContextCache::default();
        disabled_cache.insert(1, &context_header("one"));
        assert_eq!(disabled_cache.get(1), None);
    }

    #[test]
    fn values_are_distinct_and_have_requested_length() {
        let values = ValuePool::new(900, 1);
        assert_eq!(values.nth(0).len(), 900);
        assert_eq!(values.nth(DISTINCT_VALUES as u64 - 1).len(), 900);
        assert_ne!(values.nth(0), values.nth(1));
        assert_eq!(ValuePool::new(0, 1).nth(5).len(), 0);
    }

    #[test]
    fn responses_are_classified_by_status_and_error_code() {
        for (status, body, outcome) in [
            (200, "", Outcome::Ok),
            (204, "", Outcome::Ok),
            (300, "", Outcome::Siblings),
            (404, "", Outcome::Absent),
            (404, r#"{"code":"not_found"}"#, Outcome::Absent),
            (404, r#"{"code":"no_such_table"}"#, Outcome::Rejected),
            (409, r#"{"code":"too_many_siblings"}"#, Outcome::TooManySiblings),
            (429, "", Outcome::Throttled),
            (503, r#"{"code":"overloaded"}"#, Outcome::Overloaded),
            (503, r#"{"code":"quorum_unmet"}"#, Outcome::QuorumUnmet),
            (504, r#"{"code":"quorum_unmet"}"#, Outcome::QuorumUnmet),
            (404, r#"{"code":"no_such_path"}"#, Outcome::Rejected),
            (503, r#"{"code":"not_ready"}"#, Outcome::Rejected),
            (507, "<html>", Outcome::Rejected),
        ] {
            let reply = CallResult::from_response(ResponseSummary {
                status: StatusCode::from_u16(status).unwrap(),
                context: None,
                length_bytes: None,
                retry_after_s: None,
                error_body: body.as_bytes().to_vec(),
            });
            assert_eq!(reply.outcome, outcome, "{status} {body}");
            assert_eq!(reply.error_message().is_empty(), outcome.is_success(), "{status}");
        }
    }
}
