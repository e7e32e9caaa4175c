//! Sends requests to nodes.
//!
//! Promises: connections are kept and used again; a request goes to one endpoint at a time, and to
//! the next one only when nothing of it was sent, so that no write is done twice unnoticed; every
//! wait ends; a node's answer of any status is a [`Reply`], and only a missing answer is an error.
//!
//! Not promised: redirects, streaming (bodies are held whole, except those that come in lines:
//! `lines.rs`) and an even spread of load: the client stays with an endpoint that answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::AUTHORIZATION;
use tokio::time::{Instant, timeout};

use crate::cluster_time::ClusterTime;
use crate::endpoint::Endpoint;
use crate::headers::REQUEST_ID;
use crate::patience::Standing;
use crate::ring::Ring;
use crate::{Access, ClientError, Reply, Request};

/// How long a request may take in all by default. This is more than a node waits for its replicas,
/// so that the node's error arrives.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long one endpoint may take to accept a connection before the next one is
/// tried: a live machine takes milliseconds.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How many idle connections to one endpoint are kept: as many as a load example has requests under
/// way.
pub const MAX_IDLE_CONNECTIONS: usize = 256;
/// How long to wait after an answer until its connection is free again: if a server refuses a body
/// without reading it, that never happens.
pub const REUSE_PATIENCE: Duration = Duration::from_millis(20);
/// The largest answer that is accepted, in bytes: a hundred siblings of a megabyte, in base64, and
/// some more.
pub const MAX_REPLY_BYTES: usize = 256 << 20;

/// The longest timeout, whatever the caller asks for: `Duration::MAX` stands for no hurry, and a
/// few times this value can still be added to a clock.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

pub(crate) struct Inner {
    pub(crate) endpoints: Vec<Endpoint>,
    /// The endpoint that answered last.
    preferred: AtomicUsize,
    /// Whether the client has already looked for an endpoint that answers.
    pub(crate) has_looked: AtomicBool,
    pub(crate) ring: Ring,
    pub(crate) standing: Standing,
    pub(crate) time: ClusterTime,
    pub(crate) timeout: Duration,
    access: Access,
}

/// A client of one or several nodes. Clones share their connections. Needs a
/// tokio runtime.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

/// How long an endpoint may take to answer whether it is alive.
const LOOK: Duration = Duration::from_secs(2);

impl Client {
    /// A client of these endpoints: `http://host:port`, several of them separated by commas. An
    /// endpoint may also be a proxy that speaks HTTPS and has the node under a path of its own.
    pub fn new(endpoints: &str) -> Result<Self, ClientError> {
        Self::with_timeout(endpoints, DEFAULT_TIMEOUT)
    }

    /// A client whose requests end after `timeout`, connecting included, and after a year at most.
    pub fn with_timeout(endpoints: &str, timeout: Duration) -> Result<Self, ClientError> {
        Self::with_access(endpoints, timeout, &Access::default())
    }

    /// A client with a timeout, for nodes that need keys, or whose certificates the system does not
    /// trust.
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
            inner: Arc::new(Inner {
                endpoints,
                preferred: AtomicUsize::new(0),
                has_looked: AtomicBool::new(false),
                ring: Ring::default(),
                standing: Standing::new(count),
                time: ClusterTime::new(count),
                timeout: timeout.min(LONGEST_TIMEOUT),
                access: access.clone(),
            }),
        })
    }

    /// Sends a GET.
    pub async fn get(&self, path: &str) -> Result<Reply, ClientError> {
        self.send(Request::get(path)).await
    }

    /// Sends a PUT.
    pub async fn put(&self, path: &str, body: impl Into<Bytes>) -> Result<Reply, ClientError> {
        self.send(Request::put(path, body)).await
    }

    /// Sends a POST.
    pub async fn post(&self, path: &str, body: impl Into<Bytes>) -> Result<Reply, ClientError> {
        self.send(Request::post(path, body)).await
    }

    /// Sends a DELETE.
    pub async fn delete(&self, path: &str) -> Result<Reply, ClientError> {
        self.send(Request::delete(path)).await
    }

    /// Sends a request and reads the whole answer. If an endpoint is silent, a read is also sent to
    /// another one; a write is sent once.
    pub async fn send(&self, request: Request) -> Result<Reply, ClientError> {
        if request.is_read() {
            return self.deliver(&request, false).await.answer;
        }
        self.look().await;
        let (asked, answer) = self.send_once(&request).await;
        if answer.is_ok() {
            self.prefer(asked);
        }
        answer
    }

    /// If there are several endpoints, finds one that answers, once: a write that was sent to a
    /// node that hangs cannot be sent to another one.
    pub(crate) async fn look(&self) {
        let inner = &*self.inner;
        if inner.endpoints.len() < 2 || inner.has_looked.swap(true, Ordering::Relaxed) {
            return;
        }
        let health = Request::get("/healthz");
        for (place, endpoint) in inner.endpoints.iter().enumerate() {
            let Ok(mut message) = self.build(&health) else {
                return;
            };
            if endpoint.address(&mut message, &health.path).is_err() {
                return;
            }
            if let Ok(Ok(_)) = timeout(LOOK, exchange(endpoint, message)).await {
                return self.prefer(place);
            }
        }
    }

    /// The index of the endpoint that answered last.
    pub(crate) fn preferred(&self) -> usize {
        self.inner.preferred.load(Ordering::Relaxed)
    }

    /// Notes that the endpoint at this index has answered.
    pub(crate) fn prefer(&self, place: usize) {
        self.inner.preferred.store(place, Ordering::Relaxed);
    }

    /// Sends a request to the first endpoint that accepts a connection. Also returns its index.
    async fn send_once(&self, request: &Request) -> (usize, Result<Reply, ClientError>) {
        let inner = &*self.inner;
        let (count, first) = (inner.endpoints.len(), self.preferred());
        let mut refusal = None;
        let mut message = match self.build(request) {
            Ok(message) => message,
            Err(error) => return (first, Err(error)),
        };
        for place in (first..first + count).map(|turn| turn % count) {
            let endpoint = &inner.endpoints[place];
            if let Err(error) = endpoint.address(&mut message, &request.path) {
                return (place, Err(error));
            }
            let answer = timeout(inner.timeout, exchange(endpoint, message)).await;
            let late =
                |_| ClientError::TimedOut { endpoint: endpoint.url.clone(), after: inner.timeout };
            match answer.map_err(late) {
                Ok(Ok(reply)) if !is_of_node(&reply) => {
                    let endpoint = endpoint.url.clone();
                    return (place, Err(ClientError::NoNode { endpoint }));
                }
                Ok(Ok(reply)) => return (place, Ok(reply)),
                Ok(Err(Attempt::Failed(error) | Attempt::Stale(error))) | Err(error) => {
                    inner.standing.failed(place, Instant::now());
                    return (place, Err(error));
                }
                Ok(Err(Attempt::NotSent(source, unsent))) => {
                    inner.standing.failed(place, Instant::now());
                    refusal = Some(source);
                    message = *unsent;
                }
            }
        }
        (first, Err(self.unreachable(refusal)))
    }

    /// The error when no endpoint accepted a connection.
    pub(crate) fn unreachable(&self, refusal: Option<std::io::Error>) -> ClientError {
        let endpoints = self.inner.endpoints.iter();
        let urls: Vec<&str> = endpoints.map(|endpoint| endpoint.url.as_str()).collect();
        let (endpoints, not_connected) = (urls.join(" or "), std::io::ErrorKind::NotConnected);
        match refusal.unwrap_or_else(|| not_connected.into()) {
            // This kind of error comes from TLS.
            source if source.kind() == std::io::ErrorKind::InvalidData => {
                ClientError::Untrusted { endpoints, source }
            }
            source => ClientError::Unreachable { endpoints, source },
        }
    }
}

/// Why an endpoint gave no answer.
pub(crate) enum Attempt {
    /// Nothing was sent, so the request may go to another endpoint.
    NotSent(std::io::Error, Box<hyper::Request<Full<Bytes>>>),
    /// A kept connection ended before any answer to this request: either it was closed earlier, or
    /// the node has the request.
    Stale(ClientError),
    Failed(ClientError),
}

/// Whether the reply may come from a node. Every answer of a node has this header; without the
/// check, any server that answers all requests with success would count as one.
pub(crate) fn is_of_node(reply: &Reply) -> bool {
    !reply.status.is_success() || reply.headers.contains_key(REQUEST_ID)
}

impl Client {
    pub(crate) fn build(
        &self,
        request: &Request,
    ) -> Result<hyper::Request<Full<Bytes>>, ClientError> {
        let bad = || ClientError::BadPath { path: request.path.clone() };
        if !request.path.starts_with('/') {
            return Err(bad());
        }
        let mut message = hyper::Request::builder()
            .method(request.method.clone())
            .uri(&request.path)
            .body(Full::new(request.body.clone()))
            .map_err(|_| bad())?;
        let headers = message.headers_mut();
        if let Some(key) = self.inner.access.authorization() {
            headers.insert(AUTHORIZATION, key.clone());
        }
        headers.extend(request.headers.iter().cloned());
        Ok(message)
    }
}

/// Sends one request on one connection. If a kept connection turns out to be closed, a new one
/// replaces it, as long as nothing was sent.
pub(crate) async fn exchange(
    endpoint: &Endpoint,
    mut message: hyper::Request<Full<Bytes>>,
) -> Result<Reply, Attempt> {
    loop {
        let (mut sender, is_fresh) = match endpoint.take_idle() {
            Some(sender) => (sender, false),
            None => match endpoint.connect().await {
                Ok(sender) => (sender, true),
                Err(source) => return Err(Attempt::NotSent(source, Box::new(message))),
            },
        };
        let mut error = match sender.try_send_request(message).await {
            Ok(answer) => {
                let reply = take_in(endpoint, answer).await.map_err(Attempt::Failed)?;
                // The connection becomes free a moment after the end of the body, unless the answer
                // came before the request was read.
                if let Ok(Ok(())) = timeout(REUSE_PATIENCE, sender.ready()).await {
                    endpoint.give_back(sender);
                }
                return Ok(reply);
            }
            Err(error) => error,
        };
        match error.take_message() {
            Some(unsent) if !is_fresh => message = unsent,
            Some(unsent) => {
                let source = std::io::Error::other(error.into_error());
                return Err(Attempt::NotSent(source, Box::new(unsent)));
            }
            None => {
                let broken = ClientError::Broken {
                    endpoint: endpoint.url.clone(),
                    source: error.into_error(),
                };
                return Err(match is_fresh {
                    true => Attempt::Failed(broken),
                    false => Attempt::Stale(broken),
                });
            }
        }
    }
}

pub(crate) async fn take_in(
    endpoint: &Endpoint,
    answer: hyper::Response<hyper::body::Incoming>,
) -> Result<Reply, ClientError> {
    let (parts, body) = answer.into_parts();
    let body = Limited::new(body, MAX_REPLY_BYTES)
        .collect()
        .await
        .map_err(|source| ClientError::BadBody { endpoint: endpoint.url.clone(), source })?
        .to_bytes();
    Ok(Reply { status: parts.status, headers: parts.headers, body })
}
