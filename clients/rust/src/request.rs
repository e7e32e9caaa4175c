//! Raw HTTP requests.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};

use crate::ClientError;
use crate::headers::CONTEXT;
use crate::path::segment;
use crate::patience::Kind;
use crate::ring::Home;

/// The longest wait that nodes allow.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// A request that is not addressed to a particular endpoint.
#[derive(Clone, Debug)]
pub struct Request {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) body: Bytes,
    /// The position of its item on the ring, if it is for one.
    pub(crate) home: Option<Home>,
    pub(crate) named: Named,
}

/// Whether a request is a write of one item with an idempotency key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Named {
    #[default]
    No,
    /// With a key of the caller, who may have sent it before.
    ByCaller,
    /// With a new key, so it was never sent before.
    Anew,
}

impl Request {
    /// Whether the request changes nothing.
    pub(crate) fn is_read(&self) -> bool {
        matches!(self.method, Method::GET | Method::HEAD)
    }

    /// The kind of request, for estimates of how long its answer takes.
    pub(crate) fn kind(&self) -> Kind {
        let is_of_item = self.home.is_some() || self.named != Named::No;
        match self.method {
            Method::PUT | Method::DELETE if !is_of_item => Kind::Table,
            _ if !is_of_item => Kind::Many,
            Method::GET | Method::HEAD => Kind::Read,
            Method::POST => Kind::Operate,
            _ => Kind::Write,
        }
    }

    /// How long the request lets the node hold the answer back.
    pub(crate) fn wait(&self) -> Duration {
        let mut parts = self.path.split(['?', '&']);
        let wait = parts.find_map(|part| part.strip_prefix("wait="));
        let wait = wait.and_then(|span| humantime::parse_duration(span).ok());
        wait.unwrap_or_default().min(LONGEST_WAIT)
    }

    /// A request with no headers and no body. The path begins with `/`, is already encoded, and
    /// includes the query.
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        Request {
            method,
            path: path.into(),
            headers: Vec::new(),
            body: Bytes::new(),
            home: None,
            named: Named::No,
        }
    }

    /// Notes the item of the request, so that it goes to a node that owns the item.
    pub(crate) fn about(mut self, table: &str, partition_key: &[u8]) -> Self {
        self.home = Some(Home::of(table, partition_key));
        self
    }

    /// A GET.
    pub fn get(path: impl Into<String>) -> Self {
        Request::new(Method::GET, path)
    }

    /// A PUT.
    pub fn put(path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Request { body: body.into(), ..Request::new(Method::PUT, path) }
    }

    /// A POST.
    pub fn post(path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Request { body: body.into(), ..Request::new(Method::POST, path) }
    }

    /// A DELETE.
    pub fn delete(path: impl Into<String>) -> Self {
        Request::new(Method::DELETE, path)
    }

    /// The path, with the query if there is one.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Sets the body.
    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Adds a header. A value that HTTP cannot carry is an error.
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

    /// Adds a context token.
    pub fn context(self, token: &str) -> Result<Self, ClientError> {
        self.header(CONTEXT, token)
    }

    /// Adds a parameter to the query.
    pub fn query(self, name: &str, value: &str) -> Self {
        self.query_bytes(name, value.as_bytes())
    }

    /// Adds a parameter whose value may be any bytes, such as a part of a key.
    pub fn query_bytes(mut self, name: &str, value: &[u8]) -> Self {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        self.path.push(separator);
        self.path.push_str(&segment(name.as_bytes()));
        self.path.push('=');
        self.path.push_str(&segment(value));
        self
    }
}
