//! Imports items from a backup or another table into a strict table that is being restored.
//!
//! Guarantees: items keep their versions if the table's name has never been used before. Otherwise
//! they get versions above all earlier ones. Restoring an item is idempotent, and an empty sibling
//! set deletes it.

use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::ensure_reconciler_known;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::strict_tables::{StrictItemRequest, conversions};
use kinfold_replication::standby::broadcast_batch;
use kinfold_strict::evaluate::MAX_VERSION_LEAD_US;
use kinfold_strict::request::{Condition, Item, RequestKind, Response, Version, WriteOutcome};
use kinfold_strict::standby::batch::GroupBatch;

use crate::problem::{ErrorCode, Problem};

/// How far a restored version may be ahead of the clock: the result of 1,024 promotions.
const MAX_PROMOTED_LEAD_US: u64 = 1 << 50;

/// Restores `items`, whose keys do not include a table id.
pub async fn restore(
    node: &Node,
    table: &Table,
    items: &[(&ItemKey, &SiblingSet)],
    timeout_ms: u64,
) -> Result<(), Problem> {
    let keeps_version = node.catalog().is_first_generation(&table.name);
    let mut requests = Vec::with_capacity(items.len());
    for (key, set) in items {
        let (_, partition_key, sort_key) = key.parts();
        if sort_key.is_some() != table.definition.sort_keys {
            return Err(Problem::bad_request(
                "an item has a sort key and the table has none, or the other way round",
            ));
        }
        let key = ItemKey::new(table.id, &partition_key, sort_key.as_deref());
        let kind = if set.is_empty() {
            RequestKind::Delete { condition: Condition::None }
        } else {
            restore_request(node, table, &key, set, keeps_version).await?
        };
        requests.push(StrictItemRequest {
            partition: node.cluster.partition(&table.name, &partition_key),
            key,
            kind,
            attempt: None,
            timeout_ms,
        });
    }
    let promoted_version = promoted_version(node, &requests);
    let mut responses = node.requests.execute_strict_batch(requests.clone()).await;
    if let Some(min_version) = promoted_version
        && responses.iter().any(|response| matches!(response, Response::Rejected(_)))
    {
        raise_versions(node, table, min_version).await?;
        responses = node.requests.execute_strict_batch(requests).await;
    }
    for response in responses {
        match response {
            Response::Written {
                outcome: WriteOutcome::Done { .. } | WriteOutcome::NotFound,
                ..
            } => {}
            Response::Rejected(rejection) => return Err(rejection.into()),
            other => {
                tracing::error!(?other, "unexpected response to a restore request");
                let reason = "the outcome of the request is unknown";
                return Err(Problem::new(ErrorCode::StorageFailed, reason));
            }
        }
    }
    Ok(())
}

/// Makes later writes get versions above `min_version`.
pub(super) async fn raise_versions(
    node: &Node,
    table: &Table,
    min_version: Version,
) -> Result<(), Problem> {
    if min_version.0.saturating_sub(node.cluster.cluster_time_us()) >= MAX_PROMOTED_LEAD_US {
        return Err(Problem::bad_request(format_args!(
            "version {} is too far ahead of this cluster's time; check the nodes' clocks",
            min_version.0
        )));
    }
    // Raise all groups, as a promotion does: a forced reconfiguration relies on that.
    broadcast_batch(node, table, GroupBatch { min_version, ..GroupBatch::default() }).await?;
    Ok(())
}

/// Returns the highest version to restore if it is too far ahead of the clock for a group to accept
/// it, as in the backup of a cluster that has promoted a standby.
fn promoted_version(node: &Node, requests: &[StrictItemRequest]) -> Option<Version> {
    let versions = requests.iter().filter_map(|request| match &request.kind {
        RequestKind::Restore { item, .. } => Some(item.version),
        _ => None,
    });
    let lead_us = versions.clone().max()?.0.saturating_sub(node.cluster.cluster_time_us());
    let is_promoted = (MAX_VERSION_LEAD_US..MAX_PROMOTED_LEAD_US).contains(&lead_us);
    versions.max().filter(|_| is_promoted)
}

/// Builds the request that restores the sibling set `set` as an item of a strict table. The item
/// version can be preserved only if the item came from a strict table.
async fn restore_request(
    node: &Node,
    table: &Table,
    key: &ItemKey,
    set: &SiblingSet,
    keeps_version: bool,
) -> Result<RequestKind, Problem> {
    let strict_item = conversions::from_sibling_set(set);
    let keeps_version = keeps_version && strict_item.is_some();
    let item = strict_item.or_else(|| conversions::from_eventual_item(set)).ok_or_else(|| {
        Problem::bad_request(format_args!(
            "{key:?} has siblings, and an item of a strict table has one value"
        ))
    })?;
    Ok(RequestKind::Restore {
        item: Box::new(with_rendered_view(node, table, key, set, item).await?),
        keeps_version,
    })
}

/// Renders the client-facing value of an item with the table's data type module, because backups
/// contain only the item's internal state.
async fn with_rendered_view(
    node: &Node,
    table: &Table,
    key: &ItemKey,
    set: &SiblingSet,
    item: Item,
) -> Result<Item, Problem> {
    ensure_reconciler_known(table)?;
    if !table.is_data_type() {
        return Ok(item);
    }
    let view = node.modules.render_item(table, key, set.clone()).await;
    let view = view.map_err(|rejection| match rejection {
        Rejection::ReconcileFailed(reason) => Problem::new(
            ErrorCode::ReconcileFailed,
            format_args!("{key:?} cannot be rendered by the table's data type: {reason}"),
        ),
        rejection => rejection.into(),
    })?;
    Ok(Item {
        state: (view.value != item.value).then(|| item.value.clone()),
        value: view.value,
        content_type: view.content_type,
        ..item
    })
}
