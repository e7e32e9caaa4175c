//! `/v1/cluster`: cluster status and membership operations.
//!
//! In the status, `strays` is the number of misplaced items, which the responding node stores but
//! is not a primary for. `transfers` gives the source and progress of each inbound data transfer.

mod recover;
mod storage;
mod strict;
mod warnings;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, StatusCode};
use kinfold_cluster::access::Action;
use kinfold_cluster::config_file::Difference;
use kinfold_cluster::membership::RemoveError;
use kinfold_node::{AdminError, MemberView, Node, TransferView};
use kinfold_protocol::format;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::storage_reports::StorageReportRequest;
use serde_json::{Value, json};

use crate::access::{RequiredPermission, audit};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::lookup_errors::no_such_table;
use crate::problem::Problem;
use crate::query::Query;
use crate::reconcilers::violations::Violations;
use crate::{Api, ApiRequest, ApiResult, path};

/// Time for a peer to report its config drift and storage. A hung peer delays the status by this much, until it
/// is considered down.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

impl Endpoint {
    /// Returns the cluster status as seen by this node.
    pub const CLUSTER: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Observe),
        metric_label: "cluster",
        handler: Handler::Function(|api, _, request| buffered(get_cluster_status(api, request))),
        paths: &[(
            "/v1/cluster",
            r#"{
  "get": {
    "tags": ["cluster"], "operationId": "getCluster", "summary": "Show the cluster",
    "responses": {
      "200": {
        "description": "As seen from this node.", "content": {"application/json": "Cluster"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden"
    }
  },
  "schemas": {
    "Cluster": {
      "type": "object",
      "properties": {
        "node": {"type": "string"},
        "cluster": {
          "type": ["string", "null"],
          "description": "The cluster's id, assigned at bootstrap."
        },
        "oldest_release": {
          "type": "object",
          "description": "The oldest release that a member can run. `feature` is always null.",
          "properties": {"release": {"type": "string"}, "feature": {"type": ["string", "null"]}},
          "required": ["release", "feature"]
        },
        "upgrade_waits_for": {
          "type": "array", "items": {"type": "string"},
          "description": "Present until an upgrade is complete: the members that are down or run an older release."
        },
        "warnings": {
          "type": "array", "items": {"type": "string"},
          "description": [
            "Present if repairs keep failing, `n` is changing, `w` cannot be met, a replication",
            "has failed, or a reachable member has lost data, has a full or failing disk or a corrupt",
            "file, or lacks its index."
          ]
        },
        "data_loss": {
          "type": "array", "items": {"$ref": "DataLoss"},
          "description": "Present until the losses of the reachable members are acknowledged."
        },
        "config_drift": {
          "type": "array",
          "description": "Present if a reachable member's config file differs from the cluster.",
          "items": {
            "type": "object",
            "properties": {
              "node": {"type": "string"},
              "count": {"type": "integer", "description": "How many differences there are."},
              "differences": {
                "type": "array", "description": "The first 100, with both values as text.",
                "items": {
                  "type": "object",
                  "properties": {
                    "key": {"type": "string"}, "file": {"type": "string"},
                    "cluster": {"type": "string"}
                  },
                  "required": ["key", "file", "cluster"]
                }
              }
            },
            "required": ["node", "count", "differences"]
          }
        },
        "partitions": {"type": "integer", "description": "How many partitions the ring has."},
        "layout_version": {"type": "integer"},
        "layout_read": {
          "type": "integer",
          "description": [
            "The version that reads use; less than `layout_version` while data moves."
          ]
        },
        "members": {
          "type": "array",
          "items": {
            "type": "object",
            "properties": {
              "node": {"type": "string"}, "address": {"type": "string"},
              "release": {
                "type": "string", "description": "The release that the member runs, like `0.2`"
              },
              "status": {"type": "string", "enum": ["joining", "up", "leaving", "removed"]},
              "disk": {"type": "string", "enum": ["fine", "full", "read_errors"]},
              "up": {"type": "boolean"}, "zone": {"type": "string"},
              "weight": {"type": "number"}, "partitions": {"type": "integer"},
              "hints": {"type": "integer"}, "clock_offset_us": {"type": ["integer", "null"]},
              "access": {
                "type": "string", "enum": ["off", "warn", "enforce"],
                "description": "How the member handles unauthenticated requests."
              },
              "secrets": {
                "type": "array", "items": {"type": "string"},
                "description": [
                  "Fingerprints of the member's secrets, starting with the active one."
                ]
              }
            }
          }
        },
        "under_replicated": {"type": "integer"}, "strays": {"type": "integer"},
        "transfers": {
          "type": "array", "description": "The data being transferred to this node.",
          "items": {
            "type": "object",
            "properties": {
              "from": {"type": "string"}, "to": {"type": "string"},
              "partitions_done": {"type": "integer"}, "partitions": {"type": "integer"}
            }
          }
        },
        "strict": {
          "type": "object",
          "description": "Cluster-wide health of strict tables, if there are any.",
          "properties": {
            "says": {
              "type": "array", "items": {"type": "string"},
              "description": "Descriptions of current problems; empty when healthy."
            },
            "unwritable": {"$ref": "Lacking"}, "under_replicated": {"$ref": "Lacking"}
          },
          "required": ["says", "unwritable", "under_replicated"]
        }
      },
      "required": [
        "node", "layout_version", "layout_read", "members", "under_replicated", "strays",
        "transfers"
      ]
    },
    "DataLoss": {
      "type": "object", "description": "Data of which a node has lost the last copy.",
      "properties": {
        "node": {"type": "string"},
        "count": {"type": "integer", "description": "Items deleted because every copy was corrupt."},
        "items": {
          "type": "array", "description": "Of the first 100, those that the caller may read.",
          "items": {
            "type": "object",
            "properties": {
              "table": {"type": "string"}, "partition_key": {"type": "string"},
              "partition_key_base64": {"type": "string"}, "sort_key": {"type": "string"},
              "sort_key_base64": {"type": "string"}
            },
            "required": ["table"]
          }
        },
        "tables": {
          "type": "array", "items": {"type": "string"},
          "description": "Tables that may have lost further items, whose keys are unknown."
        },
        "unknown": {"type": "boolean", "description": "Whether any table may be affected."},
        "certain": {
          "type": "boolean",
          "description": "False if replicas remain, which may lack only the latest writes."
        }
      },
      "required": ["node", "count", "items", "tables", "unknown"]
    },
    "Lacking": {
      "type": "object",
      "description": [
        "Partitions of strict tables that lack replicas: `missing` nodes are down, `empty` ones are",
        "being rebuilt or have lost their data. The other lists name nodes that are up but degraded."
      ],
      "properties": {
        "partitions": {"type": "array", "items": {"type": "integer"}},
        "missing": {"type": "array", "items": {"type": "string"}},
        "empty": {"type": "array", "items": {"type": "string"}},
        "lagging": {"type": "array", "items": {"type": "string"}},
        "disk_full": {"type": "array", "items": {"type": "string"}},
        "stalled": {"type": "array", "items": {"type": "string"}},
        "failing": {"type": "array", "items": {"type": "string"}}
      },
      "required": ["partitions", "missing", "empty"]
    }
  }
}"#,
        )],
    };
}

/// Handles `GET /v1/cluster`.
async fn get_cluster_status(api: &Api, request: &ApiRequest<'_>) -> ApiResult {
    let node = &api.node;
    Query::parse(request.parts.uri.query(), &[])?;
    let storage = node
        .diagnostics
        .storage_reports(StorageReportRequest { acknowledge: false }, REPORT_TIMEOUT);
    let violations = Violations::collect(node, Vec::new());
    let (strict, config_drift, (storage, _), violations) =
        tokio::join!(node.diagnostics.strict_status(), config_drift(node), storage, violations);
    let view = node.cluster.view();
    let members: Vec<Value> = view.members.iter().map(member_to_json).collect();
    let transfers: Vec<Value> = view.transfers.iter().map(transfer_to_json).collect();
    let mut document = json!({
            "node": view.node.as_ref(),
            "cluster": view.cluster,
            "partitions": node.cluster.partition_count(),
            "layout_version": view.layout_version,
            "layout_read": view.read_layout_version,
            "members": members,
            "under_replicated": view.under_replicated_partitions,
            "strays": view.misplaced_items,
            "transfers": transfers,
    });
    let release = format::release_name(node.catalog().min_format_version());
    document["oldest_release"] = json!({"release": release, "feature": null});
    if let Some(members) = node.cluster.pending_upgrade() {
        document["upgrade_waits_for"] = json!(members);
    }
    let is_changing_n = node.tables().values().any(|table| table.replicas.is_changing());
    let is_layout_changing = view.read_layout_version != view.layout_version;
    let mut warnings = storage::disk_warnings(&view.members, is_layout_changing);
    if is_layout_changing || is_changing_n {
        warnings.extend(storage::blocked_transfer_warnings(&view.members, &storage));
    }
    warnings.extend(storage::warnings(node, request, &storage));
    warnings.extend(warnings::status_warnings(node, view.members.len()));
    warnings.extend(api.replicator.failure_warnings(node));
    warnings.extend(violations.warnings(node, None));
    if !warnings.is_empty() {
        document["warnings"] = json!(warnings);
    }
    let data_loss = storage::losses_to_json(node, request, &storage);
    if !data_loss.is_empty() {
        document["data_loss"] = json!(data_loss);
    }
    if !config_drift.is_empty() {
        document["config_drift"] = json!(config_drift);
    }
    if let Some(strict) = strict {
        document["strict"] = strict::status_to_json(&strict);
    }
    Ok(crate::json_response(StatusCode::OK, &document))
}

/// Lists the reachable members whose config file differs from the cluster.
async fn config_drift(node: &Node) -> Vec<Value> {
    let (reports, _) = node.diagnostics.config_reports(REPORT_TIMEOUT).await;
    let drifting = reports.iter().filter(|(_, report)| report.difference_count > 0);
    let entries = drifting.map(|(node, report)| {
        let differences: Vec<Value> = report.differences.iter().map(Difference::to_json).collect();
        json!({"node": node, "count": report.difference_count, "differences": differences})
    });
    entries.collect()
}

fn transfer_to_json(transfer: &TransferView) -> Value {
    json!({
        "from": transfer.from.as_ref(),
        "to": transfer.to.as_ref(),
        "partitions_done": transfer.partitions_done,
        "partitions": transfer.partition_count,
    })
}

fn member_to_json(member: &MemberView) -> Value {
    json!({
        "node": member.node.as_ref(),
        "address": member.address.as_ref(),
        "release": member.release,
        "status": member.status,
        "up": member.is_up,
        "disk": member.disk.as_str(),
        "zone": member.zone.as_ref(),
        "weight": member.weight,
        "partitions": member.partition_count,
        "hints": member.hint_count,
        "clock_offset_us": member.clock_offset_us,
        "access": member.security_status.mode,
        "secrets": member.security_status.fingerprints(),
    })
}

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
        "content": {
          "application/json": {
            "type": "object",
            "properties": {
              "node": {"type": "string"}, "status": {"const": "leaving"},
              "warnings": {
                "type": "array", "items": {"type": "string"},
                "description": "Tables that need more nodes than remain."
              }
            },
            "required": ["node", "status"]
          }
        }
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
        "content": {
          "application/json": {
            "type": "object",
            "properties": {"node": {"type": "string"}, "status": {"const": "up"}},
            "required": ["node", "status"]
          }
        }
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "503": "`not_ready`",
      "507": "`storage_full`"
    }
  }
}"#,
        )],
    };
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
        let document = json!({"node": node.name(), "status": "up"});
        return Ok(crate::json_response(StatusCode::OK, &document));
    }
    storage::check_space_to_leave(node).await?;
    // Compute the warnings before this node's status changes to leaving.
    let warnings = warnings::decommission_warnings(node);
    node.members.leave().await?;
    let change = format!("members: {} leaves", node.name());
    audit::record_change(request, node.name(), &change);
    let mut document = json!({"node": node.name(), "status": "leaving"});
    if !warnings.is_empty() {
        document["warnings"] = json!(warnings);
    }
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
        "content": {
          "application/json": {
            "type": "object",
            "properties": {
              "node": {"type": "string"}, "status": {"enum": ["drained", "serving"]},
              "was_drained": {"type": "boolean"}
            },
            "required": ["node", "status"]
          }
        }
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

/// Handles `/v1/cluster/drain`. POST directs clients to other nodes, while this node still serves
/// any requests that arrive. DELETE or a restart ends the drain.
fn drain(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let is_draining = request.parts.method == Method::POST;
    let was_draining = node.readiness.set_drained(is_draining);
    let status = if is_draining { "drained" } else { "serving" };
    let change = format!("members: {} is {status}", node.name());
    audit::record_change(request, node.name(), &change);
    let document = json!({"node": node.name(), "status": status, "was_drained": was_draining});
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
        "content": {
          "application/json": {
            "type": "object",
            "properties": {"node": {"type": "string"}, "status": {"const": "removed"}},
            "required": ["node", "status"]
          }
        }
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_member`", "409": "`member_is_up`", "503": "`not_ready`"
    }
  }
}"#,
        )],
    };
}

/// Handles `DELETE /v1/cluster/members/{node}`, which removes a dead member immediately.
async fn remove_member(node: &Node, member: &str, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let not_found = || Problem::from(AdminError::Remove(RemoveError::UnknownNode));
    let member = path::decode_string(member)?.ok_or_else(not_found)?;
    let name = node.members.remove(&member).await?;
    audit::record_change(request, node.name(), &format!("members: {name} is removed"));
    let document = json!({"node": name, "status": "removed"});
    Ok(crate::json_response(StatusCode::ACCEPTED, &document))
}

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
  },
  "schemas": {
    "WholeRing": {
      "type": "object",
      "properties": {
        "node": {"type": "string", "description": "The responding node."},
        "cluster": {"type": "string", "description": "The id of the cluster."},
        "layout": {
          "type": "integer", "description": "The version of the layout that reads use."
        },
        "partitions": {
          "type": "integer",
          "description": [
            "A power of two. An item's partition is the first log2(partitions) bits of the MD5 of",
            "its table's name, a zero byte and its partition key."
          ]
        },
        "nodes": {
          "type": "array",
          "items": {
            "type": "object",
            "properties": {"node": {"type": "string"}, "address": {"type": "string"}},
            "required": ["node", "address"]
          }
        },
        "owners": {
          "type": "array",
          "description": [
            "For each partition its primaries, by index in `nodes`, the preferred one",
            "first."
          ],
          "items": {"type": "array", "items": {"type": "integer"}}
        }
      },
      "required": ["node", "layout", "partitions", "nodes", "owners"]
    }
  }
}"#,
        )],
    };
}

/// Handles `GET /v1/cluster/ring`. Clients use the ring to send requests directly to a primary and
/// avoid a forwarding hop.
fn get_ring(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let view = node.cluster.partition_map_view().ok_or_else(no_layout_error)?;
    let node_to_json =
        |(name, address): &(Arc<str>, Arc<str>)| json!({"node": **name, "address": **address});
    let nodes: Vec<Value> = view.nodes.iter().map(node_to_json).collect();
    Ok(crate::json_response(
        StatusCode::OK,
        &json!({
            "node": *view.node,
            "cluster": view.cluster,
            "layout": view.layout_version,
            "partitions": view.primaries.len(),
            "nodes": nodes,
            "owners": view.primaries,
        }),
    ))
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
  },
  "schemas": {
    "Ring": {
      "type": "object",
      "properties": {
        "table": {"type": "string"},
        "position": {"type": "string", "pattern": "^[0-9a-f]{32}$"},
        "partition": {"type": "integer"},
        "preference_list": {
          "type": "array",
          "items": {
            "type": "object",
            "properties": {
              "node": {"type": "string"}, "address": {"type": "string"},
              "up": {"type": "boolean"}, "primary": {"type": "boolean"}
            }
          }
        }
      },
      "required": ["table", "position", "partition", "preference_list"]
    }
  }
}"#,
        )],
    };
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
    let preference_list: Vec<Value> = view
        .preference_list
        .iter()
        .map(|replica| {
            json!({
                "node": replica.node.as_ref(),
                "address": replica.address.as_ref(),
                "up": replica.is_up,
                "primary": replica.is_primary,
            })
        })
        .collect();
    Ok(crate::json_response(
        StatusCode::OK,
        &json!({
            "table": table,
            "position": view.position.to_string(),
            "partition": view.partition.0,
            "preference_list": preference_list,
        }),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_json_includes_progress() {
        let actual = transfer_to_json(&TransferView {
            from: "a".into(),
            to: "b".into(),
            partitions_done: 3,
            partition_count: 4,
        });
        let expected = json!({"from": "a", "to": "b", "partitions_done": 3, "partitions": 4});
        assert_eq!(actual, expected);
    }
}
