//! An endpoint for requests: a node, or a proxy in front of some.
//!
//! Promises: nothing is sent to an `https` endpoint before it has shown a certificate for its name
//! that the system's authorities vouch for, or those that the client was given; connections are
//! kept after an answer and used again.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{HOST, HeaderValue};
use hyper_util::rt::TokioIo;
use kinfold_net::Target;
use tokio::runtime::{self, Handle};

use crate::{Access, CONNECT_TIMEOUT, ClientError, MAX_IDLE_CONNECTIONS, wall};

/// A connection that can send requests.
pub type Sender = SendRequest<Full<Bytes>>;

/// An endpoint, and the connections to it.
pub struct Endpoint {
    /// The URL as it was given, `http://host:port/prefix`.
    pub url: String,
    target: Target,
    host: HeaderValue,
    /// The prefix of every path: empty, or a path that begins with a slash and does not end in one.
    prefix: String,
    /// Idle connections, with the latest at the end.
    pub idle: Mutex<Vec<Kept>>,
}

/// An idle connection. Only the runtime that made it moves its bytes: that runtime may have ended,
/// or belong to the process from which this one was forked.
pub struct Kept {
    pub sender: Sender,
    runtime: runtime::Id,
    since: SystemTime,
}

/// How long a connection is kept: nodes and the proxies before them close idle connections after a
/// minute or so, and some just forget them. The time is measured by the system's clock, which also
/// advances while a machine is frozen.
const KEPT_FOR: Duration = Duration::from_secs(30);

/// The default ports of the schemes.
const HTTP: u16 = 80;
const HTTPS: u16 = 443;

/// The addresses of these endpoints, in the form of [`Client::new`](crate::Client::new). This is
/// for programs that speak HTTP to nodes themselves.
pub fn servers(endpoints: &str, access: &Access) -> Result<Vec<Target>, ClientError> {
    let endpoints = endpoints.split(',').map(|text| {
        let endpoint = Endpoint::parse(text.trim(), access)?;
        match endpoint.prefix.is_empty() {
            true => Ok(endpoint.target),
            false => Err(ClientError::BadEndpoint {
                endpoint: text.trim().to_owned(),
                reason: "this speaks to the nodes themselves, which have no path",
            }),
        }
    });
    endpoints.collect()
}

impl Endpoint {
    /// Reads an endpoint: `host:port`, or a URL, whose port may be left out.
    pub fn parse(text: &str, access: &Access) -> Result<Self, ClientError> {
        let bad = |reason| ClientError::BadEndpoint { endpoint: text.to_owned(), reason };
        let (scheme, rest, default_port) = match text.split_once("://") {
            Some(("http", rest)) => ("http", rest, Some(HTTP)),
            Some(("https", rest)) => ("https", rest, Some(HTTPS)),
            Some(_) => return Err(bad("the scheme is neither http nor https")),
            None => ("http", text, None),
        };
        let (authority, prefix) = match rest.find('/') {
            Some(slash) => rest.split_at(slash),
            None => (rest, ""),
        };
        let prefix = prefix.trim_end_matches('/');
        if prefix.contains(['?', '#']) || format!("{prefix}/").parse::<hyper::Uri>().is_err() {
            return Err(bad("what follows the port is no path"));
        }
        let no_address = || bad("it is not a host and a port");
        let uri: hyper::http::uri::Authority = authority.parse().map_err(|_| no_address())?;
        // An invalid port must not count as a missing one: the request, with its key, would go to
        // another server.
        let port = match authority.strip_prefix(uri.host()).unwrap_or_default() {
            "" => default_port,
            port => port.strip_prefix(':').and_then(|port| port.parse().ok()),
        };
        let port = port.ok_or_else(no_address)?;
        if uri.host().is_empty() || authority.contains('@') {
            return Err(no_address());
        }
        let address = format!("{}:{port}", uri.host());
        let target = match scheme {
            "https" => {
                let bare = uri.host().trim_start_matches('[').trim_end_matches(']');
                let target = Target::tls(address, bare, access.authorities());
                target.map_err(|_| bad("no certificate can be for this host"))?
            }
            _ => Target::plain(address),
        };
        Ok(Endpoint {
            url: format!("{scheme}://{authority}{prefix}"),
            target,
            host: HeaderValue::from_str(authority).map_err(|_| bad("it is not ASCII"))?,
            prefix: prefix.to_owned(),
            idle: Mutex::default(),
        })
    }

    /// Addresses a request to this endpoint.
    pub fn address<B>(
        &self,
        message: &mut hyper::Request<B>,
        path: &str,
    ) -> Result<(), ClientError> {
        message.headers_mut().insert(HOST, self.host.clone());
        if !self.prefix.is_empty() {
            let path = format!("{}{path}", self.prefix);
            *message.uri_mut() = path.parse().map_err(|_| ClientError::BadPath { path })?;
        }
        Ok(())
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Kept>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An idle connection of this runtime, if one can still be used.
    pub fn take_idle(&self) -> Option<Sender> {
        let here = Handle::current().id();
        let mut idle = self.idle();
        while let Some(place) = idle.iter().rposition(|kept| kept.runtime == here) {
            let Kept { sender, since, .. } = idle.remove(place);
            // An error means that the clock was set back.
            let is_young = since.elapsed().is_ok_and(|age| age < KEPT_FOR);
            if is_young && sender.is_ready() {
                return Some(sender);
            }
        }
        None
    }

    /// Keeps a connection for the next request.
    pub fn give_back(&self, sender: Sender) {
        let mut idle = self.idle();
        if idle.len() >= MAX_IDLE_CONNECTIONS {
            // Connections of runtimes that have ended are closed.
            idle.retain(|kept| !kept.sender.is_closed());
        }
        if !sender.is_closed() && idle.len() < MAX_IDLE_CONNECTIONS {
            idle.push(Kept { sender, runtime: Handle::current().id(), since: wall::now() });
        }
    }

    /// Closes all kept connections.
    pub fn forget(&self) {
        self.idle().clear();
    }

    /// Makes a new connection.
    pub async fn connect(&self) -> io::Result<Sender> {
        let stream = self.target.dial(CONNECT_TIMEOUT).await?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                // A request that waits on this connection gets an error of its own.
                tracing::debug!(%error, "a connection ended");
            }
        });
        Ok(sender)
    }
}
