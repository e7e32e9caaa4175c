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
use kinfold_client::Problem;
use kinfold_client::Target;
use kinfold_client::headers::CONTEXT;
use tokio::time::timeout;

use super::connection::{Answer, Connection, Failed};
use super::names::Names;
use super::record::Outcome;
use crate::clock::Dice;

/// Delay after a failed connection attempt, to avoid hammering a node that is down.
pub const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// Size of the buffer that request paths are split from. It is reallocated when nearly used up.
const PATH_ROOM_BYTES: usize = 4096;
/// Number of distinct values. Conflicting writes must differ in content, but generating a value per
/// write would be too slow.
const VALUES: usize = 65_536;
const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Fixed-length values to write, as overlapping slices of one random buffer.
#[derive(Clone, Debug)]
pub struct Values {
    noise: Bytes,
    length_bytes: usize,
}

impl Values {
    /// Creates a pool of random values of `length_bytes` each.
    pub fn new(length_bytes: usize, seed: u64) -> Self {
        let mut dice = Dice::from_seed(seed);
        let noise = std::iter::repeat_with(|| dice.next_u64().to_le_bytes())
            .take((length_bytes + VALUES) / 8 + 1)
            .flatten()
            .collect::<Vec<u8>>();
        Values { noise: Bytes::from(noise), length_bytes }
    }

    /// Returns the `nth` value without copying, wrapping around at the end of the pool.
    fn nth(&self, nth: u64) -> Bytes {
        let from = (nth % VALUES as u64) as usize;
        self.noise.slice(from..from + self.length_bytes)
    }
}

/// Formats an error with its chain of sources, because hyper's top-level errors omit the cause.
fn with_causes(error: &dyn std::error::Error) -> String {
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
    #[error("no connection to {authority}: {source}")]
    Connect { authority: String, source: std::io::Error },
    #[error("the connection to {authority} broke: {}", with_causes(source))]
    Broken { authority: String, source: std::io::Error },
    #[error("{authority} did not answer within {} s", after.as_secs_f64())]
    TimedOut { authority: String, after: Duration },
    #[error("the name of the table makes a path that HTTP cannot carry")]
    Path,
}

/// Outcome and response headers of one benchmark request.
#[derive(Debug)]
pub struct Reply {
    pub outcome: Outcome,
    pub context: Option<HeaderValue>,
    pub length_bytes: Option<u64>,
    pub retry_after_s: u64,
    failure: Option<Failure>,
}

#[derive(Debug)]
enum Failure {
    Refused(StatusCode, Vec<u8>),
    NoAnswer(CallError),
}

impl Reply {
    fn of(answer: Answer) -> Reply {
        let status = answer.status;
        let problem = || serde_json::from_slice::<Problem>(&answer.refusal).unwrap_or_default();
        let outcome = match status.as_u16() {
            200 | 204 => Outcome::Ok,
            300 => Outcome::Siblings,
            404 if !problem().code.starts_with("no_such_") => Outcome::Absent,
            409 if problem().code == "too_many_siblings" => Outcome::TooManySiblings,
            429 => Outcome::Throttled,
            503 | 504 => match problem().code.as_str() {
                "overloaded" => Outcome::Overloaded,
                "quorum_unmet" => Outcome::QuorumUnmet,
                _ => Outcome::Refused,
            },
            _ => Outcome::Refused,
        };
        Reply {
            outcome,
            context: answer.context,
            length_bytes: answer.length_bytes,
            retry_after_s: answer.retry_after_s.unwrap_or(0),
            failure: (!outcome.is_answer()).then_some(Failure::Refused(status, answer.refusal)),
        }
    }

    fn none(error: CallError) -> Reply {
        Reply {
            outcome: Outcome::NoAnswer,
            context: None,
            length_bytes: None,
            retry_after_s: 0,
            failure: Some(Failure::NoAnswer(error)),
        }
    }

    /// Returns true if the connection could not be established.
    pub fn is_unconnected(&self) -> bool {
        matches!(self.failure, Some(Failure::NoAnswer(CallError::Connect { .. })))
    }

    /// Returns a human-readable error message, or an empty string on success.
    pub fn tell(&self) -> String {
        match &self.failure {
            None => String::new(),
            Some(Failure::NoAnswer(error)) => error.to_string(),
            Some(Failure::Refused(status, body)) => {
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
pub struct Caller {
    node: Target,
    host: HeaderValue,
    key: Option<HeaderValue>,
    names: Arc<Names>,
    values: Values,
    patience: Duration,
    connection: Option<Connection>,
    /// Buffer that request paths are split from, to avoid an allocation per request.
    paths: BytesMut,
    written: u64,
}

impl Caller {
    /// Connects to a node. `first_value` is the starting index in the value pool, so that clients
    /// write different values.
    pub async fn open(
        node: &Target,
        key: Option<HeaderValue>,
        names: Arc<Names>,
        values: Values,
        patience: Duration,
        first_value: u64,
    ) -> Result<Caller, CallError> {
        let failed = |source| CallError::Connect { authority: node.address().to_owned(), source };
        let connection = Connection::open(node).await.map_err(failed)?;
        let host = HeaderValue::from_str(node.address()).map_err(std::io::Error::other);
        Ok(Caller {
            node: node.clone(),
            host: host.map_err(failed)?,
            key,
            names,
            values,
            patience,
            connection: Some(connection),
            paths: BytesMut::new(),
            written: first_value,
        })
    }

    /// Reads an item.
    pub async fn read(&mut self, key: u64) -> Reply {
        self.call(Method::GET, key, None, Bytes::new()).await
    }

    /// Scans up to `items` items, starting at `key`.
    pub async fn list(&mut self, key: u64, items: u64) -> Reply {
        self.make_room();
        let written = self.names.write_list(key, items, &mut self.paths);
        written.expect("there is always room for more bytes");
        let path = self.paths.split().freeze();
        let request = self.request_to(Method::GET, path, Bytes::new());
        self.send(request).await
    }

    /// Reads or writes the given items in one batch request.
    pub async fn batch(&mut self, keys: impl Iterator<Item = u64>, writes: bool) -> Reply {
        let mut body = BytesMut::from("{\"requests\":[");
        for (at, key) in keys.enumerate() {
            if at > 0 {
                body.extend_from_slice(b",");
            }
            self.written = self.written.wrapping_add(1);
            let value = writes.then(|| self.values.nth(self.written));
            let written = self.names.write_request(key, value.as_deref(), &mut body);
            written.expect("there is always room for more bytes");
        }
        body.extend_from_slice(b"]}");
        let path = self.names.batch_path().into();
        let mut request = self.request_to(Method::POST, path, body.freeze());
        if let Ok(request) = &mut request {
            request.headers_mut().insert(CONTENT_TYPE, JSON);
        }
        self.send(request).await
    }

    /// Sends a HEAD request to get an item's existence and value length.
    pub async fn look(&mut self, key: u64) -> Reply {
        self.call(Method::HEAD, key, None, Bytes::new()).await
    }

    /// Writes an item, superseding the versions that the causal `context` covers.
    pub async fn write(&mut self, key: u64, context: Option<HeaderValue>) -> Reply {
        self.written = self.written.wrapping_add(1);
        let value = self.values.nth(self.written);
        self.call(Method::PUT, key, context, value).await
    }

    async fn call(
        &mut self,
        method: Method,
        key: u64,
        context: Option<HeaderValue>,
        body: Bytes,
    ) -> Reply {
        let request = self.request(method, key, context, body);
        self.send(request).await
    }

    async fn send(&mut self, request: Result<Request<Full<Bytes>>, hyper::http::Error>) -> Reply {
        let Ok(request) = request else {
            return Reply::none(CallError::Path);
        };
        let patience = self.patience;
        match timeout(patience, self.exchange(request)).await {
            Ok(Ok(answer)) => Reply::of(answer),
            Ok(Err(error)) => {
                self.connection = None;
                Reply::none(error)
            }
            Err(_) => {
                // Drop the connection, so that a late response is not mistaken for the next
                // request's.
                self.connection = None;
                Reply::none(CallError::TimedOut {
                    authority: self.node.address().to_owned(),
                    after: patience,
                })
            }
        }
    }

    fn request(
        &mut self,
        method: Method,
        key: u64,
        context: Option<HeaderValue>,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
        self.make_room();
        self.names.write_path(key, &mut self.paths).expect("there is always room for more bytes");
        let is_write = method == Method::PUT;
        let path = self.paths.split().freeze();
        let mut request = self.request_to(method, path, body)?;
        let headers = request.headers_mut();
        if is_write {
            headers.insert(CONTENT_TYPE, OCTETS);
        }
        if let Some(context) = context {
            headers.insert(CONTEXT, context);
        }
        Ok(request)
    }

    fn request_to(
        &self,
        method: Method,
        path: Bytes,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = Uri::from_maybe_shared(path)?;
        request.headers_mut().insert(HOST, self.host.clone());
        if let Some(key) = &self.key {
            request.headers_mut().insert(AUTHORIZATION, key.clone());
        }
        Ok(request)
    }

    fn make_room(&mut self) {
        if self.paths.capacity() < PATH_ROOM_BYTES / 8 {
            self.paths.reserve(PATH_ROOM_BYTES);
        }
    }

    async fn exchange(&mut self, mut request: Request<Full<Bytes>>) -> Result<Answer, CallError> {
        loop {
            let kept = self.connection.take();
            let (mut connection, is_fresh) = match kept {
                Some(kept) if !kept.is_over() => (kept, false),
                _ => (self.connect().await?, true),
            };
            match connection.exchange(request).await {
                Ok(answer) => {
                    self.connection = Some(connection);
                    return Ok(answer);
                }
                // Nodes close idle connections, and connections whose request they rejected without
                // reading the body. This request was never sent, so retry it on a new connection.
                Err(Failed { unsent: Some(unsent), .. }) if !is_fresh => request = *unsent,
                Err(Failed { source, .. }) => {
                    return Err(CallError::Broken {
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
pub struct Contexts {
    slots: Vec<Option<(u64, HeaderValue)>>,
}

impl Contexts {
    /// Creates a cache with the given number of slots.
    pub fn with_slots(slots: usize) -> Self {
        Contexts { slots: vec![None; slots] }
    }

    fn slot(&mut self, key: u64) -> Option<&mut Option<(u64, HeaderValue)>> {
        let slots = self.slots.len() as u64;
        let place = key.checked_rem(slots)?;
        self.slots.get_mut(place as usize)
    }

    /// Returns the cached causal context of `key`, if any.
    pub fn get(&mut self, key: u64) -> Option<HeaderValue> {
        let kept = self.slot(key)?.as_ref();
        kept.filter(|(of, _)| *of == key).map(|(_, context)| context.clone())
    }

    /// Caches the causal context of `key`.
    pub fn remember(&mut self, key: u64, context: &HeaderValue) {
        if let Some(slot) = self.slot(key) {
            // Copy the header value, because the original would pin the whole response buffer.
            let copy = HeaderValue::from_bytes(context.as_bytes());
            *slot = copy.ok().map(|context| (key, context));
        }
    }

    /// Removes the cached causal context of `key`.
    pub fn forget(&mut self, key: u64) {
        if let Some(slot) = self.slot(key)
            && slot.as_ref().is_some_and(|(of, _)| *of == key)
        {
            *slot = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_are_those_of_their_keys() {
        let token = |text| HeaderValue::from_static(text);
        let mut contexts = Contexts::with_slots(10);
        contexts.remember(3, &token("three"));
        contexts.remember(4, &token("four"));
        assert_eq!(contexts.get(3), Some(token("three")));
        assert_eq!(contexts.get(13), None, "another key of the same slot");
        contexts.forget(13);
        assert_eq!(contexts.get(3), Some(token("three")));
        contexts.remember(13, &token("thirteen"));
        assert_eq!(contexts.get(3), None);
        contexts.forget(13);
        assert_eq!(contexts.get(13), None);
        let mut none = Contexts::default();
        none.remember(1, &token("one"));
        assert_eq!(none.get(1), None);
    }

    #[test]
    fn values_differ_and_have_their_length() {
        let values = Values::new(900, 1);
        assert_eq!(values.nth(0).len(), 900);
        assert_eq!(values.nth(VALUES as u64 - 1).len(), 900);
        assert_ne!(values.nth(0), values.nth(1));
        assert_eq!(Values::new(0, 1).nth(5).len(), 0);
    }

    #[test]
    fn answers_are_told_apart_by_status_and_code() {
        for (status, body, outcome) in [
            (200, "", Outcome::Ok),
            (204, "", Outcome::Ok),
            (300, "", Outcome::Siblings),
            (404, "", Outcome::Absent),
            (404, r#"{"code":"not_found"}"#, Outcome::Absent),
            (404, r#"{"code":"no_such_table"}"#, Outcome::Refused),
            (409, r#"{"code":"too_many_siblings"}"#, Outcome::TooManySiblings),
            (429, "", Outcome::Throttled),
            (503, r#"{"code":"overloaded"}"#, Outcome::Overloaded),
            (503, r#"{"code":"quorum_unmet"}"#, Outcome::QuorumUnmet),
            (504, r#"{"code":"quorum_unmet"}"#, Outcome::QuorumUnmet),
            (404, r#"{"code":"no_such_path"}"#, Outcome::Refused),
            (503, r#"{"code":"not_ready"}"#, Outcome::Refused),
            (507, "<html>", Outcome::Refused),
        ] {
            let reply = Reply::of(Answer {
                status: StatusCode::from_u16(status).unwrap(),
                context: None,
                length_bytes: None,
                retry_after_s: None,
                refusal: body.as_bytes().to_vec(),
            });
            assert_eq!(reply.outcome, outcome, "{status} {body}");
            assert_eq!(reply.tell().is_empty(), outcome.is_answer(), "{status}");
        }
    }
}
