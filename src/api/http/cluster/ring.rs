//! `/v1/cluster/ring`: the assignment of partitions and items to nodes.

use std::future::ready;
use std::sync::Arc;

use hyper::StatusCode;
use kinfold_cluster::access::Action;
use kinfold_node::Node;
use kinfold_protocol::message::Rejection;
use schemars::JsonSchema;
use serde::Serialize;

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::lookup_errors::no_such_table;
use crate::problem::Problem;
use crate::query::Query;
use crate::{ApiRequest, ApiResult, path};

impl Endpoint {
    /// Returns the assignment of partitions to nodes. Any authenticated client may read it, to
    /// route its requests.
    pub const RING: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Authenticated,
        metric_label: "cluster",
        handler: Handler::Function(|api, _, request| buffered(ready(get_ring(&api.node, request)))),
        paths: &[(
            "/v1/cluster/ring",
            r#"{
  "get": {
    "tags": ["cluster"], "operationId": "getRing", "summary": "Show partition ownership",
    "responses": {
      "200": {
        "description": "As seen from this node.", "content": {"application/json": "WholeRing"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "413": "`too_large`"
    }
  }
}"#,
        )],
    };
}

/// The assignment of partitions to nodes.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "WholeRing")]
pub struct Ring {
    /// The responding node.
    node: Arc<str>,
    /// The id of the cluster.
    cluster: Option<String>,
    /// The version of the layout that reads use.
    layout: u64,
    /// A power of two. An item's partition is the first log2(partitions) bits of the MD5 of its
    /// table's name, a zero byte and its partition key.
    partitions: usize,
    nodes: Vec<RingNode>,
    /// For each partition its primaries, by index in `nodes`, the preferred one first.
    owners: Vec<Vec<u32>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct RingNode {
    node: Arc<str>,
    address: Arc<str>,
}

/// Handles `GET /v1/cluster/ring`. Clients use the ring to send requests directly to a primary and
/// avoid a forwarding hop.
fn get_ring(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let view = node.cluster.partition_map_view().ok_or_else(no_layout_error)?;
    let document = Ring {
        node: view.node,
        cluster: view.cluster,
        layout: view.layout_version,
        partitions: view.primaries.len(),
        nodes: view.nodes.into_iter().map(|(node, address)| RingNode { node, address }).collect(),
        owners: view.primaries,
    };
    Ok(crate::json_response(StatusCode::OK, &document))
}

fn no_layout_error() -> Problem {
    Rejection::NotReady("no layout is known yet; see GET /readyz".to_owned()).into()
}

impl Endpoint {
    /// Returns the preference list of an item.
    pub const PLACEMENT: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Table(Action::Observe),
        metric_label: "cluster",
        handler: Handler::Function(|api, path_params, request| {
            buffered(ready(get_placement(&api.node, path_params[0], path_params[1], request)))
        }),
        paths: &[(
            "/v1/cluster/ring/{table}/{partition_key}",
            r#"{
  "get": {
    "tags": ["cluster"], "operationId": "getPlacement", "summary": "Locate an item's replicas",
    "responses": {
      "200": {
        "description": "As seen from this node.", "content": {"application/json": "Ring"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "413": "`too_large`"
    }
  }
}"#,
        )],
    };
}

/// The nodes that are responsible for a partition key.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Ring")]
pub struct Placement {
    table: String,
    #[schemars(pattern("^[0-9a-f]{32}$"))]
    position: String,
    partition: u32,
    preference_list: Vec<Replica>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Replica {
    node: Arc<str>,
    address: Arc<str>,
    up: bool,
    primary: bool,
}

/// Handles `GET /v1/cluster/ring/{table}/{partition_key}`, which lists the nodes responsible for a
/// key. The item need not exist.
fn get_placement(
    node: &Node,
    table: &str,
    partition_key: &str,
    request: &ApiRequest<'_>,
) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let table = path::decode_string(table)?
        .filter(|name| node.tables().contains_key(name.as_str()))
        .ok_or_else(|| no_such_table(node))?;
    let key = path::partition_key(partition_key)?;
    let view = node.cluster.ring_view(&table, &key).ok_or_else(no_layout_error)?;
    let replicas = view.preference_list.into_iter().map(|replica| Replica {
        node: replica.node,
        address: replica.address,
        up: replica.is_up,
        primary: replica.is_primary,
    });
    let document = Placement {
        table,
        position: view.position.to_string(),
        partition: view.partition.0,
        preference_list: replicas.collect(),
    };
    Ok(crate::json_response(StatusCode::OK, &document))
}
