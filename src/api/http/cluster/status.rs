//! `GET /v1/cluster`: the cluster's status, as the responding node sees it.

use std::sync::Arc;

use hyper::StatusCode;
use kinfold_cluster::access::{Action, AuthMode};
use kinfold_node::{MemberView, Node, TransferView};
use kinfold_protocol::format;
use kinfold_protocol::storage_reports::StorageReportRequest;
use schemars::JsonSchema;
use serde::Serialize;

use super::{REPORT_TIMEOUT, storage, strict, warnings};
use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::query::Query;
use crate::reconcilers::violations::Violations;
use crate::{Api, ApiRequest, ApiResult};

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
  }
}"#,
        )],
    };
}

/// The cluster's status, as one node sees it.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Cluster")]
pub struct ClusterStatus {
    node: Arc<str>,
    /// The cluster's id, assigned at bootstrap.
    cluster: Option<String>,
    oldest_release: OldestRelease,
    /// Present until an upgrade is complete: the members that are down or run an older release.
    #[serde(skip_serializing_if = "Option::is_none")]
    upgrade_waits_for: Option<Vec<Arc<str>>>,
    /// Present if repairs keep failing, `n` is changing, `w` cannot be met, a replication has
    /// failed, or a reachable member has lost data, has a full or failing disk or a corrupt file,
    /// or lacks its index.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    /// Present until the losses are acknowledged.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    data_loss: Vec<storage::LossJson>,
    /// Present if a reachable member's config file differs from the cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    config_drift: Vec<ConfigDrift>,
    /// How many partitions the ring has.
    partitions: u32,
    layout_version: u64,
    /// The version that reads use; less than `layout_version` while data moves.
    layout_read: u64,
    members: Vec<Member>,
    under_replicated: u64,
    /// The number of items that this node stores but is not a primary for.
    strays: u64,
    /// The data being transferred to this node.
    transfers: Vec<Transfer>,
    #[serde(skip_serializing_if = "Option::is_none")]
    strict: Option<strict::StrictStatus>,
}

/// The oldest release that a member can run. `feature` is always null.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct OldestRelease {
    release: &'static str,
    feature: Option<&'static str>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct ConfigDrift {
    node: Arc<str>,
    /// How many differences there are.
    count: u64,
    /// The first 100, with both values as text.
    differences: Vec<Difference>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Difference {
    key: String,
    file: String,
    cluster: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Member {
    node: Arc<str>,
    address: Arc<str>,
    /// The release that the member runs, like `0.2`.
    release: &'static str,
    #[schemars(extend("enum" = ["joining", "up", "leaving", "removed"]))]
    status: &'static str,
    up: bool,
    #[schemars(extend("enum" = ["fine", "full", "read_errors"]))]
    disk: &'static str,
    zone: Arc<str>,
    weight: f64,
    partitions: u64,
    hints: u64,
    clock_offset_us: Option<i64>,
    /// How the member handles unauthenticated requests.
    access: AuthMode,
    /// Fingerprints of the member's secrets, starting with the active one.
    secrets: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Transfer {
    from: Arc<str>,
    to: Arc<str>,
    partitions_done: u64,
    partitions: u64,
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
    let release = format::release_name(node.catalog().min_format_version());
    let document = ClusterStatus {
        node: view.node,
        cluster: view.cluster,
        oldest_release: OldestRelease { release, feature: None },
        upgrade_waits_for: node.cluster.pending_upgrade(),
        warnings,
        data_loss: storage::losses_to_json(node, request, &storage),
        config_drift,
        partitions: node.cluster.partition_count(),
        layout_version: view.layout_version,
        layout_read: view.read_layout_version,
        members: view.members.into_iter().map(member_to_json).collect(),
        under_replicated: view.under_replicated_partitions,
        strays: view.misplaced_items,
        transfers: view.transfers.into_iter().map(transfer_to_json).collect(),
        strict: strict.as_ref().map(strict::status_to_json),
    };
    Ok(crate::json_response(StatusCode::OK, &document))
}

/// Lists the reachable members whose config file differs from the cluster.
async fn config_drift(node: &Node) -> Vec<ConfigDrift> {
    let (reports, _) = node.diagnostics.config_reports(REPORT_TIMEOUT).await;
    let drifting = reports.into_iter().filter(|(_, report)| report.difference_count > 0);
    let entries = drifting.map(|(node, report)| {
        let differences = report.differences.into_iter().map(|difference| Difference {
            key: difference.key(),
            file: difference.file,
            cluster: difference.cluster,
        });
        ConfigDrift { node, count: report.difference_count, differences: differences.collect() }
    });
    entries.collect()
}

fn transfer_to_json(transfer: TransferView) -> Transfer {
    Transfer {
        from: transfer.from,
        to: transfer.to,
        partitions_done: transfer.partitions_done,
        partitions: transfer.partition_count,
    }
}

fn member_to_json(member: MemberView) -> Member {
    Member {
        node: member.node,
        address: member.address,
        release: member.release,
        status: member.status,
        up: member.is_up,
        disk: member.disk.as_str(),
        zone: member.zone,
        weight: member.weight,
        partitions: member.partition_count,
        hints: member.hint_count,
        clock_offset_us: member.clock_offset_us,
        access: member.security_status.mode,
        secrets: member.security_status.fingerprints(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn transfer_json_includes_progress() {
        let actual = transfer_to_json(TransferView {
            from: "a".into(),
            to: "b".into(),
            partitions_done: 3,
            partition_count: 4,
        });
        let expected = json!({"from": "a", "to": "b", "partitions_done": 3, "partitions": 4});
        assert_eq!(json!(actual), expected);
    }
}
