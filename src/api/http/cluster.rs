//! `/v1/cluster`: membership operations. The submodules report the cluster's status and its ring.

mod recover;
mod ring;
mod status;
mod storage;
mod strict;
mod warnings;

use std::future::ready;
use std::time::Duration;

use hyper::{Method, StatusCode};
use kinfold_cluster::access::Action;
use kinfold_cluster::membership::RemoveError;
use kinfold_node::{AdminError, Node};
use schemars::JsonSchema;
use serde::Serialize;

pub(crate) use self::recover::Recovery;
pub(crate) use self::ring::{Placement, Ring};
pub(crate) use self::status::ClusterStatus;
pub(crate) use self::storage::AcknowledgedLosses;
use crate::access::{RequiredPermission, audit};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::problem::Problem;
use crate::query::Query;
use crate::{ApiRequest, ApiResult, path};

/// Time for a peer to report its config drift and storage. A hung peer delays the status by this much, until it
/// is considered down.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

impl Endpoint {
    /// Starts or stops decommissioning this node.
    pub const LEAVE: Self = Endpoint {
        methods: "POST, DELETE",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Operate),
        metric_label: "cluster",
        handler: Handler::Function(|api, _, request| buffered(leave(&api.node, request))),
        paths: &[(
            "/v1/cluster/leave",
            r#"{
  "post": {
    "tags": ["cluster"], "operationId": "leaveCluster",
    "summary": "Decommission this node",
    "responses": {
      "202": {
        "description": [
          "Durable and in progress: the node hands over its data, serves until that is",
          "done, and then returns `not_ready`."
        ],
        "content": {"application/json": "StartedLeave"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "409": "`last_member`",
      "503": "`not_ready`", "507": "`storage_full`"
    }
  },
  "delete": {
    "tags": ["cluster"], "operationId": "cancelLeave", "summary": "Cancel this node's decommission",
    "responses": {
      "200": {
        "description": "The node stays, and fetches any data that it has handed off.",
        "content": {"application/json": "CancelledLeave"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "503": "`not_ready`",
      "507": "`storage_full`"
    }
  }
}"#,
        )],
    };
}

/// A node whose decommission has started.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(crate) struct StartedLeave<'a> {
    node: &'a str,
    #[schemars(extend("const" = "leaving"))]
    status: &'static str,
    /// Tables that need more nodes than remain.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// A node whose decommission was cancelled.
#[derive(Serialize, JsonSchema)]
// Without descriptions, OpenAPI Generator keeps using one class for this and `RemovedMember`.
#[schemars(inline, description = "")]
pub(crate) struct CancelledLeave<'a> {
    node: &'a str,
    #[schemars(extend("const" = "up"))]
    status: &'static str,
}

/// Handles `/v1/cluster/leave`. A 202 response means that decommissioning has started, not that it has
/// finished.
async fn leave(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    if request.parts.method == Method::DELETE {
        let mut leaving = node.cluster.view().members;
        leaving.retain(|member| member.status == "leaving");
        if let Some(other) = leaving.first()
            && leaving.iter().all(|member| *member.node != *node.name())
        {
            return Err(Problem::bad_request(format_args!(
                "{} is not leaving, but {} is, so nothing was cancelled; run {}",
                node.name(),
                other.node,
                storage::cancel_command(other)
            )));
        }
        node.members.cancel_leave().await?;
        audit::record_change(request, node.name(), &format!("members: {} stays", node.name()));
        let document = CancelledLeave { node: node.name(), status: "up" };
        return Ok(crate::json_response(StatusCode::OK, &document));
    }
    storage::check_space_to_leave(node).await?;
    // Compute the warnings before this node's status changes to leaving.
    let warnings = warnings::decommission_warnings(node);
    node.members.leave().await?;
    let change = format!("members: {} leaves", node.name());
    audit::record_change(request, node.name(), &change);
    let document = StartedLeave { node: node.name(), status: "leaving", warnings };
    Ok(crate::json_response(StatusCode::ACCEPTED, &document))
}

impl Endpoint {
    /// Starts or stops draining client traffic from this node.
    pub const DRAIN: Self = Endpoint {
        methods: "POST, DELETE",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Operate),
        metric_label: "cluster",
        handler: Handler::Function(|api, _, request| buffered(ready(drain(&api.node, request)))),
        paths: &[(
            "/v1/cluster/drain",
            r#"{
  "post": {
    "tags": ["cluster"], "operationId": "drainNode",
    "summary": "Drain this node; requests that still arrive are served",
    "responses": {
      "200": {
        "description": "In effect until it is cancelled or the node restarts.",
        "content": {"application/json": "DrainStatus"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden"
    }
  },
  "delete": {
    "like": "post", "operationId": "endDrain", "summary": "Stop draining this node",
    "responses": {"200": {"description": "The node is no longer draining."}}
  }
}"#,
        )],
    };
}

/// Whether a node directs its clients to other nodes.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(crate) struct DrainStatus<'a> {
    node: &'a str,
    #[schemars(extend("enum" = ["drained", "serving"]))]
    status: &'static str,
    was_drained: bool,
}

/// Handles `/v1/cluster/drain`. POST directs clients to other nodes, while this node still serves
/// any requests that arrive. DELETE or a restart ends the drain.
fn drain(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let is_draining = request.parts.method == Method::POST;
    let was_draining = node.readiness.set_drained(is_draining);
    let status = if is_draining { "drained" } else { "serving" };
    let change = format!("members: {} is {status}", node.name());
    audit::record_change(request, node.name(), &change);
    let document = DrainStatus { node: node.name(), status, was_drained: was_draining };
    Ok(crate::json_response(StatusCode::OK, &document))
}

impl Endpoint {
    /// Removes a dead member from the cluster.
    pub const MEMBER: Self = Endpoint {
        methods: "DELETE",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Operate),
        metric_label: "cluster",
        handler: Handler::Function(|api, path_params, request| {
            buffered(remove_member(&api.node, path_params[0], request))
        }),
        paths: &[(
            "/v1/cluster/members/{node}",
            r#"{
  "delete": {
    "tags": ["cluster"], "operationId": "removeMember", "summary": "Remove a dead member",
    "responses": {
      "202": {
        "description": [
          "The removal is durable. Other nodes take over its partitions; it can rejoin only with an",
          "empty data directory."
        ],
        "content": {"application/json": "RemovedMember"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_member`", "409": "`member_is_up`", "503": "`not_ready`"
    }
  }
}"#,
        )],
    };
}

/// A member that was removed.
#[derive(Serialize, JsonSchema)]
#[schemars(inline, description = "")]
pub(crate) struct RemovedMember<'a> {
    node: &'a str,
    #[schemars(extend("const" = "removed"))]
    status: &'static str,
}

/// Handles `DELETE /v1/cluster/members/{node}`, which removes a dead member immediately.
async fn remove_member(node: &Node, member: &str, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let not_found = || Problem::from(AdminError::Remove(RemoveError::UnknownNode));
    let member = path::decode_string(member)?.ok_or_else(not_found)?;
    let name = node.members.remove(&member).await?;
    audit::record_change(request, node.name(), &format!("members: {name} is removed"));
    let document = RemovedMember { node: &name, status: "removed" };
    Ok(crate::json_response(StatusCode::ACCEPTED, &document))
}
