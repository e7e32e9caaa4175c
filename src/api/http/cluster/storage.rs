//! Lost data and storage problems in the cluster status, and the acknowledgement of a loss.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::Table;
use kinfold_cluster::membership::DiskHealth;
use kinfold_node::{MemberView, Node};
use kinfold_protocol::data_loss::DataLoss;
use kinfold_protocol::storage_reports::{StorageReport, StorageReportRequest};
use schemars::JsonSchema;
use serde::Serialize;

use crate::access::{RequiredPermission, audit};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::item_json::key_as_text_or_base64;
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::{ApiRequest, ApiResult};

/// Time for a peer to respond to an acknowledgement.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of items or tables named in a warning. `data_loss` lists more.
const MAX_NAMES_IN_WARNING: usize = 8;

/// Each member's report, by node name.
type Reports = BTreeMap<Arc<str>, StorageReport>;

/// A node's loss, with the names that the caller may see.
struct NamedLoss<'a> {
    items: Vec<(Arc<Table>, &'a ItemKey)>,
    tables: Vec<Arc<str>>,
}

impl<'a> NamedLoss<'a> {
    fn new(node: &Node, request: &ApiRequest<'_>, loss: &'a DataLoss) -> Self {
        let tables = node.tables();
        let tables: BTreeMap<TableId, &Arc<Table>> =
            tables.values().map(|table| (table.id, table)).collect();
        let lost_tables = loss.tables.iter().filter_map(|id| tables.get(id));
        NamedLoss {
            items: readable_items(node, request, &loss.items),
            tables: lost_tables.map(|table| table.name.clone()).collect(),
        }
    }
}

/// Returns the items that the caller may read, with their tables.
fn readable_items<'a>(
    node: &Node,
    request: &ApiRequest<'_>,
    keys: &'a [ItemKey],
) -> Vec<(Arc<Table>, &'a ItemKey)> {
    let tables = node.tables();
    let items = keys.iter().filter_map(|key| {
        let table = tables.values().find(|table| table.id == key.table())?;
        let may_read = request
            .caller
            .is_allowed(Action::Read, Scope::Items(&table.name, &key.partition_key()));
        may_read.then(|| (table.clone(), key))
    });
    items.collect()
}

/// Lists the first of `total` items as `table/key`.
fn list_items(items: &[(Arc<Table>, &ItemKey)], total: u64) -> String {
    let names = items.iter().map(|(table, key)| {
        let (_, partition_key, sort_key) = key.parts();
        let keys = [Some(partition_key), sort_key].into_iter().flatten();
        keys.fold(table.name.to_string(), |name, key| format!("{name}/{}", key.escape_ascii()))
    });
    list_names(names, total)
}

/// Lists the first of `total` names.
fn list_names(names: impl Iterator<Item = String>, total: u64) -> String {
    let mut names: Vec<String> = names.take(MAX_NAMES_IN_WARNING).collect();
    let omitted = total.saturating_sub(names.len() as u64);
    names.extend((omitted > 0).then(|| format!("{omitted} not shown")));
    names.join(", ")
}

fn describe_loss(loss: &DataLoss, named: &NamedLoss<'_>) -> String {
    let (items, tables) = (
        list_items(&named.items, loss.item_count),
        list_names(named.tables.iter().map(ToString::to_string), loss.tables.len() as u64),
    );
    let parts = [
        (loss.item_count > 0)
            .then(|| format!("items without an intact copy were deleted ({items})")),
        (!loss.tables.is_empty()).then(|| format!("tables may have lost unknown items ({tables})")),
        loss.is_extent_unknown.then(|| "any table may have lost items".to_owned()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", and ")
}

/// Names the live members whose disks are full or fail reads, and the changes that those delay.
pub(super) fn disk_warnings(members: &[MemberView], is_layout_changing: bool) -> Vec<String> {
    let remedy = match members.iter().find(|member| member.status == "leaving") {
        Some(leaving) => {
            format!("a decommission waits for it: add a node, or run {}", cancel_command(leaving))
        }
        None if is_layout_changing => {
            "without one free byte, it also delays a join: free disk space, or decommission it"
                .into()
        }
        None => "free disk space, or add a node".into(),
    };
    let warning = |MemberView { node, disk, status, .. }: &MemberView| match disk {
        DiskHealth::Fine => None,
        DiskHealth::Full if *status == "leaving" => Some(format!("the disk of {node} is full")),
        DiskHealth::Full => {
            Some(format!("the disk of {node} is full, so its replicas miss writes; {remedy}"))
        }
        DiskHealth::ReadErrors => Some(format!(
            "the disk of {node} has read errors, so items without another replica are unavailable \
             and cannot be moved; replace the disk, and back up a single node first"
        )),
    };
    members.iter().filter(|member| member.is_up).filter_map(warning).collect()
}

/// Returns the command that cancels a member's decommission.
pub(super) fn cancel_command(member: &MemberView) -> String {
    format!("`kinfold cluster leave --cancel --endpoint {}`", member.address)
}

/// Names the members whose damaged disks can keep data from moving.
pub(super) fn blocked_transfer_warnings(members: &[MemberView], reports: &Reports) -> Vec<String> {
    let is_damaged = |member: &&MemberView| {
        member.disk == DiskHealth::ReadErrors
            || reports.get(&member.node).is_some_and(|report| report.corrupt_files > 0)
    };
    let warning = |MemberView { node, .. }: &MemberView| {
        format!(
            "the damaged disk of {node} can block the join, decommission or change of n that is in \
             progress; if that stalls, restart {node}. If it still stalls and every table has other \
             replicas, stop {node}, and start it on an empty disk"
        )
    };
    members.iter().filter(|member| member.is_up).filter(is_damaged).map(warning).collect()
}

/// Fails if a member is known to lack the space for its share of this node's data.
pub(super) async fn check_space_to_leave(node: &Node) -> Result<(), Problem> {
    let query = StorageReportRequest { acknowledge: false };
    let (reports, _) = node.diagnostics.storage_reports(query, super::REPORT_TIMEOUT).await;
    let used_bytes = node.storage.used_bytes();
    for (name, share) in node.members.shares_after_leaving() {
        let needed_bytes = (used_bytes as f64 * share) as u64;
        let available_bytes = reports.get(&name).and_then(|report| report.available_bytes);
        if let Some(available_bytes) = available_bytes.filter(|bytes| *bytes < needed_bytes) {
            return Err(Problem::new(
                ErrorCode::StorageFull,
                format_args!(
                    "{name} would receive about {} MiB of this node's data, but has space for {} \
                     MiB; nothing was changed. Add a node first",
                    needed_bytes.div_ceil(1 << 20),
                    available_bytes >> 20
                ),
            ));
        }
    }
    Ok(())
}

/// Describes each member's lost data, corrupt files, oversized or unmerged items and missing index.
pub(super) fn warnings(node: &Node, request: &ApiRequest<'_>, reports: &Reports) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, report) in reports {
        let StorageReport {
            loss,
            corrupt_files,
            partitions_without_index,
            is_disk_full,
            oversized_items,
            unmerged_items,
            available_bytes: _,
        } = report;
        if !loss.possible_tables.is_empty() {
            let loss = &DataLoss { tables: loss.possible_tables.clone(), ..DataLoss::default() };
            let tables = NamedLoss::new(node, request, loss).tables;
            warnings.push(format!(
                "possible data loss on {name}: as many replicas were lost as a write needs, so the \
                 latest writes may be missing ({}); compare the tables with your records or a \
                 backup, then run `kinfold cluster acknowledge-loss`",
                list_names(tables.iter().map(ToString::to_string), loss.tables.len() as u64)
            ));
        }
        if loss.is_certain() {
            let loss = &DataLoss { tables: &loss.tables - &loss.possible_tables, ..loss.clone() };
            warnings.push(format!(
                "data loss on {name}: {}; restore them from a backup, then run `kinfold cluster \
                 acknowledge-loss`",
                describe_loss(loss, &NamedLoss::new(node, request, loss))
            ));
        }
        if *corrupt_files > 0 {
            warnings.push(format!(
                "{name} has corrupt pages in {corrupt_files} of its database files; check its disk, \
                 and restart it to copy the intact rows to new files"
            ));
        }
        if !oversized_items.is_empty() {
            let items = readable_items(node, request, oversized_items);
            warnings.push(format!(
                "{name} has items that are too large to transfer, so some replicas may lack them \
                 ({}); upgrade all nodes, or read each item from a node that has it, with the \
                 highest r that succeeds, and write or delete it with that context",
                list_items(&items, oversized_items.len() as u64)
            ));
        }
        if !unmerged_items.is_empty() {
            let items = readable_items(node, request, unmerged_items);
            warnings.push(format!(
                "{name} cannot merge some items ({}); a read shows the reason. Raise the [sandbox] \
                 limit that it names, or fix the module",
                list_items(&items, unmerged_items.len() as u64)
            ));
        }
        if *partitions_without_index > 0 {
            let remedy = if *is_disk_full {
                "its disk is too full to build it; free disk space or add a node"
            } else {
                "it is being built"
            };
            warnings.push(format!(
                "{name} has no leaf index for {partitions_without_index} partitions, so anti-entropy \
                 skips them: {remedy}"
            ));
        }
    }
    warnings
}

/// Data of which a node has lost the last copy.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "DataLoss")]
pub(super) struct LossJson {
    node: Arc<str>,
    /// Items deleted because every copy was corrupt.
    count: u64,
    /// Of the first 100, those that the caller may read.
    items: Vec<LostItem>,
    /// Tables that may have lost further items, whose keys are unknown.
    tables: Vec<Arc<str>>,
    /// Whether any table may be affected.
    unknown: bool,
    /// False if replicas remain, which may lack only the latest writes.
    certain: bool,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct LostItem {
    table: Arc<str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_key_base64: Option<String>,
}

/// Lists the members that have lost data.
pub(super) fn losses_to_json(
    node: &Node,
    request: &ApiRequest<'_>,
    reports: &Reports,
) -> Vec<LossJson> {
    let losses = reports.iter().filter(|(_, report)| !report.loss.is_empty());
    let entries = losses.map(|(name, StorageReport { loss, .. })| {
        let named = NamedLoss::new(node, request, loss);
        LossJson {
            node: name.clone(),
            count: loss.item_count,
            items: named.items.iter().map(|(table, key)| item_to_json(table, key)).collect(),
            tables: named.tables,
            unknown: loss.is_extent_unknown,
            certain: loss.is_certain(),
        }
    });
    entries.collect()
}

fn item_to_json(table: &Table, key: &ItemKey) -> LostItem {
    let (_, partition_key, sort_key) = key.parts();
    let (partition_key, partition_key_base64) = key_as_text_or_base64(partition_key);
    let (sort_key, sort_key_base64) = sort_key.map(key_as_text_or_base64).unwrap_or_default();
    LostItem {
        table: table.name.clone(),
        partition_key,
        partition_key_base64,
        sort_key,
        sort_key_base64,
    }
}

impl Endpoint {
    /// Acknowledges the data loss of all members.
    pub const ACKNOWLEDGE_LOSS: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Operate),
        metric_label: "cluster",
        handler: Handler::Function(|api, _, request| buffered(acknowledge(&api.node, request))),
        paths: &[(
            "/v1/cluster/acknowledge-loss",
            r#"{
  "post": {
    "tags": ["cluster"], "operationId": "acknowledgeLoss",
    "summary": "Acknowledge lost data, which ends its warning and alert",
    "responses": {
      "200": {
        "description": "The losses that were cleared.",
        "content": {"application/json": "AcknowledgedLosses"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden"
    }
  }
}"#,
        )],
    };
}

/// The losses that were acknowledged.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct AcknowledgedLosses {
    acknowledged: Vec<LossJson>,
    unreachable_nodes: Vec<Arc<str>>,
}

/// Handles `POST /v1/cluster/acknowledge-loss`.
async fn acknowledge(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let query = StorageReportRequest { acknowledge: true };
    let (reports, missing) = node.diagnostics.storage_reports(query, ACKNOWLEDGE_TIMEOUT).await;
    for (name, _) in reports.iter().filter(|(_, report)| !report.loss.is_empty()) {
        let change = format!("members: the data loss on {name} is acknowledged");
        audit::record_change(request, node.name(), &change);
    }
    let acknowledged = losses_to_json(node, request, &reports);
    let document = AcknowledgedLosses { acknowledged, unreachable_nodes: missing.unreachable };
    Ok(crate::json_response(StatusCode::OK, &document))
}
