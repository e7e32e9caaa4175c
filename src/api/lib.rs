//! The HTTP API: hyper requests in, hyper responses out.
//!
//! Each resource has a file of its own; [`endpoint`] finds the endpoint for a path, and [`problem`]
//! the status for an error. Promises: unknown parameters, paths and methods are errors; a request
//! is refused before its body is read wherever that is possible; every answer carries
//! `X-Request-Id`; every error is problem+json with a stable code. The API makes no decisions about
//! data: a [`Node`] does.
//!
//! Where the contract is silent:
//!
//! - `POST …/operations` on a table without a data type is 405 `method_not_allowed` with an empty
//!   `Allow`, the counterpart of `operations_only`.
//! - A PUT with `Prefer: return=representation` whose value meets siblings that are not folded gets
//!   what a GET gives: 300 (as Riak's `returnbody`). One whose fold deletes the item gets 204: the
//!   write itself succeeded.
//! - `If-Match`, and `If-None-Match` on writes, are 400 in eventual tables, which accept every write
//!   and cannot guarantee them; ignoring them would lose data.
//! - A value is sent as its stored type unless `Accept` rejects that with `q=0`; siblings (300) are
//!   negotiated properly, 406 included.
//! - `Content-Encoding` on a PUT is 415: only bytes and their type are stored.
//! - Browsers are told not to run anything in stored values, nor in answers that quote them, and to
//!   keep them apart from the pages of this node. The bytes and their type are as they were stored.
//! - Caches may only keep answers with an entity tag, and must ask each time whether they are still
//!   valid.
//! - An unknown header that begins with `Kinfold-`, most likely a misspelt one, is reported in the
//!   answer's `Kinfold-Warning`: earlier clients may send some, so it is not refused.
//! - A body that does not come in time is 408 `request_timeout`; a module that fails under an
//!   operation 500 `reconcile_failed`; a store that fails 500 `storage_failed`.

// The crates that this one builds on.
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
    /// All endpoints.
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

/// The body of almost every response: bytes that are complete. See [`sent`].
pub type Body = Full<Bytes>;

/// Answers `GET /internal/v1/peer`: the transport's handshake and upgrade.
pub type PeerHandler = Box<
    dyn Fn(Request<Incoming>) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>> + Send + Sync,
>;

/// The largest head of a request, in bytes: the longest path (three bytes for
/// each of two keys) and the longest token fit, with room for other headers.
pub const MAX_REQUEST_HEAD_BYTES: usize = 128 << 10;
/// How long a client may take over the head of a request, and stay idle between two requests,
/// unless the config sets another time: idle connections cost little, and most load balancers end
/// theirs within a minute.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The header of answers that caches may not keep.
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
/// The warning about an unknown header that begins like ours.
const UNKNOWN_HEADER: HeaderValue = HeaderValue::from_static(
    "a Kinfold- header of the request is not known and was ignored; requests have Kinfold-Context",
);

/// The code of a refusal for lack of room.
const OVERLOADED: &str = "overloaded";
/// How long a refusal is held back when a client is over its limits. Clients that ask again without
/// waiting would take time from others, so each of their connections gets ten answers a second at
/// most. It is short compared with the second or more after which they may come again.
const THROTTLED_PAUSE: Duration = Duration::from_millis(100);

/// A request with its parts.
pub struct Call<'a> {
    /// Method, URI, headers.
    pub parts: &'a Parts,
    /// The groups of headers that the request has.
    pub said: RequestHeaders,
    /// The body, as far as it is unread.
    pub body: RequestBody,
    /// The client.
    pub caller: &'a Caller<'a>,
}

impl Call<'_> {
    /// The client and its address, for the log.
    pub fn sender(&self) -> String {
        match self.caller.is_anyone() {
            true => self.origin(),
            false => format!("{}, from {}", self.caller, self.origin()),
        }
    }

    /// Where the request came from, see [`Caller::origin`].
    pub fn origin(&self) -> String {
        self.caller.origin(&self.parts.headers)
    }
}

/// The result of every handler.
pub type Answer = Result<Response<Body>, Problem>;

/// The API of one node.
pub struct Api {
    service: Arc<Node>,
    metrics: Arc<Metrics>,
    clock: Arc<dyn Clock>,
    peer: PeerHandler,
    dynamodb: Option<dynamodb::DynamoDb>,
    ids: RequestIds,
    gate: Arc<Gate>,
    /// The gate of backups, restores and searches.
    upkeep: Arc<Gate>,
    guard: Guard,
    idle_timeout: Duration,
    /// The refusals for lack of room, for reads and for writes. They are made once, since they have
    /// to cost next to nothing: they are sent most when there is least time.
    no_room: [Response<Body>; 2],
    refusals: Seldom,
    /// Limits log lines about failures that no node can prevent at the moment.
    failures: Seldom,
    unknown_headers: Seldom,
}

/// The result of the checks before a request is handled.
struct Admission {
    /// The other site that sent the request, whose pages may read the answer.
    site: Option<HeaderValue>,
    /// The immediate answer, if there is one: a refusal, or the answer to a browser's preflight.
    answer: Option<Box<Response<Body>>>,
}

/// Counts the end of a request, however it ends.
struct Finish<'a> {
    metrics: &'a Metrics,
    kind: Kind,
    begun: Stopwatch,
    outcome: Option<(u16, &'static str)>,
}

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        // A client that went away is counted under nginx's number for it.
        let (status, code) = self.outcome.unwrap_or((499, "client_gone"));
        let seconds = self.begun.elapsed_ns() as f64 / 1e9;
        self.metrics.request_finished(self.kind, status, code, seconds);
    }
}

impl Api {
    /// The hyper settings for a connection; make one for each. Use
    /// `serve_connection(…).with_upgrades()`, which peers need.
    pub fn connection(&self) -> http1::Builder {
        let mut builder = http1::Builder::new();
        builder
            .timer(SharedAlarm::default())
            .header_read_timeout(self.idle_timeout)
            // `pipeline_flush` is off: it holds an answer back while there are unread bytes, so
            // that half of the next request would delay the answer to the last one, and hyper's
            // answer to a malformed request would never leave.
            .max_buf_size(MAX_REQUEST_HEAD_BYTES);
        builder
    }

    /// The node's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Whether clients should use other nodes.
    pub fn sends_away(&self) -> bool {
        self.service.sends_away()
    }

    /// The API of a node; `peer` answers `GET /internal/v1/peer`.
    pub fn new(
        service: Arc<Node>,
        metrics: Arc<Metrics>,
        clock: Arc<dyn Clock>,
        peer: PeerHandler,
    ) -> Self {
        // The prefix distinguishes the ids of this node, in this run, from all others.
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

    /// Sets how clients are identified.
    pub fn guarded(mut self, guard: Guard) -> Self {
        self.guard = guard;
        self
    }

    /// Sets how long an idle connection is kept.
    pub fn with_idle_timeout(mut self, idle_timeout: Duration) -> Self {
        self.idle_timeout = idle_timeout;
        self
    }

    /// The gate, which connections ask before they read a request.
    pub fn gate(&self) -> &Arc<Gate> {
        &self.gate
    }

    /// Answers one request that came from this address. Never fails: errors are responses.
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
        // The span has the level of the log lines inside it: a filter that passes a warning must
        // not drop the id of the request that it is about. Requests for items log nothing on their
        // way unless debugging is on, and there are too many of them to pay for unused spans.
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
            // This is boxed: the future of all other handlers is large, and would be moved about
            // with each request for an item.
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
            // A probe that finds a starting node not ready is not logged. Nor is a peer that
            // connects to a node that takes no part, which is logged once elsewhere. Refusals for
            // lack of room are logged together, once a second.
            let is_event = status.is_server_error() && !is_about(About::Life);
            // Such an error comes together with many others that say the same.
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
        // The DynamoDB API refuses with 400, and says why.
        if status.is_client_error()
            && let Some(why) = response.extensions().get::<ProblemCode>()
            && (access::is_refusal(status) || why.1.is_some())
        {
            caller.tell_refused(&parts, &id, why);
        }
        // Peers send headers of their own.
        let is_peer = endpoint.is_some_and(Endpoint::is_peer);
        if said.has(RequestHeaders::UNKNOWN) && !is_peer {
            self.tell_unknown_header(&parts);
            response.headers_mut().insert(headers::WARNING, UNKNOWN_HEADER);
        }
        let fields = response.headers_mut();
        fields.insert(headers::REQUEST_ID, id);
        fields.entry(CACHE_CONTROL).or_insert(NO_STORE);
        // An answer without a body shows nothing, and peers are no browsers.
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
            // The request is done and counted, so its place is free for others.
            drop(finish);
            Box::pin(tokio::time::sleep(THROTTLED_PAUSE)).await;
        }
        response
    }

    /// Checks whether a request may be made.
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

    /// Answers a request on a connection for which there is no room: peers and health checks are
    /// served, all other clients are told to come again, and the connection ends.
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

    /// How a request is counted.
    fn kind(path: &str, method: &Method) -> Kind {
        let found = Endpoint::find(path);
        found.map_or(Kind::UNKNOWN, |(endpoint, _)| endpoint.kind(method))
    }

    /// Refuses a request for lack of room, without examining it.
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

    /// Logs how many requests found no room, once a second at most.
    fn tell_refused(&self) {
        if self.refusals.due(self.clock.now().monotonic_ms).is_some() {
            let refused = self.gate.take_refused() + self.upkeep.take_refused();
            tracing::warn!(refused, "overloaded: requests were refused");
        }
    }

    /// Logs an unknown header, once a second at most.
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

/// A JSON document as a response.
fn json(status: StatusCode, document: &impl serde::Serialize) -> Response<Body> {
    let text = serde_json::to_string(document);
    let mut text = text.expect("its keys are texts");
    text.push('\n');
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
