//! kinfold's HTTP API, built on hyper.
//!
//! [`Api::handle`] applies load shedding, authentication and authorization, routes the request
//! through [`endpoint`], and records metrics and logs. Each resource has its own module, and
//! [`problem`] maps errors to responses. Handlers only translate between HTTP and the [`Node`],
//! which makes all decisions about data.
//!
//! Guarantees: unknown parameters, paths and methods are errors. Where possible, a request is
//! rejected before its body is read. Every response carries `X-Request-Id`. Every error is
//! `application/problem+json` with a stable code.
//!
//! Edge cases:
//!
//! - `POST …/operations` on a table without a data type returns 405 `method_not_allowed` with an
//!   empty `Allow`. This is the counterpart of `operations_only`.
//! - A PUT with `Prefer: return=representation` that leaves unmerged siblings returns 300, like a
//!   GET (and like Riak's `returnbody`). If the merge deletes the item, it returns 204, because the
//!   write itself succeeded.
//! - On eventual tables, `If-Match`, and `If-None-Match` on writes, return 400. These tables cannot
//!   enforce preconditions, and ignoring them would lose data.
//! - A value is returned with its stored content type unless `Accept` excludes it with `q=0`.
//!   Sibling responses (300) use full content negotiation, including 406.
//! - A PUT with `Content-Encoding` returns 415, because only the bytes and the content type are
//!   stored.
//! - Responses that contain stored values carry headers that stop browsers from running scripts in
//!   them and isolate them from the node's origin. The bytes and content type are unchanged.
//! - Only responses with an ETag are cacheable, and they must always be revalidated.
//! - An unknown `Kinfold-*` header, probably a typo, is reported in `Kinfold-Warning`. It is not
//!   rejected, because older clients may send such headers.
//! - A request body that times out returns 408 `request_timeout`, a module failure during an
//!   operation 500 `reconcile_failed`, and a storage failure 500 `storage_failed`.

use kinfold_base::{clock, secret, signing, text};
use kinfold_node::{self as node, metrics};
use kinfold_protocol::catalog::{table_changes, table_spec};
use kinfold_protocol::{self as protocol, format};
use kinfold_reconcile as reconcile;

pub mod accept;
pub mod access;
pub mod alarm;
pub mod batches;
pub mod body;
pub mod changes;
pub mod cluster;
pub mod console;
mod copies;
pub mod cursor;
mod dispatch;
pub mod document;
pub mod dry_run;
pub mod dynamodb;
pub mod endpoint;
pub mod etag;
pub mod expires;
mod explain;
pub mod gate;
pub mod headers;
pub mod health;
pub mod in_json;
mod indexes;
pub mod items;
mod late;
pub mod lists;
pub mod once;
pub mod openapi;
mod paged;
pub mod path;
pub mod problem;
pub mod query;
pub mod reconcilers;
pub mod records;
mod request_ids;
mod room;
mod seldom;
pub mod sent;
pub mod siblings;
mod strict;
pub mod tables;
pub mod taking;
#[cfg(test)]
mod tests;
pub mod token;
mod transactions;
mod unknown;

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::{Method, Request, Response, StatusCode};
use tracing::Instrument;

use self::access::{Caller, Guard, browsers};
use self::alarm::SharedAlarm;
use self::body::RequestBody;
use self::endpoint::{About, Endpoint};
use self::gate::Gate;
use self::headers::RequestHeaders;
use self::path::Segments;
use self::problem::{Code, Problem, ProblemCode};
use self::request_ids::RequestIds;
use self::seldom::Seldom;
use self::sent::Sent;
use crate::clock::{Clock, Stopwatch};
use crate::metrics::{Kind, Metrics};
use crate::node::Node;
use crate::protocol::access::Mode;

impl Endpoint {
    /// The routing table: every endpoint of the API.
    const ALL: &'static [Self] = &[
        Self::ITEMS,
        Self::LIST,
        Self::CHANGES,
        Self::INDEX,
        Self::BATCH,
        Self::TRANSACTION,
        Self::COPIES,
        Self::RECORDS,
        Self::TABLES,
        Self::TABLE,
        Self::DRY_RUN,
        Self::RECONCILERS,
        Self::RECONCILER,
        Self::ROLLBACK,
        Self::CLUSTER,
        Self::LEAVE,
        Self::DRAIN,
        Self::MEMBER,
        Self::RECOVER,
        Self::RING,
        Self::PLACEMENT,
        Self::KEYS,
        Self::KEY,
        Self::HEALTH,
        Self::READY,
        Self::METRICS,
        Self::CONSOLE,
        Self::OPENAPI,
        Self::DYNAMODB,
        Self::PEER,
    ];
}

/// A fully buffered response body. See [`response_body`] for streaming responses.
pub type Body = Full<Bytes>;

/// Handles `GET /internal/v1/peer`, the peer transport's handshake and upgrade.
pub type PeerHandler = Box<
    dyn Fn(Request<Incoming>) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>> + Send + Sync,
>;

/// Maximum size of the request line and headers. Fits two fully percent-encoded keys of maximum
/// length and the longest causal context, plus other headers.
pub const MAX_REQUEST_HEAD_BYTES: usize = 128 << 10;
/// Default timeout for reading request headers and for idle keep-alive connections. Idle
/// connections are cheap, and most load balancers close theirs within a minute.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The `Cache-Control` value for uncacheable responses.
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
/// The warning returned when a request has an unknown `Kinfold-*` header.
const UNKNOWN_HEADER: HeaderValue = HeaderValue::from_static(
    "a Kinfold- header of the request is not known and was ignored; requests have Kinfold-Context",
);

/// The error code of requests rejected by load shedding.
const OVERLOADED: &str = "overloaded";
/// Delay before sending a 429 response. It limits clients that retry without backoff to ten
/// requests per second per connection, and is short compared with a `Retry-After` of at least one
/// second.
const THROTTLED_PAUSE: Duration = Duration::from_millis(100);

/// An HTTP request and its caller, as passed to a handler.
pub struct Call<'a> {
    /// The request's method, URI and headers.
    pub parts: &'a Parts,
    /// Flags that indicate which groups of headers are present.
    pub said: RequestHeaders,
    /// The unread request body.
    pub body: RequestBody,
    /// The client's identity and permissions.
    pub caller: &'a Caller<'a>,
}

impl Call<'_> {
    /// Formats the client's identity and address for logging.
    pub fn sender(&self) -> String {
        match self.caller.is_anyone() {
            true => self.origin(),
            false => format!("{}, from {}", self.caller, self.origin()),
        }
    }

    /// Returns the client's address for logging. See [`Caller::remote_address`].
    pub fn origin(&self) -> String {
        self.caller.origin(&self.parts.headers)
    }
}

/// The result of a request handler: a response or an error.
pub type Answer = Result<Response<Body>, Problem>;

/// The HTTP request handler of one node.
pub struct Api {
    service: Arc<Node>,
    metrics: Arc<Metrics>,
    clock: Arc<dyn Clock>,
    peer: PeerHandler,
    dynamodb: Option<dynamodb::DynamoDb>,
    ids: RequestIds,
    gate: Arc<Gate>,
    /// A separate concurrency limiter for backups, restores and searches.
    upkeep: Arc<Gate>,
    guard: Guard,
    idle_timeout: Duration,
    /// Prebuilt overload responses for reads and for writes, so that load shedding costs almost
    /// nothing.
    no_room: [Response<Body>; 2],
    refusals: Seldom,
    /// Throttles logging of errors that occur in bulk, such as an unreachable quorum.
    failures: Seldom,
    unknown_headers: Seldom,
}

/// The result of the CORS and authorization checks that precede a handler.
struct Admission {
    /// The origin of an allowed cross-origin request, to be echoed in the CORS headers.
    site: Option<HeaderValue>,
    /// A rejection or CORS preflight response to send instead of calling the handler.
    answer: Option<Box<Response<Body>>>,
}

/// Records a request's status and latency on drop, so that cancelled requests are also counted.
struct Finish<'a> {
    metrics: &'a Metrics,
    kind: Kind,
    begun: Stopwatch,
    outcome: Option<(u16, &'static str)>,
}

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        // Count a client disconnect as status 499, as nginx does.
        let (status, code) = self.outcome.unwrap_or((499, "client_gone"));
        let seconds = self.begun.elapsed_ns() as f64 / 1e9;
        self.metrics.request_finished(self.kind, status, code, seconds);
    }
}

impl Api {
    /// Returns a hyper builder for one connection. Serve it with
    /// `serve_connection(…).with_upgrades()`, which peer connections require.
    pub fn connection(&self) -> http1::Builder {
        let mut builder = http1::Builder::new();
        builder
            .timer(SharedAlarm::default())
            .header_read_timeout(self.idle_timeout)
            // Leave `pipeline_flush` off. It delays flushing while input is buffered, so a partial
            // next request would stall the previous response, and hyper's response to a malformed
            // request would never be sent.
            .max_buf_size(MAX_REQUEST_HEAD_BYTES);
        builder
    }

    /// Returns the node's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns true if clients should move to other nodes.
    pub fn sends_away(&self) -> bool {
        self.service.sends_away()
    }

    /// Creates the API for `node`. `peer_handler` serves `GET /internal/v1/peer`.
    pub fn new(
        service: Arc<Node>,
        metrics: Arc<Metrics>,
        clock: Arc<dyn Clock>,
        peer: PeerHandler,
    ) -> Self {
        // The node name and start time make request ids unique across nodes and restarts.
        let id_prefix = format!("{}-{:x}-", service.name(), clock.now().wall_us);
        let no_room = [Method::GET, Method::PUT].map(|method| {
            let problem = Problem::new(
                Code::Overloaded,
                "this node has as much in hand as it can carry out; nothing was done; try again \
                 after a moment, or at another node",
            );
            problem.to(&method).into_response()
        });
        Api {
            service,
            metrics,
            clock,
            peer,
            dynamodb: None,
            ids: RequestIds::new(id_prefix),
            gate: Arc::new(Gate::new(std::thread::available_parallelism().map_or(1, usize::from))),
            upkeep: Arc::new(Gate::of_upkeep()),
            guard: Guard::default(),
            idle_timeout: IDLE_TIMEOUT,
            no_room,
            refusals: Seldom::default(),
            failures: Seldom::default(),
            unknown_headers: Seldom::default(),
        }
    }

    /// Sets the authentication and authorization settings.
    pub fn guarded(mut self, guard: Guard) -> Self {
        self.guard = guard;
        self
    }

    /// Sets the timeout for idle connections.
    pub fn with_idle_timeout(mut self, idle_timeout: Duration) -> Self {
        self.idle_timeout = idle_timeout;
        self
    }

    /// Returns the concurrency limiter, which connections consult before reading a request.
    pub fn gate(&self) -> &Arc<Gate> {
        &self.gate
    }

    /// Handles one request from `remote_addr`. Never fails, because errors become responses.
    #[inline]
    pub async fn handle(
        &self,
        request: Request<Incoming>,
        from: Option<SocketAddr>,
    ) -> Response<Sent> {
        if self.gate.is_full() && endpoint::is_item(request.uri().path()) {
            let kind = Endpoint::ITEMS.kind(request.method());
            return self.refuse(request, kind);
        }
        let said = RequestHeaders::by(request.headers());
        let id = self.ids.of(said, request.headers());
        let (parts, body) = request.into_parts();
        let method = &parts.method;
        let path = || path::shorten(parts.uri.path());
        let id_text = || id.to_str().unwrap_or("?");
        let found = Endpoint::find(parts.uri.path());
        let endpoint = found.as_ref().map(|(endpoint, _)| *endpoint);
        let kind = endpoint.map_or(Kind::UNKNOWN, |endpoint| endpoint.kind(method));
        // Use an error-level span, so that the request id appears under any log filter. Skip the
        // span for item requests unless debug logging is on: they are the hot path and log nothing
        // while running.
        let is_item = endpoint.is_some_and(Endpoint::is_item);
        let span = if is_item && !tracing::enabled!(tracing::Level::DEBUG) {
            tracing::Span::none()
        } else {
            tracing::error_span!("request", id = %id_text(), %method, path = %path())
        };
        let is_about = |about| endpoint.is_some_and(|endpoint| endpoint.about == about);
        self.metrics.request_started();
        let mut finish =
            Finish { metrics: &self.metrics, kind, begun: Stopwatch::start(), outcome: None };
        let is_early = self.guard.mode == Mode::Enforce
            && is_about(About::Items)
            && !self.guard.is_settled(&self.service, &*self.clock)
            && !Box::pin(self.guard.settle(&self.service, &*self.clock)).await;
        let caller =
            self.guard.identify(said, &parts.headers, &self.service, &self.metrics, &*self.clock);
        let caller = caller.at(from).or_early(is_early);
        let Admission { site, answer } = self.admit(&caller, said, &parts, found.as_ref());
        let mut response = match (answer, &found) {
            (Some(answer), _) => {
                RequestBody::new(said, body).discard();
                answer.map(Sent::from)
            }
            (None, Some((_, captured))) if is_item && span.is_none() => {
                let kind = &mut finish.kind;
                self.answer_item(captured, &parts, said, body, &caller, kind).await
            }
            // Box the large future of the other handlers, so that it does not inflate the future of
            // every item request.
            (None, _) => {
                let kind = &mut finish.kind;
                let answer = self.answer(found, &parts, said, body, &caller, kind);
                Box::pin(answer.instrument(span.clone())).await
            }
        };
        let status = response.status();
        let code = response.extensions().get::<ProblemCode>().map_or("", |code| code.0);
        finish.outcome = Some((status.as_u16(), code));
        span.in_scope(|| {
            // Do not log failed health probes, or peer connections to a non-participating node
            // (logged once elsewhere). Overload rejections are logged in aggregate, once a second.
            let is_event = status.is_server_error() && !is_about(About::Life);
            // These errors occur in bursts, so their logging is throttled.
            let is_common = matches!(
                code,
                "not_ready" | "quorum_unmet" | "index_building" | "InternalServerError"
            );
            let now_ms = || self.clock.now().monotonic_ms;
            let unlogged = match is_common {
                true if is_event => self.failures.due(now_ms()),
                _ => Some(0),
            };
            let is_event = is_event && code != OVERLOADED;
            if let (true, Some(unlogged)) = (is_event, unlogged) {
                let unlogged = (unlogged > 0).then_some(unlogged);
                let status = status.as_u16();
                if span.is_none() {
                    let (id, path) = (id_text(), path());
                    tracing::warn!(%id, %method, %path, status, code, unlogged, "answered");
                } else {
                    tracing::warn!(status, code, unlogged, "answered");
                }
            } else {
                tracing::debug!(status = status.as_u16(), code, "answered");
            }
        });
        if code == OVERLOADED {
            self.tell_refused();
        }
        // The DynamoDB API reports access errors as 400, with the reason attached to the error
        // code.
        if status.is_client_error()
            && let Some(why) = response.extensions().get::<ProblemCode>()
            && (access::is_refusal(status) || why.1.is_some())
        {
            caller.tell_refused(&parts, &id, why);
        }
        // Peer handshakes use additional `Kinfold-*` headers, which must not cause a warning.
        let is_peer = endpoint.is_some_and(Endpoint::is_peer);
        if said.has(RequestHeaders::UNKNOWN) && !is_peer {
            self.tell_unknown_header(&parts);
            response.headers_mut().insert(headers::WARNING, UNKNOWN_HEADER);
        }
        let fields = response.headers_mut();
        fields.insert(headers::REQUEST_ID, id);
        fields.entry(CACHE_CONTROL).or_insert(NO_STORE);
        // `nosniff` is unnecessary for empty responses and for peers.
        if status != StatusCode::NO_CONTENT && !is_peer {
            fields.insert(X_CONTENT_TYPE_OPTIONS, headers::NO_SNIFFING);
        }
        if self.guard.browsers.vary() {
            browsers::tell_varying(fields);
        }
        if let Some(site) = site {
            browsers::allow(site, fields);
        }
        if status == StatusCode::TOO_MANY_REQUESTS {
            // Finish the request's accounting first, so that it does not count as in flight during
            // the delay.
            drop(finish);
            Box::pin(tokio::time::sleep(THROTTLED_PAUSE)).await;
        }
        response
    }

    /// Runs the cross-origin and permission checks for a request.
    fn admit(
        &self,
        caller: &Caller<'_>,
        said: RequestHeaders,
        parts: &Parts,
        found: Option<&(&Endpoint, Segments<'_>)>,
    ) -> Admission {
        let refuse = |problem: Problem| Some(Box::new(problem.to(&parts.method).into_response()));
        let now_ms = || self.clock.now().monotonic_ms;
        let site = match self.guard.browsers.check(said, parts, now_ms) {
            Ok(site) => site,
            Err(problem) => {
                return Admission { site: None, answer: refuse(problem) };
            }
        };
        if site.is_some() && browsers::is_preflight(parts) {
            let answer = Some(Box::new(browsers::preflight()));
            return Admission { site, answer };
        }
        let allowed = match found {
            Some((endpoint, captured)) => endpoint.right.check(caller, &parts.method, captured),
            None => caller.is_known(),
        };
        Admission { site, answer: allowed.err().and_then(refuse) }
    }

    /// Handles a request on a connection that exceeds the connection limit. Peers and health checks
    /// are served, and other clients get an overload error. Only peer connections stay open.
    pub async fn turn_away(
        &self,
        request: Request<Incoming>,
        from: Option<SocketAddr>,
    ) -> Response<Sent> {
        let endpoint = Endpoint::find(request.uri().path()).map(|(endpoint, _)| endpoint);
        let mut response = match endpoint {
            Some(endpoint) if endpoint.is_peer() => return self.handle(request, from).await,
            Some(endpoint) if endpoint.about == About::Life => self.handle(request, from).await,
            _ => {
                let kind = Self::kind(request.uri().path(), request.method());
                self.refuse(request, kind)
            }
        };
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        response
    }

    /// Returns the metrics label for a request.
    fn kind(path: &str, method: &Method) -> Kind {
        let found = Endpoint::find(path);
        found.map_or(Kind::UNKNOWN, |(endpoint, _)| endpoint.kind(method))
    }

    /// Sheds a request with a prebuilt overload response, without further parsing.
    fn refuse(&self, request: Request<Incoming>, kind: Kind) -> Response<Sent> {
        let said = RequestHeaders::by(request.headers());
        let id = self.ids.of(said, request.headers());
        let is_write = !matches!(*request.method(), Method::GET | Method::HEAD);
        RequestBody::new(said, request.into_body()).discard();
        self.gate.count_refused();
        self.metrics.request_refused(kind, OVERLOADED);
        self.tell_refused();
        let mut response = self.no_room[usize::from(is_write)].clone();
        response.headers_mut().insert(headers::REQUEST_ID, id);
        response.map(Sent::from)
    }

    /// Logs the number of requests shed because of overload, at most once a second.
    fn tell_refused(&self) {
        if self.refusals.due(self.clock.now().monotonic_ms).is_some() {
            let refused = self.gate.take_refused() + self.upkeep.take_refused();
            tracing::warn!(refused, "overloaded: requests were refused");
        }
    }

    /// Logs an unknown `Kinfold-*` request header, at most once a second.
    fn tell_unknown_header(&self, parts: &Parts) {
        let now_ms = self.clock.now().monotonic_ms;
        if self.unknown_headers.due(now_ms).is_none() {
            return;
        }
        let mut names = parts.headers.keys().map(HeaderName::as_str);
        let header = names.find(|name| headers::is_unknown(name));
        tracing::warn!(
            header = path::shorten(header.unwrap_or("?")),
            "a client sends a header that is not known; is it a misspelt Kinfold-Context?"
        );
    }
}

/// Builds a response with a JSON body.
fn json(status: StatusCode, document: &impl serde::Serialize) -> Response<Body> {
    let text = serde_json::to_string(document);
    let mut text = text.expect("its keys are texts");
    text.push('\n');
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
