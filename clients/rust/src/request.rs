//! Raw HTTP requests.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use jiff::fmt::friendly::SpanParser;

use crate::ClientError;
use crate::endpoint_health::{QuorumFailures, RequestClass};
use crate::headers::CONTEXT;
use crate::path::segment;
use crate::ring::RingPosition;

/// The longest long poll that nodes allow.
const MAX_LONG_POLL: Duration = Duration::from_secs(60);

/// A raw HTTP request that can be sent to any endpoint.
#[derive(Clone, Debug)]
pub struct Request {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) body: Bytes,
    /// Position of the item on the hash ring, used to route the request to a replica.
    pub(crate) ring_position: Option<RingPosition>,
    /// The table whose change feed or history the request reads.
    pub(crate) feed_table: Option<String>,
    pub(crate) key_source: IdempotencyKeySource,
    /// Endpoints to try last, because they failed to reach a quorum for part of a batch.
    pub(crate) avoid: QuorumFailures,
}

/// Origin of the idempotency key of a single-item write. `Unset` for all other requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum IdempotencyKeySource {
    #[default]
    Unset,
    /// The caller supplied the idempotency key, and may have sent the write before.
    Caller,
    /// The client generated the idempotency key, so the write has never been sent before.
    Generated,
}

impl Request {
    /// Returns true for GET and HEAD requests.
    pub(crate) fn is_read(&self) -> bool {
        matches!(self.method, Method::GET | Method::HEAD)
    }

    /// Classifies the request for latency estimation.
    pub(crate) fn request_class(&self) -> RequestClass {
        let is_single_item =
            self.ring_position.is_some() || self.key_source != IdempotencyKeySource::Unset;
        match self.method {
            Method::PUT | Method::PATCH | Method::DELETE if !is_single_item => {
                RequestClass::TableAdmin
            }
            _ if !is_single_item => RequestClass::Bulk,
            Method::GET | Method::HEAD => RequestClass::Read,
            Method::POST | Method::PATCH => RequestClass::Operate,
            _ => RequestClass::Write,
        }
    }

    /// Returns the long-poll duration from the `wait` query parameter, or zero.
    pub(crate) fn long_poll_duration(&self) -> Duration {
        let mut parts = self.path.split(['?', '&']);
        let wait = parts.find_map(|part| part.strip_prefix("wait="));
        let wait =
            wait.and_then(|duration| SpanParser::new().parse_unsigned_duration(duration).ok());
        wait.unwrap_or_default().min(MAX_LONG_POLL)
    }

    /// Creates a request with no headers or body. The path must start with `/`, be percent-encoded
    /// and include any query string.
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        Request {
            method,
            path: path.into(),
            headers: Vec::new(),
            body: Bytes::new(),
            ring_position: None,
            feed_table: None,
            avoid: QuorumFailures::new(),
            key_source: IdempotencyKeySource::Unset,
        }
    }

    /// Sets the partition key by which the request is routed to one of its primaries.
    pub(crate) fn route_by_key(mut self, table: &str, partition_key: &[u8]) -> Self {
        self.ring_position = Some(RingPosition::of(table, partition_key));
        self
    }

    /// Creates a GET request.
    pub fn get(path: impl Into<String>) -> Self {
        Request::new(Method::GET, path)
    }

    /// Creates a PUT request.
    pub fn put(path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Request { body: body.into(), ..Request::new(Method::PUT, path) }
    }

    /// Creates a POST request.
    pub fn post(path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Request { body: body.into(), ..Request::new(Method::POST, path) }
    }

    /// Creates a DELETE request.
    pub fn delete(path: impl Into<String>) -> Self {
        Request::new(Method::DELETE, path)
    }

    /// Returns the path, including any query string.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Sets the body.
    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Adds a header. Fails if the value is not a valid HTTP header value.
    pub fn header(mut self, name: HeaderName, value: &str) -> Result<Self, ClientError> {
        let value = HeaderValue::from_str(value)
            .map_err(|_| ClientError::BadHeader { name: name.to_string() })?;
        self.headers.push((name, value));
        Ok(self)
    }

    /// Sets the media type of the body.
    pub fn content_type(self, media_type: &str) -> Result<Self, ClientError> {
        self.header(CONTENT_TYPE, media_type)
    }

    /// Adds a causal context token.
    pub fn context(self, token: &str) -> Result<Self, ClientError> {
        self.header(CONTEXT, token)
    }

    /// Adds a query parameter.
    pub fn query(self, name: &str, value: &str) -> Self {
        self.query_bytes(name, value.as_bytes())
    }

    /// Adds a query parameter with a binary value, such as a key prefix.
    pub fn query_bytes(mut self, name: &str, value: &[u8]) -> Self {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        self.path.push(separator);
        self.path.push_str(&segment(name.as_bytes()));
        self.path.push('=');
        self.path.push_str(&segment(value));
        self
    }
}
