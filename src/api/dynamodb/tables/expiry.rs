//! TTL: `UpdateTimeToLive`, `DescribeTimeToLive`, and the backfill of existing items.
//!
//! Each write derives the item's expiry time from the table's TTL attribute, and the item's Raft
//! group deletes the item when it expires. When the TTL setting changes, the first live node scans
//! the table and updates the expiry times. It records completion in a hidden marker item, so that
//! another node takes over if it fails.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use kinfold_attributes::item_write::{ItemWrite, ReturnValues, WriteAction as EditAction};
use kinfold_attributes::schema::Schema;
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_cluster::access::Action;
use kinfold_node::Node;
use kinfold_strict::request::{Condition, ExpiryPolicy, RequestKind, Response};
use serde_json::json;

use crate::context::{DynamoTable, RequestContext, response_error, strict_request};
use crate::error::{self, Result};
use crate::keys::ItemLocation;
use crate::pages::ScanTarget;
use crate::params::{ParamValidator, Params};
use crate::reads::item_from_response;
use crate::reply::JsonObject;

/// Interval at which a node checks for changed TTL settings.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time after a TTL setting change during which writes may still use the old setting, in
/// microseconds. Item expiry times are recomputed immediately, and again after this delay.
const TTL_PROPAGATION_US: u64 = 15_000_000;
/// Number of items whose expiry times are updated per batch.
const BACKFILL_BATCH_SIZE: usize = 256;

pub async fn update_time_to_live(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let (name, mut validator) = (request.table_name()?, ParamValidator::default());
    validator.require(request, "TimeToLiveSpecification");
    let specification = request.object("TimeToLiveSpecification")?.unwrap_or_default();
    let attribute = validator.with_path("timeToLiveSpecification", |validator| {
        validator.require(&specification, "Enabled");
        validator.required_string(&specification, "AttributeName", 1..=255)
    })?;
    validator.finish()?;
    let is_enabled: bool = specification.get("Enabled")?.unwrap_or_default();
    let change = |schema: &mut Schema, _: &DynamoTable| {
        match (&schema.shape.expires_by, is_enabled) {
            (Some(other), _) if *other != attribute => return Err(error::ttl_attribute_mismatch()),
            (Some(_), true) => return Err(error::ttl_unchanged("enabled")),
            (None, false) => return Err(error::ttl_unchanged("disabled")),
            _ => {}
        }
        schema.shape.expires_by = is_enabled.then(|| attribute.clone());
        schema.expiry_changed_us = context.node.cluster_time_us().max(schema.expiry_changed_us + 1);
        Ok(())
    };
    context.update_schema(&name, change).await?;
    Ok(JsonObject::from_field(
        "TimeToLiveSpecification",
        json!({"AttributeName": attribute, "Enabled": is_enabled}),
    ))
}

pub async fn describe_time_to_live(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let table = context.authorized_table(&request.table_name()?, Action::Observe)?;
    let attribute = &table.shape().expires_by;
    let status = if attribute.is_some() { "ENABLED" } else { "DISABLED" };
    let description =
        JsonObject::from_field("TimeToLiveStatus", status).with("AttributeName", attribute);
    Ok(JsonObject::default().with_object("TimeToLiveDescription", description))
}

/// Backfills expiry times whenever a table's TTL setting changes. Runs until the node is dropped.
pub async fn run_ttl_backfill(node: Weak<Node>) {
    // Per table: the timestamp of the TTL change that was last backfilled, and whether that pass
    // ran after the propagation delay.
    let mut completed_passes: BTreeMap<TableId, (u64, bool)> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let tables = node.tables();
        let tables = tables.values().filter_map(DynamoTable::from_table);
        let has_changed = |table: &DynamoTable| {
            table.schema.expiry_changed_us > 0 && table.definition.restoring.is_none()
        };
        let tables: Vec<DynamoTable> = tables.filter(has_changed).collect();
        let mut previous_passes = std::mem::take(&mut completed_passes);
        for table in tables {
            let changed_us = table.schema.expiry_changed_us;
            let required_pass =
                (changed_us, node.cluster_time_us() > changed_us + TTL_PROPAGATION_US);
            let is_done = previous_passes.remove(&table.id) == Some(required_pass)
                || node.is_maintenance_leader()
                    && {
                        let result = backfill_expiry_times(&node, &table, required_pass.1).await;
                        let log_failure = |error: &error::Error| {
                            tracing::debug!(table = %table.name, error.message, "TTL backfill failed; will retry");
                        };
                        result.inspect_err(log_failure).is_ok()
                    };
            completed_passes.extend(is_done.then_some((table.id, required_pass)));
        }
    }
}

/// Recomputes every item's expiry time from the table's TTL attribute. Does nothing if a completion
/// marker shows that the backfill for this TTL change has finished.
async fn backfill_expiry_times(
    node: &Node,
    table: &DynamoTable,
    is_final_pass: bool,
) -> Result<()> {
    // Key the backfill's completion marker by table name, not table id: markers outlive their
    // tables and would otherwise accumulate.
    let marker = ItemKey::new(TableId::from_name("", 3), table.name.as_bytes(), None);
    let marker_request =
        |kind| strict_request(node.partition("", table.name.as_bytes()), marker.clone(), kind);
    let marker_value = [table.id.0, table.schema.expiry_changed_us].map(u64::to_be_bytes).concat();
    if item_from_response(node.execute_strict(marker_request(RequestKind::Get)).await)?
        .is_some_and(|marker| marker.value == marker_value)
    {
        return Ok(());
    }
    let edit = ItemWrite {
        schema: table.shape().clone(),
        condition: None,
        action: EditAction::RecomputeExpiry,
        return_values: ReturnValues::Nothing,
        returns_capacity: false,
    };
    let (edit, target) =
        (RequestKind::DynamoDbWrite(edit.encode().into()), ScanTarget::from_table(table.clone()));
    let mut paginator = target.scan(node, None);
    (paginator.limit, paginator.background) = (BACKFILL_BATCH_SIZE, true);
    loop {
        let current_table = node.tables().get(&table.name).and_then(DynamoTable::from_table);
        if current_table
            .is_none_or(|latest| latest.schema.expiry_changed_us != table.schema.expiry_changed_us)
        {
            return Err(error::no_table());
        }
        let (page, now_us) = (paginator.next_page(node).await?, node.cluster_time_us());
        let stale_items = page.items.iter().filter(|(item, expires_at_us)| {
            !table.shape().has_correct_expiry(item, *expires_at_us, now_us)
        });
        let edits = stale_items
            .map(|(item, _)| Ok(ItemLocation::from_item(node, table, item)?.request(edit.clone())));
        let edits = edits.collect::<Result<_>>()?;
        node.execute_strict_batch(edits).await.into_iter().try_for_each(check_written)?;
        if !page.has_more {
            break;
        }
    }
    let put = RequestKind::Put {
        value: marker_value.into(),
        content_type: "application/octet-stream".into(),
        expiry: ExpiryPolicy::Never,
        condition: Condition::None,
    };
    if is_final_pass {
        check_written(node.execute_strict(marker_request(put)).await)
    } else {
        Ok(())
    }
}

fn check_written(response: Response) -> Result<()> {
    match response {
        Response::Written { .. } => Ok(()),
        other => Err(response_error(other)),
    }
}
