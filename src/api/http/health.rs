//! The monitoring endpoints `/healthz`, `/readyz` and `/metrics`.

use std::future::ready;

use kinfold_cluster::access::{Action, Scope};
use kinfold_node::Node;
use kinfold_node::metrics::legacy_format;

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::response_body::ok_response;
use crate::{ApiRequest, ApiResult, accept};

fn reject_query_params(request: &ApiRequest<'_>) -> Result<(), Problem> {
    Query::parse(request.parts.uri.query(), &[]).map(drop)
}

impl Endpoint {
    /// The liveness probe.
    pub const HEALTH: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Health,
        permission: RequiredPermission::None,
        metric_label: "health",
        handler: Handler::Function(|_, _, request| buffered(ready(liveness(request)))),
        paths: &[(
            "/healthz",
            r#"{
  "get": {
    "tags": ["node"], "operationId": "getHealth", "summary": "Liveness check",
    "responses": {
      "200": {"description": "The node is alive.", "content": {"text/plain": {"type": "string"}}},
      "400": "BadRequest"
    }
  }
}"#,
        )],
    };
}

/// Returns 200 whenever the process is running, regardless of its state.
fn liveness(request: &ApiRequest<'_>) -> ApiResult {
    reject_query_params(request)?;
    Ok(ok_response("text/plain; charset=utf-8", "ok\n".into()))
}

impl Endpoint {
    /// The readiness probe.
    pub const READY: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Health,
        permission: RequiredPermission::None,
        metric_label: "health",
        handler: Handler::Function(|api, _, request| {
            buffered(ready(readiness(&api.node, request)))
        }),
        paths: &[(
            "/readyz",
            r#"{
  "get": {
    "tags": ["node"], "operationId": "getReadiness", "summary": "Readiness check",
    "responses": {
      "200": {"description": "The node is ready.", "content": {"text/plain": {"type": "string"}}},
      "400": "BadRequest", "503": "Unavailable"
    }
  }
}"#,
        )],
    };
}

/// Returns 200 if the node is ready for traffic, and otherwise 503 `not_ready` with the reason.
fn readiness(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    reject_query_params(request)?;
    if request.caller.rejects_all_keys() {
        return Err(Problem::new(
            ErrorCode::NotReady,
            "no peer contact since startup or for longer than access.stale_after",
        ));
    }
    node.readiness.check_for_load_balancer().map_err(|reason| {
        // Show why the node is not ready only to callers with the `observe` permission: the reason
        // may reveal internal addresses.
        if request.caller.is_allowed(Action::Observe, Scope::Cluster) {
            Problem::new(ErrorCode::NotReady, reason)
        } else {
            Problem::new(
                ErrorCode::NotReady,
                "this node is not ready; its log says why, and so does this route with an access key that has the observe permission",
            )
        }
    })?;
    Ok(ok_response("text/plain; charset=utf-8", "ready\n".into()))
}

const OPENMETRICS_MEDIA_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS_MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

impl Endpoint {
    /// The Prometheus scrape endpoint.
    pub const METRICS: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Health,
        permission: RequiredPermission::Global(Action::Observe),
        metric_label: "health",
        handler: Handler::Function(|api, _, request| buffered(ready(metrics(&api.node, request)))),
        paths: &[(
            "/metrics",
            r#"{
  "get": {
    "tags": ["node"], "operationId": "getMetrics", "summary": "Prometheus metrics",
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
fn metrics(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    reject_query_params(request)?;
    let text = node.exporter.render();
    let offered_types = [OPENMETRICS_MEDIA_TYPE, PROMETHEUS_MEDIA_TYPE];
    Ok(match accept::best_match(&request.parts.headers, &offered_types) {
        Some(PROMETHEUS_MEDIA_TYPE) => {
            ok_response(PROMETHEUS_MEDIA_TYPE, legacy_format::from_open_metrics(&text).into())
        }
        _ => ok_response(OPENMETRICS_MEDIA_TYPE, text.into()),
    })
}
