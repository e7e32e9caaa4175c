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
//! - A body with a coding other than `chunked` returns 415, because it would not be decoded.
//! - Responses that contain stored values carry headers that stop browsers from running scripts in
//!   them and isolate them from the node's origin. The bytes and content type are unchanged.
//! - Only responses with an ETag are cacheable, and they must always be revalidated.
//! - An unknown `Kinfold-*` header, probably a typo, is reported in `Kinfold-Warning`. It is not
//!   rejected, because older clients may send such headers.
//! - A request body that times out returns 408 `request_timeout`, a module failure during an
//!   operation 500 `reconcile_failed`, and a storage failure 500 `storage_failed`.

pub mod accept;
pub mod access;
mod backup;
pub mod batches;
pub mod body;
mod capabilities;
pub mod change_feed;
pub mod cluster;
pub mod connection_timer;
pub mod console;
pub mod context_token;
pub mod cursor;
mod dispatch;
mod document_warnings;
pub mod dry_run;
pub mod dynamodb;
pub mod endpoint;
pub mod etag;
pub mod expires;
mod explain;
pub mod headers;
pub mod health;
pub mod held_bytes;
pub mod history_holds;
pub mod history_records;
mod hot_keys;
pub mod idempotency;
mod index_warnings;
pub mod indexes;
pub mod item_json;
pub mod items;
mod jobs;
pub mod json_body;
pub mod json_fields;
pub mod large_items;
pub mod limiter;
mod lookup_errors;
pub mod openapi;
mod pagination;
pub mod path;
pub mod problem;
pub mod query;
pub mod reconcilers;
mod replication;
mod request_ids;
pub mod response_body;
pub mod scans;
mod settings_log;
pub mod siblings;
pub mod stale_requests;
mod startup;
mod strict;
pub mod tables;
#[cfg(test)]
mod tests;
mod transactions;
pub mod write_checks;
pub mod yjs;

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body as _, Incoming};
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::{Method, Request, Response, StatusCode};
use kinfold_base::clock::{Clock, Stopwatch};
use kinfold_cluster::access::AuthMode;
use kinfold_node::Node;
use kinfold_node::metrics::{EndpointKind, Metrics};
use kinfold_replication::Replicator;
use tracing::Instrument;

use self::access::{AccessControl, Caller, cors};
use self::body::RequestBody;
use self::connection_timer::ConnectionTimer;
pub use self::dispatch::NoEffect;
use self::endpoint::{Endpoint, EndpointCategory};
use self::headers::HeaderFlags;
use self::limiter::ConcurrencyLimiter;
use self::path::PathSegments;
use self::problem::{ErrorCode, Problem, ProblemCode};
use self::request_ids::RequestIdGenerator;
use self::response_body::ResponseBody;

impl Endpoint {
    /// The routing table: every endpoint of the API.
    const ALL: &'static [Self] = &[
        Self::ITEMS,
        Self::SCAN,
        Self::CHANGES,
        Self::INDEX,
        Self::BATCH,
        Self::TRANSACTION,
        Self::BACKUP_ITEMS,
        Self::HISTORY_HOLDS,
        Self::HISTORY_RECORDS,
        Self::SETTINGS_LOG,
        Self::STANDBY_BARRIER,
        Self::VERSION_COUNTER,
        Self::HOT_KEYS,
        Self::YJS_ROOM,
        Self::YJS_TOKENS,
        Self::TABLES,
        Self::TABLE,
        Self::CAPABILITIES,
        Self::DRY_RUN,
        Self::RECONCILERS,
        Self::RECONCILER,
        Self::ROLLBACK,
        Self::MODULE_LOGS,
        Self::CLUSTER,
        Self::JOBS,
        Self::LEAVE,
        Self::DRAIN,
        Self::ACKNOWLEDGE_LOSS,
        Self::MEMBER,
        Self::RECOVER,
        Self::RING,
        Self::PLACEMENT,
        Self::REPLICATIONS,
        Self::REPLICATION,
        Self::PROMOTE,
        Self::RESYNC,
        Self::REPLICATION_SETTINGS,
        Self::REPLICATION_SOURCE,
        Self::STANDBY_SOURCE,
        Self::REPLICATION_ITEMS,
        Self::ACCESS_KEYS,
        Self::ACCESS_KEY,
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

/// Maximum size of the request line and headers. Fits a fully percent-encoded partition key and
/// sort key of maximum length, the longest causal context, and other headers.
pub const MAX_REQUEST_HEAD_BYTES: usize = 128 << 10;
/// Default timeout for reading request headers and for idle keep-alive connections. Idle
/// connections are cheap, and most load balancers close theirs within a minute.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The `Cache-Control` value for uncacheable responses.
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
/// The warning returned when a request has an unknown `Kinfold-*` header.
const UNKNOWN_HEADER_WARNING: HeaderValue = HeaderValue::from_static(
    "a Kinfold- header of the request is not known and was ignored; requests have Kinfold-Context",
);

/// The error code of requests rejected by load shedding.
const OVERLOADED_CODE: &str = "overloaded";
/// Delay before sending a 429 response. It limits clients that retry without backoff to ten
/// requests per second per connection, and is short compared with a `Retry-After` of at least one
/// second.
const THROTTLED_RESPONSE_DELAY: Duration = Duration::from_millis(100);

/// An HTTP request and its caller, as passed to a handler.
pub struct ApiRequest<'a> {
    /// The request's method, URI and headers.
    pub parts: &'a Parts,
    /// Bit flags that record which optional request headers are present, so that handlers can skip
    /// header lookups.
    pub header_flags: HeaderFlags,
    /// The unread request body.
    pub body: RequestBody,
    /// The client's identity and permissions.
    pub caller: &'a Caller<'a>,
}

impl ApiRequest<'_> {
    /// Formats the client's identity and address for logging.
    pub fn describe_client(&self) -> String {
        if self.caller.is_auth_disabled() {
            self.remote_address()
        } else {
            format!("{}, from {}", self.caller, self.remote_address())
        }
    }

    /// Returns the client's address for logging. See [`Caller::remote_address`].
    pub fn remote_address(&self) -> String {
        self.caller.remote_address(&self.parts.headers)
    }
}

/// The result of a request handler: a response or an error.
pub type ApiResult = Result<Response<Body>, Problem>;

/// The HTTP request handler of one node.
pub struct Api {
    node: Arc<Node>,
    metrics: Arc<Metrics>,
    clock: Arc<dyn Clock>,
    peer_handler: PeerHandler,
    dynamodb: Option<Arc<dyn dynamodb::DynamoDbHandler>>,
    yjs: Option<Arc<dyn yjs::YjsHandler>>,
    replicator: Arc<Replicator>,
    is_starting: bool,
    request_ids: RequestIdGenerator,
    limiter: Arc<ConcurrencyLimiter>,
    /// A separate concurrency limiter for backups, restores and searches.
    background_limiter: Arc<ConcurrencyLimiter>,
    access_control: AccessControl,
    idle_timeout: Duration,
    /// Prebuilt overload responses for reads and for writes, so that load shedding costs almost
    /// nothing.
    overloaded_responses: [Response<Body>; 2],
}

/// Records a request's status and latency on drop, so that cancelled requests are also counted.
struct RequestMetricsGuard<'a> {
    metrics: &'a Metrics,
    kind: EndpointKind,
    stopwatch: Stopwatch,
    outcome: Option<(u16, &'static str)>,
}

impl Drop for RequestMetricsGuard<'_> {
    fn drop(&mut self) {
        // Count a client disconnect as status 499, as nginx does.
        let (status, code) = self.outcome.unwrap_or((499, "client_gone"));
        let seconds = self.stopwatch.elapsed_ns() as f64 / 1e9;
        self.metrics.request_finished(self.kind, status, code, seconds);
    }
}

impl Api {
    /// Returns a hyper builder for one connection. Serve it with
    /// `serve_connection(…).with_upgrades()`, which peer connections require.
    pub fn connection_builder(&self) -> http1::Builder {
        let mut builder = http1::Builder::new();
        builder
            .timer(ConnectionTimer::default())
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

    /// Returns true if this node is draining, so that clients should send their requests to other
    /// nodes.
    pub fn is_draining(&self) -> bool {
        self.node.readiness.is_diverting_clients()
    }

    /// Creates the API for `node`. `peer_handler` serves `GET /internal/v1/peer`.
    pub fn new(
        node: Arc<Node>,
        metrics: Arc<Metrics>,
        clock: Arc<dyn Clock>,
        peer_handler: PeerHandler,
    ) -> Self {
        // The node name and start time make request ids unique across nodes and restarts.
        let id_prefix = format!("{}-{:x}-", node.name(), clock.now().wall_us);
        let overloaded_responses = [Method::GET, Method::PUT]
            .map(|method| overloaded_problem().for_method(&method).into_response());
        let limiter = ConcurrencyLimiter::new(kinfold_node::host::available_cores());
        Api {
            replicator: Replicator::new(
                &node,
                None,
                Box::new(|_| Err("this node cannot connect to a source".to_owned())),
            ),
            node,
            metrics,
            clock,
            peer_handler,
            dynamodb: None,
            yjs: None,
            is_starting: false,
            request_ids: RequestIdGenerator::new(id_prefix),
            background_limiter: Arc::new(limiter.for_background()),
            limiter: Arc::new(limiter),
            access_control: AccessControl::default(),
            idle_timeout: IDLE_TIMEOUT,
            overloaded_responses,
        }
    }

    /// Sets the authentication and authorization settings.
    pub fn with_access_control(mut self, access_control: AccessControl) -> Self {
        self.access_control = access_control;
        self
    }

    /// Sets the replicator, which the caller starts.
    pub fn with_replicator(mut self, replicator: Arc<Replicator>) -> Self {
        self.replicator = replicator;
        self
    }

    /// Sets the timeout for idle connections.
    pub fn with_idle_timeout(mut self, idle_timeout: Duration) -> Self {
        self.idle_timeout = idle_timeout;
        self
    }

    /// Returns the concurrency limiter, which connections consult before reading a request.
    pub fn limiter(&self) -> &Arc<ConcurrencyLimiter> {
        &self.limiter
    }

    /// Handles one request from `remote_addr`. Never fails, because errors become responses.
    #[inline]
    pub async fn handle(
        &self,
        request: Request<Incoming>,
        remote_addr: Option<SocketAddr>,
    ) -> Response<ResponseBody> {
        if self.limiter.is_full() && endpoint::is_item_path(request.uri().path()) {
            let kind = Endpoint::ITEMS.metrics_kind(request.method());
            return self.reject_overloaded(request, kind);
        }
        let header_flags = HeaderFlags::from_headers(request.headers());
        let id = self.request_ids.for_request(header_flags, request.headers());
        let (parts, body) = request.into_parts();
        let method = &parts.method;
        let path = || path::truncate(parts.uri.path());
        let id_text = || id.to_str().unwrap_or("?");
        let route = Endpoint::find(parts.uri.path());
        let endpoint = route.as_ref().map(|(endpoint, _)| *endpoint);
        let kind = endpoint.map_or(EndpointKind::UNKNOWN, |endpoint| endpoint.metrics_kind(method));
        // Use an error-level span, so that the request id appears under any log filter. Skip the
        // span for item requests unless debug logging is on: they are the hot path and log nothing
        // while running.
        let is_item = endpoint.is_some_and(Endpoint::is_item);
        let span = if is_item && !tracing::enabled!(tracing::Level::DEBUG) {
            tracing::Span::none()
        } else {
            tracing::error_span!("request", id = %id_text(), %method, path = %path())
        };
        let has_category =
            |category| endpoint.is_some_and(|endpoint| endpoint.category == category);
        self.metrics.request_started();
        let mut metrics_guard = RequestMetricsGuard {
            metrics: &self.metrics,
            kind,
            stopwatch: Stopwatch::start(),
            outcome: None,
        };
        let keys_not_synced = self.access_control.mode == AuthMode::Enforce
            && !self.is_starting
            && has_category(EndpointCategory::Items)
            && !self.access_control.keys_are_synced(&self.node, &*self.clock)
            && !Box::pin(self.access_control.wait_for_key_sync(&self.node, &*self.clock)).await;
        let caller = self.access_control.authenticate(
            header_flags,
            &parts.headers,
            &self.node,
            &self.metrics,
            &*self.clock,
        );
        let caller = caller.with_remote_addr(remote_addr).with_keys_not_synced(keys_not_synced);
        let browser_policy = &self.access_control.browser_policy;
        let cors_origin = browser_policy.allowed_origin(header_flags, &parts.headers);
        let reply = if cors_origin.is_some() && cors::is_preflight(&parts) {
            Some(Box::new(cors::preflight_response()))
        } else {
            self.check_access(&caller, header_flags, &parts, route.as_ref())
        };
        let mut response = match (reply, &route) {
            (Some(reply), _) => {
                RequestBody::new(header_flags, body).discard();
                reply.map(ResponseBody::from)
            }
            (None, Some((_, path_params))) if is_item && span.is_none() => {
                let kind = &mut metrics_guard.kind;
                self.dispatch_item(path_params, &parts, header_flags, body, &caller, kind).await
            }
            // Box the large future of the general request handler, so that its size does not
            // inflate the future of every item request.
            (None, _) => {
                let kind = &mut metrics_guard.kind;
                let reply = self.dispatch(route, &parts, header_flags, body, &caller, kind);
                Box::pin(reply.instrument(span.clone())).await
            }
        };
        // Probes and metrics must work on an overloaded node.
        if response.body().size_hint().lower() > held_bytes::SMALL_BYTES
            && !has_category(EndpointCategory::Health)
        {
            self.hold_response(&parts, &mut response);
        }
        let status = response.status();
        let code = response.extensions().get::<ProblemCode>().map_or("", |code| code.0);
        metrics_guard.outcome = Some((status.as_u16(), code));
        span.in_scope(|| {
            // Do not log failed health probes, or peer connections to a non-participating node
            // (logged once elsewhere). Overload rejections are logged in aggregate, once a second.
            let should_log = status.is_server_error() && !has_category(EndpointCategory::Health);
            if should_log && code != OVERLOADED_CODE {
                let status = status.as_u16();
                if span.is_none() {
                    let (id, path) = (id_text(), path());
                    tracing::warn!(%id, %method, %path, status, code, "answered");
                } else {
                    tracing::warn!(status, code, "answered");
                }
            } else {
                tracing::debug!(status = status.as_u16(), code, "answered");
            }
        });
        if code == OVERLOADED_CODE {
            log_overload();
        }
        // Log authentication and authorization failures. The DynamoDB API reports them as status
        // 400, so recognize those by the reason attached to the error code.
        if status.is_client_error()
            && let Some(problem_code) = response.extensions().get::<ProblemCode>()
            && (access::is_access_error(status) || problem_code.1.is_some())
        {
            let signer =
                response.extensions().get().map(|identity| caller.with_identity(*identity));
            signer.as_ref().unwrap_or(&caller).log_rejection(&parts, &id, problem_code);
        }
        // Warn about unknown `Kinfold-*` headers, except in peer handshakes, which use additional
        // ones.
        let is_peer = endpoint.is_some_and(Endpoint::is_peer);
        if header_flags.has(HeaderFlags::UNKNOWN) && !is_peer {
            log_unknown_header(&parts);
            response.headers_mut().append(headers::WARNING, UNKNOWN_HEADER_WARNING);
        }
        let response_headers = response.headers_mut();
        response_headers.insert(headers::REQUEST_ID, id);
        response_headers.entry(CACHE_CONTROL).or_insert(NO_STORE);
        // Add `X-Content-Type-Options: nosniff`, except to 204 responses and peer handshakes, which
        // do not need it.
        if status != StatusCode::NO_CONTENT && !is_peer {
            response_headers.insert(X_CONTENT_TYPE_OPTIONS, headers::NO_SNIFFING);
        }
        browser_policy.add_headers(cors_origin, response_headers);
        if status == StatusCode::TOO_MANY_REQUESTS {
            // Record the request's metrics before delaying the 429 response, so that the request
            // does not count as in flight during the delay.
            drop(metrics_guard);
            Box::pin(tokio::time::sleep(THROTTLED_RESPONSE_DELAY)).await;
        }
        response
    }

    /// Runs the cross-origin and permission checks. Returns the rejection, or `None` if they pass.
    fn check_access(
        &self,
        caller: &Caller<'_>,
        header_flags: HeaderFlags,
        parts: &Parts,
        route: Option<&(&Endpoint, PathSegments<'_>)>,
    ) -> Option<Box<Response<Body>>> {
        let reject = |problem: Problem| Some(Box::new(self.problem_response(parts, problem)));
        if let Err(problem) = self.access_control.browser_policy.check(header_flags, parts) {
            return reject(problem);
        }
        if let Some(response) = self.startup_rejection(parts, route.map(|(endpoint, _)| *endpoint))
        {
            return Some(response);
        }
        let authorization_result = match route {
            Some((endpoint, path_params)) => {
                endpoint.permission.check(caller, &parts.method, path_params)
            }
            None => caller.require_authenticated(),
        };
        authorization_result.err().and_then(reject)
    }

    /// Handles a request on a connection that exceeds the connection limit. Peers and health checks
    /// are served, and other clients get an overload error. Only peer connections stay open.
    pub async fn handle_over_connection_limit(
        &self,
        request: Request<Incoming>,
        remote_addr: Option<SocketAddr>,
    ) -> Response<ResponseBody> {
        let endpoint = Endpoint::find(request.uri().path()).map(|(endpoint, _)| endpoint);
        let mut response = match endpoint {
            Some(endpoint) if endpoint.is_peer() => return self.handle(request, remote_addr).await,
            Some(endpoint) if endpoint.category == EndpointCategory::Health => {
                self.handle(request, remote_addr).await
            }
            _ => {
                let kind = Self::metrics_kind(request.uri().path(), request.method());
                self.reject_overloaded(request, kind)
            }
        };
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        response
    }

    /// Returns the metrics label for a request.
    fn metrics_kind(path: &str, method: &Method) -> EndpointKind {
        let route = Endpoint::find(path);
        route.map_or(EndpointKind::UNKNOWN, |(endpoint, _)| endpoint.metrics_kind(method))
    }

    /// Sheds a request with a prebuilt overload response, without further parsing.
    fn reject_overloaded(
        &self,
        request: Request<Incoming>,
        kind: EndpointKind,
    ) -> Response<ResponseBody> {
        self.reject_unread(request, |parts| {
            self.metrics.request_rejected(kind, OVERLOADED_CODE);
            log_overload();
            let is_write = !matches!(parts.method, Method::GET | Method::HEAD);
            match self.dynamodb_for(parts.uri.path()) {
                Some(dynamodb) => dynamodb.reject(overloaded_problem()),
                None => self.overloaded_responses[usize::from(is_write)].clone(),
            }
        })
    }

    /// Responds with a rejection that an allowed page can read, and discards the request's body. Such a
    /// page's preflight succeeds, because a browser would hide its failure as a network error.
    fn reject_unread(
        &self,
        request: Request<Incoming>,
        rejection: impl FnOnce(&Parts) -> Response<Body>,
    ) -> Response<ResponseBody> {
        let header_flags = HeaderFlags::from_headers(request.headers());
        let id = self.request_ids.for_request(header_flags, request.headers());
        let (parts, body) = request.into_parts();
        RequestBody::new(header_flags, body).discard();
        let browser_policy = &self.access_control.browser_policy;
        let cors_origin = browser_policy.allowed_origin(header_flags, &parts.headers);
        let mut response = if cors_origin.is_some() && cors::is_preflight(&parts) {
            cors::preflight_response()
        } else {
            rejection(&parts)
        };
        response.headers_mut().insert(headers::REQUEST_ID, id);
        browser_policy.add_headers(cors_origin, response.headers_mut());
        response.map(ResponseBody::from)
    }
}

fn log_overload() {
    tracing::warn!("overloaded: requests were rejected");
}

/// Logs the first unknown `Kinfold-*` header of a request.
fn log_unknown_header(parts: &Parts) {
    let mut names = parts.headers.keys().map(HeaderName::as_str);
    let header = names.find(|name| headers::is_unknown_kinfold_header(name));
    tracing::warn!(
        header = path::truncate(header.unwrap_or("?")),
        "a client sent an unknown header; is it a misspelt Kinfold-Context?"
    );
}

/// Returns the error for a request that is rejected by load shedding.
fn overloaded_problem() -> Problem {
    Problem::new(
        ErrorCode::Overloaded,
        "this node is at capacity; nothing was done; retry shortly or on another node",
    )
}

/// Builds a response with a JSON body.
pub fn json_response(status: StatusCode, document: &impl serde::Serialize) -> Response<Body> {
    let text = serde_json::to_string(document);
    let mut text = text.expect("all map keys are strings");
    text.push('\n');
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
