//! `POST /v1/cluster/recover`: forces a reconfiguration without permanently lost nodes.

use std::sync::Arc;

use hyper::StatusCode;
use kinfold_cluster::access::Action;
use kinfold_node::Node;
use schemars::JsonSchema;
use serde::Serialize;

use crate::access::{RequiredPermission, audit};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::problem::Problem;
use crate::query::Query;
use crate::{ApiRequest, ApiResult, json_response};

impl Endpoint {
    /// Removes permanently lost nodes, even if they formed a majority.
    pub const RECOVER: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Operate),
        metric_label: "cluster",
        handler: Handler::Function(|api, _, request| buffered(recover(&api.node, request))),
        paths: &[(
            "/v1/cluster/recover",
            r#"{
  "post": {
    "tags": ["cluster"], "operationId": "recoverCluster",
    "summary": "Recover from the permanent loss of nodes",
    "parameters": [
      {
        "name": "lost", "in": "query", "required": true, "schema": {"type": "string"},
        "description": [
          "Comma-separated names or ids. These nodes must stay stopped; all other members must be up."
        ]
      }
    ],
    "responses": {
      "200": {
        "description": [
          "The lost nodes are durably removed, and strict tables continue from the surviving",
          "replicas."
        ],
        "content": {"application/json": "Recovery"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_member`", "409": "`member_is_up`", "503": "`not_ready`"
    }
  }
}"#,
        )],
    };
}

/// The result of a recovery.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Recovery {
    lost: Vec<Arc<str>>,
    /// Partitions of strict tables that may have lost their latest writes.
    partitions: Vec<u32>,
    /// A human-readable summary.
    says: String,
}

/// Handles `POST /v1/cluster/recover?lost=a,b`.
async fn recover(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["lost"])?;
    let lost_nodes = query.get("lost").unwrap_or_default().split(',');
    let lost_nodes: Vec<&str> = lost_nodes.map(str::trim).filter(|name| !name.is_empty()).collect();
    if lost_nodes.is_empty() {
        return Err(Problem::bad_request(format_args!(
            "lost is missing: list the nodes that are permanently lost, like ?lost=a,b"
        )));
    }
    let recovery = node.members.recover(&lost_nodes).await?;
    let change = format!("members: {} are declared lost", recovery.lost_nodes.join(", "));
    audit::record_change(request, node.name(), &change);
    let says = super::strict::recovery_summary(&recovery.partitions);
    let document = Recovery { lost: recovery.lost_nodes, partitions: recovery.partitions, says };
    Ok(json_response(StatusCode::OK, &document))
}
