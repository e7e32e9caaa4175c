//! The monitoring endpoints `/healthz`, `/readyz` and `/metrics`.

use std::future::ready;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue};

use super::access::Right;
use super::endpoint::{About, Endpoint, Handler, READ, whole};
use super::problem::{Code, Problem};
use super::query::Query;
use super::{Answer, Body, Call, accept};
use crate::metrics::plain;
use crate::node::Node;
use crate::protocol::access::{Action, Scope};

fn check(call: &Call<'_>) -> Result<(), Problem> {
    Query::parse(call.parts.uri.query(), &[]).map(drop)
}

fn fixed(content_type: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Full::new(body.into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

impl Endpoint {
    /// The liveness probe.
    pub const HEALTH: Self = Endpoint {
        methods: READ,
        about: About::Life,
        right: Right::None,
        metric: "health",
        handler: Handler::Call(|_, _, call| whole(ready(alive(call)))),
        paths: &[(
            "/healthz",
            r#"{
  "get": {
    "tags": ["node"], "operationId": "getHealth", "summary": "Whether the process lives",
    "responses": {
      "200": {"description": "It does.", "content": {"text/plain": {"type": "string"}}},
      "400": "BadRequest"
    }
  }
}"#,
        )],
    };
}

/// Returns 200 whenever the process is running, regardless of its state.
fn alive(call: &Call<'_>) -> Answer {
    check(call)?;
    Ok(fixed("text/plain; charset=utf-8", "ok\n"))
}

impl Endpoint {
    /// The readiness probe.
    pub const READY: Self = Endpoint {
        methods: READ,
        about: About::Life,
        right: Right::None,
        metric: "health",
        handler: Handler::Call(|api, _, call| whole(ready(ready_to_serve(&api.service, call)))),
        paths: &[(
            "/readyz",
            r#"{
  "get": {
    "tags": ["node"], "operationId": "getReadiness", "summary": "Whether the node serves",
    "responses": {
      "200": {"description": "It does.", "content": {"text/plain": {"type": "string"}}},
      "400": "BadRequest", "503": "Unavailable"
    }
  }
}"#,
        )],
    };
}

/// Returns 200 if the node is ready for traffic, and otherwise 503 `not_ready` with the reason.
fn ready_to_serve(service: &Node, call: &Call<'_>) -> Answer {
    check(call)?;
    if call.caller.is_shut_out() {
        return Err(Problem::new(
            Code::NotReady,
            "this node has heard no other one since it started, or for longer than access.stale_after",
        ));
    }
    service.invitation().map_err(|reason| {
        // The reason may reveal internal addresses, so it requires the `observe` permission.
        match call.caller.is_allowed(Action::Observe, Scope::Everything) {
            true => Problem::new(Code::NotReady, reason),
            false => Problem::new(
                Code::NotReady,
                "this node is not ready; a key that may observe is told why",
            ),
        }
    })?;
    Ok(fixed("text/plain; charset=utf-8", "ready\n"))
}

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PLAIN_METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

impl Endpoint {
    /// The Prometheus scrape endpoint.
    pub const METRICS: Self = Endpoint {
        methods: READ,
        about: About::Life,
        right: Right::Everything(Action::Observe),
        metric: "health",
        handler: Handler::Call(|api, _, call| whole(ready(metrics(&api.service, call)))),
        paths: &[(
            "/metrics",
            r#"{
  "get": {
    "tags": ["node"], "operationId": "getMetrics", "summary": "Figures for Prometheus",
    "responses": {
      "200": {
        "description": [
          "OpenMetrics text, or Prometheus's older format where `Accept` asks for",
          "`text/plain`."
        ],
        "content": {
          "application/openmetrics-text": {"type": "string"}, "text/plain": {"type": "string"}
        }
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden"
    }
  }
}"#,
        )],
    };
}

/// Returns the node's metrics in OpenMetrics format, or in the Prometheus text format if the client
/// prefers `text/plain`.
fn metrics(service: &Node, call: &Call<'_>) -> Answer {
    check(call)?;
    let text = service.metrics_text();
    let offered = [OPEN_METRICS, PLAIN_METRICS];
    Ok(match accept::best(&call.parts.headers, &offered) {
        Some(PLAIN_METRICS) => fixed(PLAIN_METRICS, plain::of(&text)),
        _ => fixed(OPEN_METRICS, text),
    })
}
