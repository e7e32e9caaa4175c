//! An endpoint (a node or a proxy) and its connection pool.
//!
//! Guarantees: nothing is sent to an `https` endpoint until its certificate has been verified for
//! its host name, with the system's or the configured certificate authorities.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{HOST, HeaderValue};
use hyper_util::rt::TokioIo;
use kinfold_net::DialTarget;
use tokio::runtime::{self, Handle};

use crate::{Access, CONNECT_TIMEOUT, ClientError, MAX_IDLE_CONNECTIONS, wall_clock};

/// The sending half of an HTTP/1.1 connection.
pub type RequestSender = SendRequest<Full<Bytes>>;

/// A node or proxy address with its pool of idle connections.
pub struct Endpoint {
    /// The endpoint's URL, such as `http://host:port/prefix`.
    pub url: String,
    target: DialTarget,
    host: HeaderValue,
    /// Prefix for all request paths: empty, or with a leading and no trailing slash.
    prefix: String,
    /// Idle connections, most recently used last.
    pub idle: Mutex<Vec<IdleConnection>>,
}

/// A pooled connection. It is reused only on the tokio runtime that drives its I/O, because another
/// runtime may have shut down or belong to the parent of a forked process.
pub struct IdleConnection {
    pub sender: RequestSender,
    runtime: runtime::Id,
    idle_since: SystemTime,
}

/// Maximum idle time of a pooled connection. Nodes and proxies drop idle connections after about a
/// minute, sometimes silently. Measured on the wall clock, which also advances while the machine is
/// suspended.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// Parses an endpoint list, in the format of [`Client::new`](crate::Client::new), into addresses
/// for applications that open their own connections. Path prefixes are rejected.
pub fn servers(endpoints: &str, access: &Access) -> Result<Vec<DialTarget>, ClientError> {
    let endpoints = endpoints.split(',').map(|text| {
        let endpoint = Endpoint::parse(text.trim(), access)?;
        if endpoint.prefix.is_empty() {
            Ok(endpoint.target)
        } else {
            Err(ClientError::BadEndpoint {
                endpoint: text.trim().to_owned(),
                reason: "a direct connection to a node cannot have a path prefix",
            })
        }
    });
    endpoints.collect()
}

impl Endpoint {
    /// Parses `host:port`, or a URL with an optional port.
    pub fn parse(text: &str, access: &Access) -> Result<Self, ClientError> {
        let invalid_endpoint_error =
            |reason| ClientError::BadEndpoint { endpoint: text.to_owned(), reason };
        let (scheme, rest, default_port) = match text.split_once("://") {
            Some(("http", rest)) => ("http", rest, Some(HTTP_PORT)),
            Some(("https", rest)) => ("https", rest, Some(HTTPS_PORT)),
            Some(_) => return Err(invalid_endpoint_error("the scheme is neither http nor https")),
            None => ("http", text, None),
        };
        let (authority, prefix) = match rest.find('/') {
            Some(slash_index) => rest.split_at(slash_index),
            None => (rest, ""),
        };
        let prefix = prefix.trim_end_matches('/');
        if prefix.contains(['?', '#']) || format!("{prefix}/").parse::<hyper::Uri>().is_err() {
            return Err(invalid_endpoint_error("the path after the port is invalid"));
        }
        let invalid_address = || invalid_endpoint_error("expected a host and a port");
        let uri: hyper::http::uri::Authority = authority.parse().map_err(|_| invalid_address())?;
        // Reject an invalid port instead of using the default port, which would send the request
        // and its access key to the wrong server.
        let port = match authority.strip_prefix(uri.host()).unwrap_or_default() {
            "" => default_port,
            port => port.strip_prefix(':').and_then(|port| port.parse().ok()),
        };
        let port = port.ok_or_else(invalid_address)?;
        if uri.host().is_empty() || authority.contains('@') {
            return Err(invalid_address());
        }
        let address = format!("{}:{port}", uri.host());
        let target = match scheme {
            "https" => {
                let server_name = uri.host().trim_start_matches('[').trim_end_matches(']');
                let target = DialTarget::tls(address, server_name, access.authorities());
                target.map_err(|_| {
                    invalid_endpoint_error("the host is not a valid TLS server name")
                })?
            }
            _ => DialTarget::plain(address),
        };
        Ok(Endpoint {
            url: format!("{scheme}://{authority}{prefix}"),
            target,
            host: HeaderValue::from_str(authority)
                .map_err(|_| invalid_endpoint_error("the URL is not ASCII"))?,
            prefix: prefix.to_owned(),
            idle: Mutex::default(),
        })
    }

    /// Sets a request's `Host` header and path prefix for this endpoint.
    pub fn prepare_request<B>(
        &self,
        http_request: &mut hyper::Request<B>,
        path: &str,
    ) -> Result<(), ClientError> {
        http_request.headers_mut().insert(HOST, self.host.clone());
        // After a failover, the URI may still have the previous endpoint's prefix.
        if !self.prefix.is_empty() || http_request.uri() != path {
            let path = format!("{}{path}", self.prefix);
            *http_request.uri_mut() = path.parse().map_err(|_| ClientError::BadPath { path })?;
        }
        Ok(())
    }

    fn idle(&self) -> MutexGuard<'_, Vec<IdleConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a usable idle connection of the current runtime from the pool, if there is one.
    pub fn take_idle(&self) -> Option<RequestSender> {
        let current_runtime = Handle::current().id();
        let mut idle = self.idle();
        while let Some(index) =
            idle.iter().rposition(|connection| connection.runtime == current_runtime)
        {
            let IdleConnection { sender, idle_since, .. } = idle.remove(index);
            // This fails if the wall clock was set back. Discard the connection in that case.
            let is_fresh =
                wall_clock::now().duration_since(idle_since).is_ok_and(|age| age < IDLE_TIMEOUT);
            if is_fresh && sender.is_ready() {
                return Some(sender);
            }
        }
        None
    }

    /// Returns a connection to the pool, unless it is closed or the pool is full.
    pub fn return_to_pool(&self, sender: RequestSender) {
        let mut idle = self.idle();
        if idle.len() >= MAX_IDLE_CONNECTIONS {
            // Evict closed connections, such as those whose runtime has shut down.
            idle.retain(|connection| !connection.sender.is_closed());
        }
        if !sender.is_closed() && idle.len() < MAX_IDLE_CONNECTIONS {
            idle.push(IdleConnection {
                sender,
                runtime: Handle::current().id(),
                idle_since: wall_clock::now(),
            });
        }
    }

    /// Closes all idle connections.
    pub fn clear_pool(&self) {
        self.idle().clear();
    }

    /// Opens a new connection and spawns a task to drive it.
    pub async fn connect(&self) -> io::Result<RequestSender> {
        let stream = self.target.dial(CONNECT_TIMEOUT).await?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                // Only log the connection error: a request in flight on this connection gets its
                // own error.
                tracing::debug!(%error, "connection closed with an error");
            }
        });
        Ok(sender)
    }
}
