//! The HTTP client: connection pooling, failover and timeouts.
//!
//! Guarantees:
//! - A raw write fails over to the next endpoint only if none of it was sent, so it is never
//!   silently applied twice.
//! - Every call has a timeout.
//! - Any response from a node is returned as a [`Reply`], whatever its status. Only the lack of a
//!   response is an error.
//!
//! The client does not follow redirects, and buffers response bodies except in [`Client::lines`].
//! It does not balance load: it stays with an endpoint that responds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::AUTHORIZATION;
use tokio::time::{Instant, timeout};

use crate::changes::FeedEndpoints;
use crate::cluster_time::ClusterTime;
use crate::endpoint::Endpoint;
use crate::endpoint_health::EndpointHealth;
use crate::headers::REQUEST_ID;
use crate::ring::RingCache;
use crate::{Access, ClientError, Reply, Request};

/// Default request timeout. It is longer than a node's own replica timeout, so that the caller gets
/// the node's error.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting to one endpoint before trying the next. A healthy host needs only
/// milliseconds.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of pooled idle connections per endpoint, enough for the concurrency of the load
/// examples.
pub const MAX_IDLE_CONNECTIONS: usize = 256;
/// How long to wait after a response for the connection to become reusable. A connection never
/// becomes reusable if the server rejected the request without reading the request body.
pub const REUSE_PATIENCE: Duration = Duration::from_millis(20);
/// Maximum response size in bytes: enough for the largest item, 250 MiB of siblings, in base64.
pub const MAX_REPLY_BYTES: usize = 384 << 20;

/// Upper bound on timeouts, so that deadline arithmetic cannot overflow if the caller passes
/// `Duration::MAX`.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

pub(crate) struct ClientState {
    pub(crate) endpoints: Vec<Endpoint>,
    /// Index of the endpoint that responded most recently.
    preferred_endpoint: AtomicUsize,
    /// Whether the initial health probe of the endpoints has run.
    pub(crate) has_probed: AtomicBool,
    pub(crate) ring: RingCache,
    pub(crate) feed_endpoints: FeedEndpoints,
    pub(crate) health: EndpointHealth,
    pub(crate) cluster_time: ClusterTime,
    pub(crate) timeout: Duration,
    access: Access,
}

/// A client for one or more nodes. Clones share one connection pool. Requires a tokio runtime.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<ClientState>,
}

/// Timeout of the initial health probe, per endpoint.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Creates a client for a comma-separated list of endpoints such as `http://host:port`. An
    /// endpoint may also be an HTTPS proxy with a path prefix.
    pub fn new(endpoints: &str) -> Result<Self, ClientError> {
        Self::with_timeout(endpoints, DEFAULT_TIMEOUT)
    }

    /// Creates a client with a request timeout, which includes connecting and is capped at one
    /// year.
    pub fn with_timeout(endpoints: &str, timeout: Duration) -> Result<Self, ClientError> {
        Self::with_access(endpoints, timeout, &Access::default())
    }

    /// Creates a client with a request timeout and an access key or custom certificate authorities.
    pub fn with_access(
        endpoints: &str,
        timeout: Duration,
        access: &Access,
    ) -> Result<Self, ClientError> {
        let endpoints = endpoints
            .split(',')
            .map(|endpoint| Endpoint::parse(endpoint.trim(), access))
            .collect::<Result<Vec<_>, _>>()?;
        let count = endpoints.len();
        Ok(Client {
            inner: Arc::new(ClientState {
                endpoints,
                preferred_endpoint: AtomicUsize::new(0),
                has_probed: AtomicBool::new(false),
                ring: RingCache::default(),
                feed_endpoints: FeedEndpoints::default(),
                health: EndpointHealth::new(count),
                cluster_time: ClusterTime::new(count),
                timeout: timeout.min(MAX_TIMEOUT),
                access: access.clone(),
            }),
        })
    }

    /// Sends a raw GET request.
    pub async fn get(&self, path: &str) -> Result<Reply, ClientError> {
        self.send(Request::get(path)).await
    }

    /// Sends a raw PUT request.
    pub async fn put(&self, path: &str, body: impl Into<Bytes>) -> Result<Reply, ClientError> {
        self.send(Request::put(path, body)).await
    }

    /// Sends a raw POST request.
    pub async fn post(&self, path: &str, body: impl Into<Bytes>) -> Result<Reply, ClientError> {
        self.send(Request::post(path, body)).await
    }

    /// Sends a raw DELETE request.
    pub async fn delete(&self, path: &str) -> Result<Reply, ClientError> {
        self.send(Request::delete(path)).await
    }

    /// Sends a raw request and buffers the response. A slow read is hedged to another endpoint. A
    /// write is sent only once.
    pub async fn send(&self, request: Request) -> Result<Reply, ClientError> {
        if request.is_read() {
            return self.run_attempts(&request, false).await.result;
        }
        self.probe_endpoints().await;
        let (endpoint_index, response) = self.send_once(&request).await;
        if response.is_ok() {
            self.set_preferred_endpoint(endpoint_index);
        }
        response
    }

    /// On first use, probes the endpoints to find a responsive one, because a raw write sent to a
    /// hung node cannot be retried elsewhere.
    pub(crate) async fn probe_endpoints(&self) {
        let inner = &*self.inner;
        if inner.endpoints.len() < 2 || inner.has_probed.swap(true, Ordering::Relaxed) {
            return;
        }
        let probe = Request::get("/healthz");
        for (endpoint_index, endpoint) in inner.endpoints.iter().enumerate() {
            let Ok(mut http_request) = self.build_http_request(&probe) else {
                return;
            };
            if endpoint.prepare_request(&mut http_request, &probe.path).is_err() {
                return;
            }
            if let Ok(Ok(_)) = timeout(PROBE_TIMEOUT, round_trip(endpoint, http_request)).await {
                return self.set_preferred_endpoint(endpoint_index);
            }
        }
    }

    /// Returns the index of the endpoint that responded most recently or, if that one is demoted,
    /// of the next one that is not.
    pub(crate) fn preferred_endpoint(&self) -> usize {
        let inner = &*self.inner;
        let latest = inner.preferred_endpoint.load(Ordering::Relaxed);
        let mut candidates = (latest..inner.endpoints.len()).chain(0..latest);
        candidates.find(|index| inner.health.demoted_at(*index).is_none()).unwrap_or(latest)
    }

    /// Makes the given endpoint the first choice for later requests.
    pub(crate) fn set_preferred_endpoint(&self, endpoint_index: usize) {
        self.inner.preferred_endpoint.store(endpoint_index, Ordering::Relaxed);
    }

    /// Sends a request to the first endpoint that accepts a connection and is not starting. Returns
    /// that endpoint's index and the result.
    pub(crate) async fn send_once(&self, request: &Request) -> (usize, Result<Reply, ClientError>) {
        let inner = &*self.inner;
        let (count, first_index) = (inner.endpoints.len(), self.preferred_endpoint());
        let (mut connect_error, mut starting_reply) = (None, None);
        let mut http_request = match self.build_http_request(request) {
            Ok(http_request) => http_request,
            Err(error) => return (first_index, Err(error)),
        };
        for endpoint_index in (first_index..first_index + count).map(|index| index % count) {
            let endpoint = &inner.endpoints[endpoint_index];
            if let Err(error) = endpoint.prepare_request(&mut http_request, &request.path) {
                return (endpoint_index, Err(error));
            }
            let response = timeout(inner.timeout, round_trip(endpoint, http_request)).await;
            let timed_out =
                |_| ClientError::TimedOut { endpoint: endpoint.url.clone(), after: inner.timeout };
            match response.map_err(timed_out) {
                Ok(Ok(reply)) if !is_from_node(&reply) => {
                    let endpoint = endpoint.url.clone();
                    return (endpoint_index, Err(ClientError::NoNode { endpoint }));
                }
                Ok(Ok(reply)) if is_from_starting_node(&reply) => {
                    starting_reply = Some((endpoint_index, Ok(reply)));
                    http_request = match self.build_http_request(request) {
                        Ok(http_request) => http_request,
                        Err(error) => return (endpoint_index, Err(error)),
                    };
                }
                Ok(Ok(reply)) => return (endpoint_index, Ok(reply)),
                Ok(Err(SendError::Failed(error) | SendError::StaleConnection(error)))
                | Err(error) => {
                    inner.health.record_failure(endpoint_index, Instant::now());
                    return (endpoint_index, Err(error));
                }
                Ok(Err(SendError::NotSent(source, unsent_request))) => {
                    inner.health.record_failure(endpoint_index, Instant::now());
                    connect_error = Some(source);
                    http_request = *unsent_request;
                }
            }
        }
        starting_reply.unwrap_or_else(|| (first_index, Err(self.unreachable_error(connect_error))))
    }

    /// Builds the error for when no endpoint accepted a connection.
    pub(crate) fn unreachable_error(&self, connect_error: Option<std::io::Error>) -> ClientError {
        let endpoints = self.inner.endpoints.iter();
        let urls: Vec<&str> = endpoints.map(|endpoint| endpoint.url.as_str()).collect();
        let (endpoints, not_connected) = (urls.join(" or "), std::io::ErrorKind::NotConnected);
        match connect_error.unwrap_or_else(|| not_connected.into()) {
            // TLS failures are reported as `InvalidData`.
            source if source.kind() == std::io::ErrorKind::InvalidData => {
                ClientError::Untrusted { endpoints, source }
            }
            source => ClientError::Unreachable { endpoints, source },
        }
    }
}

/// Reason why a request to one endpoint got no response.
pub(crate) enum SendError {
    /// No bytes were sent, so the request can safely go to another endpoint.
    NotSent(std::io::Error, Box<hyper::Request<Full<Bytes>>>),
    /// A pooled connection closed before any response arrived. The node may or may not have
    /// received the request.
    StaleConnection(ClientError),
    Failed(ClientError),
}

/// Returns true if a node rejected the request unprocessed because it is still starting. Like a
/// refused connection, this allows any request to fail over.
pub(crate) fn is_from_starting_node(reply: &Reply) -> bool {
    reply.headers.contains_key("kinfold-starting")
}

/// Returns false for a successful response without the request id header that every node sets. This
/// detects unrelated servers that return success for any path.
pub(crate) fn is_from_node(reply: &Reply) -> bool {
    !reply.status.is_success() || reply.headers.contains_key(REQUEST_ID)
}

impl Client {
    pub(crate) fn build_http_request(
        &self,
        request: &Request,
    ) -> Result<hyper::Request<Full<Bytes>>, ClientError> {
        let bad_path = || ClientError::BadPath { path: request.path.clone() };
        if !request.path.starts_with('/') {
            return Err(bad_path());
        }
        let mut http_request = hyper::Request::builder()
            .method(request.method.clone())
            .uri(&request.path)
            .body(Full::new(request.body.clone()))
            .map_err(|_| bad_path())?;
        let headers = http_request.headers_mut();
        if let Some(key) = self.inner.access.authorization() {
            headers.insert(AUTHORIZATION, key.clone());
        }
        headers.extend(request.headers.iter().cloned());
        Ok(http_request)
    }
}

/// Sends one request on a pooled or new connection. If a pooled connection turns out to be closed
/// before anything is sent, tries another.
pub(crate) async fn round_trip(
    endpoint: &Endpoint,
    mut http_request: hyper::Request<Full<Bytes>>,
) -> Result<Reply, SendError> {
    loop {
        let (mut sender, is_new_connection) = match endpoint.take_idle() {
            Some(sender) => (sender, false),
            None => match endpoint.connect().await {
                Ok(sender) => (sender, true),
                Err(source) => return Err(SendError::NotSent(source, Box::new(http_request))),
            },
        };
        let mut error = match sender.try_send_request(http_request).await {
            Ok(response) => {
                let reply = read_response(endpoint, response).await.map_err(SendError::Failed)?;
                // Wait briefly for the connection to become reusable, then return it to the pool.
                // The wait times out if the server responded without reading the request.
                if let Ok(Ok(())) = timeout(REUSE_PATIENCE, sender.ready()).await {
                    endpoint.return_to_pool(sender);
                }
                return Ok(reply);
            }
            Err(error) => error,
        };
        match error.take_message() {
            Some(unsent_request) if !is_new_connection => http_request = unsent_request,
            Some(unsent_request) => {
                let source = std::io::Error::other(error.into_error());
                return Err(SendError::NotSent(source, Box::new(unsent_request)));
            }
            None => {
                let connection_error = ClientError::Broken {
                    endpoint: endpoint.url.clone(),
                    source: error.into_error(),
                };
                return Err(if is_new_connection {
                    SendError::Failed(connection_error)
                } else {
                    SendError::StaleConnection(connection_error)
                });
            }
        }
    }
}

pub(crate) async fn read_response(
    endpoint: &Endpoint,
    response: hyper::Response<hyper::body::Incoming>,
) -> Result<Reply, ClientError> {
    let (parts, body) = response.into_parts();
    let body = Limited::new(body, MAX_REPLY_BYTES)
        .collect()
        .await
        .map_err(|source| ClientError::BadBody { endpoint: endpoint.url.clone(), source })?
        .to_bytes();
    Ok(Reply { status: parts.status, headers: parts.headers, body })
}
