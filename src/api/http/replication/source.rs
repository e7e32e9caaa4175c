//! The HTTP client with which a destination reads from its source cluster.
//!
//! Guarantees: the access key is sent only to the configured URLs, so redirects are not followed.
//! Every response is bounded in size and time. Errors contain neither the key nor the response body
//! of a server that is not kinfold.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response};
use kinfold_client::{Access, Endpoint};
use kinfold_cluster::access::Token;
use serde::Deserialize;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::description::OTHER_CLUSTER;

/// Maximum length of an error text from the source, which is stored and broadcast.
const MAX_ERROR_CHARS: usize = 500;
/// Timeout of a whole request. It allows the largest response at about 2 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// The bounds of one response.
#[derive(Clone, Copy)]
pub struct ResponseLimits {
    pub max_bytes: usize,
    /// Maximum wait for the headers, and for each further part of the body.
    pub idle_timeout: Duration,
}

impl ResponseLimits {
    /// For pages of items. Fits the largest item, and outlasts the source's own timeouts.
    pub const DATA: Self = Self { max_bytes: 256 << 20, idle_timeout: Duration::from_secs(15) };
    /// For table descriptions and modules. The short timeout detects an unresponsive node.
    pub const METADATA: Self = Self { max_bytes: 16 << 20, idle_timeout: Duration::from_secs(5) };
}

/// The reason that a request to the source failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SourceError {
    #[error("the source is unreachable: {0}")]
    Unreachable(String),
    #[error("the source rejected the request with {status} {code}: {detail}")]
    Rejected { status: u16, code: String, detail: String },
    #[error("the source sent an invalid response: {0}")]
    Invalid(String),
}

impl SourceError {
    /// Returns the source's error code, or an empty string if it sent none.
    pub fn code(&self) -> &str {
        match self {
            SourceError::Rejected { code, .. } => code,
            _ => "",
        }
    }

    /// Returns true if another node of the source would reject the request too. A single node may
    /// have outdated access keys, so 401 and 403 are not final.
    fn is_final(&self) -> bool {
        matches!(self, SourceError::Rejected { status: 400 | 404..500, .. })
            && self.code() != OTHER_CLUSTER
    }
}

/// An idempotent request to the source.
pub struct SourceCall<'a> {
    pub method: Method,
    pub path: String,
    pub headers: &'a [(&'static str, &'a str)],
    pub body: Bytes,
    pub limits: ResponseLimits,
}

/// One URL of the source.
struct Server {
    endpoint: Endpoint,
    /// Signalled when a request times out, so that the others in flight fail over too.
    timed_out: Notify,
}

/// A connection pool with failover between the source's URLs.
pub struct SourceClient {
    /// The URLs, or the reason that this node cannot connect to them.
    servers: Result<Vec<Server>, String>,
    access: Access,
    /// The index of the URL to try first, modulo their number.
    preferred: AtomicUsize,
}

impl SourceClient {
    /// Creates a client that starts with the URL at index `first`, modulo their number. The error
    /// names the invalid field.
    pub fn new(
        urls: &[String],
        key: Option<&Token>,
        ca: Option<&str>,
        first: usize,
    ) -> Result<Self, String> {
        let mut access = Access::default();
        if let Some(key) = key {
            access = access.with_key(&key.reveal()).map_err(|error| format!("key: {error}"))?;
        }
        if let Some(ca) = ca {
            access = access.with_authorities_pem(ca).map_err(|error| format!("ca: {error}"))?;
        }
        let servers = urls.iter().map(|url| {
            let endpoint =
                Endpoint::parse(url, &access).map_err(|error| format!("from: {error}"))?;
            Ok(Server { endpoint, timed_out: Notify::new() })
        });
        let servers = Ok(servers.collect::<Result<_, String>>()?);
        Ok(SourceClient { servers, access, preferred: first.into() })
    }

    /// Creates a client whose requests fail with `reason`. A forced promotion works even then.
    pub fn unusable(reason: String) -> Self {
        SourceClient { servers: Err(reason), access: Access::default(), preferred: 0.into() }
    }

    /// Sends a request, trying each URL at most once. Any status other than 2xx is an error. The
    /// code is [`OTHER_CLUSTER`] only if all URLs belong to another cluster.
    pub async fn send(&self, call: SourceCall<'_>) -> Result<Response<Bytes>, SourceError> {
        let servers =
            self.servers.as_ref().map_err(|reason| SourceError::Unreachable(reason.clone()))?;
        let first = self.preferred.load(Ordering::Relaxed);
        let mut errors = Vec::new();
        for offset in 0..servers.len() {
            let index = (first % servers.len() + offset) % servers.len();
            match self.send_to(&servers[index], &call).await {
                Err(error) if !error.is_final() => errors.push(error),
                result => return result,
            }
            self.preferred.store(index + 1, Ordering::Relaxed);
        }
        // Prefer a kinfold node's error, which says more than a connection error.
        errors.sort_by_key(|error| (error.code() == OTHER_CLUSTER, error.code().is_empty()));
        Err(errors.into_iter().next().unwrap_or(SourceError::Unreachable("no URL is set".into())))
    }

    async fn send_to(
        &self,
        server: &Server,
        call: &SourceCall<'_>,
    ) -> Result<Response<Bytes>, SourceError> {
        let response = tokio::select! {
            result = timeout(REQUEST_TIMEOUT, self.round_trip(server, call)) => {
                result.map_err(|_| server.on_timeout())??
            }
            () = server.timed_out.notified() => return Err(server.unreachable("timed out")),
        };
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(self.rejection(server, &response))
        }
    }

    async fn round_trip(
        &self,
        server: &Server,
        call: &SourceCall<'_>,
    ) -> Result<Response<Bytes>, SourceError> {
        let (endpoint, ResponseLimits { max_bytes, idle_timeout }) =
            (&server.endpoint, call.limits);
        let mut pooled = endpoint.take_idle();
        let (sender, response) = loop {
            let is_reused = pooled.is_some();
            let mut sender = match pooled.take() {
                Some(sender) => sender,
                None => endpoint.connect().await.map_err(|error| server.unreachable(error))?,
            };
            let request =
                self.build(endpoint, call).ok_or_else(|| server.unreachable("invalid request"))?;
            match timeout(idle_timeout, sender.send_request(request)).await {
                Ok(Ok(response)) => break (sender, response),
                // The server may have closed the idle connection. Retry once on a new one.
                Ok(Err(_)) if is_reused => endpoint.clear_pool(),
                Ok(Err(error)) => return Err(server.unreachable(error)),
                Err(_) => return Err(server.on_timeout()),
            }
        };
        let (parts, mut body) = response.into_parts();
        let mut bytes = Vec::new();
        while let Some(frame) =
            timeout(idle_timeout, body.frame()).await.map_err(|_| server.on_timeout())?
        {
            let data =
                frame.map_err(|error| server.unreachable(error))?.into_data().unwrap_or_default();
            if bytes.len() + data.len() > max_bytes {
                return Err(SourceError::Invalid(format!(
                    "{} sent more than {max_bytes} bytes",
                    endpoint.url
                )));
            }
            bytes.extend_from_slice(&data);
        }
        endpoint.return_to_pool(sender);
        Ok(Response::from_parts(parts, bytes.into()))
    }

    /// Builds the HTTP request. Returns `None` if the path or a header is invalid.
    fn build(&self, endpoint: &Endpoint, call: &SourceCall<'_>) -> Option<Request<Full<Bytes>>> {
        let request = Request::builder().method(&call.method).uri(&call.path);
        let mut request = request.body(Full::new(call.body.clone())).ok()?;
        let headers = request.headers_mut();
        if !call.body.is_empty() {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        headers.extend(self.access.authorization().map(|key| (AUTHORIZATION, key.clone())));
        for (name, value) in call.headers {
            headers.insert(*name, HeaderValue::from_str(value).ok()?);
        }
        endpoint.prepare_request(&mut request, &call.path).ok()?;
        Some(request)
    }

    /// Converts an unsuccessful response to an error.
    fn rejection(&self, server: &Server, response: &Response<Bytes>) -> SourceError {
        #[derive(Deserialize)]
        struct ProblemBody {
            code: String,
            detail: String,
            /// A more specific code for a failed identity check.
            mismatch: Option<String>,
        }
        let status = response.status();
        if status.is_redirection() {
            return server.unreachable(format_args!("{status}; redirects are not followed"));
        }
        match serde_json::from_slice::<ProblemBody>(response.body()) {
            Ok(problem) => SourceError::Rejected {
                status: status.as_u16(),
                code: self.sanitize(&problem.mismatch.unwrap_or(problem.code)),
                detail: self.sanitize(&problem.detail),
            },
            Err(_) => server.unreachable(format_args!("{status}, not from a kinfold node")),
        }
    }

    /// Truncates a text from the source, and removes control characters and the key's secret.
    fn sanitize(&self, text: &str) -> String {
        let mut text = text.replace(char::is_control, " ");
        let key = self.access.authorization().and_then(|key| key.to_str().ok());
        if let Some((_, secret)) = key.and_then(|key| key.rsplit_once('_')) {
            text = text.replace(secret, "…");
        }
        text.chars().take(MAX_ERROR_CHARS).collect()
    }
}

impl Server {
    fn unreachable(&self, reason: impl std::fmt::Display) -> SourceError {
        SourceError::Unreachable(format!("{}: {reason}", self.endpoint.url))
    }

    /// Abandons all connections to this server, and returns the error for the timeout.
    fn on_timeout(&self) -> SourceError {
        self.endpoint.clear_pool();
        self.timed_out.notify_waiters();
        self.unreachable("timed out")
    }
}
