//! TTL: `UpdateTimeToLive`, `DescribeTimeToLive`, and the backfill of existing items.
//!
//! Each write derives the item's expiry time from the table's TTL attribute, and the item's Raft
//! group deletes the item when it expires. When the TTL setting changes, the first live node scans
//! the table and updates the expiry times. It records completion in a hidden marker item, so that
//! another node takes over if it fails.
//!
//! Guarantees: no item is deleted under an earlier setting, because Raft leaders check the current
//! one. An item that cannot be updated does not stop the scan. It is reported and retried.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Weak;
use std::time::Duration;

use kinfold_attributes::item_write::{ItemWrite, ReturnValues, WriteAction as EditAction};
use kinfold_attributes::schema::Schema;
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_cluster::access::Action;
use kinfold_node::{Node, TaskFailures};
use kinfold_strict::request::{Condition, ExpiryPolicy, RequestKind, Response, WriteOutcome};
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
/// Number of segments in which a table is scanned. A retry repeats only the segments that failed.
const BACKFILL_SEGMENTS: u64 = 16;

pub async fn update_time_to_live(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let (name, mut validator) = (request.table_name()?, ParamValidator::default());
    validator.require(request, "TimeToLiveSpecification");
    validator.finish()?;
    let mut validator = ParamValidator::default();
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

/// The progress of one scan that updates a table's expiry times.
struct BackfillPass {
    /// The time of the TTL change that this pass applies.
    changed_us: u64,
    /// Whether the pass began after [`TTL_PROPAGATION_US`].
    is_final: bool,
    pending_segments: VecDeque<u64>,
    is_complete: bool,
}

/// Backfills expiry times whenever a table's TTL setting changes. Runs until the node is dropped.
pub async fn run_ttl_backfill(node: Weak<Node>) {
    let mut passes: BTreeMap<TableId, BackfillPass> = BTreeMap::new();
    let mut failures = TaskFailures::new("ttl_backfill");
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let tables = node.tables();
        let tables = tables.values().filter_map(DynamoTable::from_table);
        let has_changed = |table: &DynamoTable| {
            table.schema.expiry_changed_us > 0
                && table.definition.restoring.is_none()
                && table.definition.standby.is_none()
        };
        let tables: Vec<DynamoTable> = tables.filter(has_changed).collect();
        let mut previous_passes = std::mem::take(&mut passes);
        for table in tables {
            let changed_us = table.schema.expiry_changed_us;
            let is_final = node.cluster_time_us() > changed_us + TTL_PROPAGATION_US;
            let previous_pass = previous_passes
                .remove(&table.id)
                .filter(|pass| (pass.changed_us, pass.is_final) == (changed_us, is_final));
            let is_complete = previous_pass.as_ref().is_some_and(|pass| pass.is_complete);
            if !is_complete && !node.is_maintenance_leader() {
                continue;
            }
            let mut pass = previous_pass.unwrap_or_else(|| BackfillPass {
                changed_us,
                is_final,
                pending_segments: (0..segment_count(&node)).collect(),
                is_complete: false,
            });
            if !is_complete {
                let result = pass.resume(&node, &table).await.map_err(|error| error.message);
                pass.is_complete = result.is_ok();
                if is_current(&node, &table) {
                    failures.record(&node, &table.name, &result);
                }
            }
            passes.insert(table.id, pass);
        }
    }
}

fn segment_count(node: &Node) -> u64 {
    BACKFILL_SEGMENTS.min(node.partition_count().into())
}

/// Returns false if the table was dropped, or its TTL setting changed, since `table` was read.
fn is_current(node: &Node, table: &DynamoTable) -> bool {
    node.tables().get(&table.name).and_then(DynamoTable::from_table).is_some_and(|latest| {
        latest.id == table.id && latest.schema.expiry_changed_us == table.schema.expiry_changed_us
    })
}

impl BackfillPass {
    /// Scans the pending segments, unless a completion marker shows that the backfill for this TTL
    /// change has finished.
    async fn resume(&mut self, node: &Node, table: &DynamoTable) -> Result<()> {
        // Key the backfill's completion marker by table name, not table id: markers outlive their
        // tables and would otherwise accumulate.
        let marker = ItemKey::new(TableId::from_name("", 3), table.name.as_bytes(), None);
        let marker_request =
            |kind| strict_request(node.partition("", table.name.as_bytes()), marker.clone(), kind);
        let marker_value = [table.id.0, self.changed_us].map(u64::to_be_bytes).concat();
        if item_from_response(node.execute_strict(marker_request(RequestKind::Get)).await)?
            .is_some_and(|marker| marker.value == marker_value)
        {
            return Ok(());
        }
        while let Some(segment) = self.pending_segments.pop_front() {
            // Retry a failed segment last, so that it does not block the others.
            let result = backfill_segment(node, table, segment).await;
            result.inspect_err(|_| self.pending_segments.push_back(segment))?;
        }
        if !self.is_final {
            return Ok(());
        }
        let put = RequestKind::Put {
            value: marker_value.into(),
            content_type: "application/octet-stream".into(),
            expiry: ExpiryPolicy::Never,
            condition: Condition::None,
        };
        check_written(node.execute_strict(marker_request(put)).await)
    }
}

/// Recomputes the expiry times in one scan segment. Continues past items that cannot be updated,
/// and then returns the error for the first of them.
async fn backfill_segment(node: &Node, table: &DynamoTable, segment: u64) -> Result<()> {
    let edit = ItemWrite {
        schema: table.shape().clone(),
        condition: None,
        action: EditAction::RecomputeExpiry,
        return_values: ReturnValues::Nothing,
        returns_capacity: false,
    };
    let (edit, target) =
        (RequestKind::DynamoDbWrite(edit.encode().into()), ScanTarget::from_table(table.clone()));
    let mut paginator = target.scan(node, Some((segment, segment_count(node))));
    (paginator.limit, paginator.background) = (BACKFILL_BATCH_SIZE, true);
    let mut result = Ok(());
    while is_current(node, table) {
        let (page, now_us) = (paginator.next_page(node).await?, node.cluster_time_us());
        let mut locations = Vec::new();
        for (item, expires_at_us) in &page.items {
            if !table.shape().has_correct_expiry(item, *expires_at_us, now_us) {
                let location = ItemLocation::from_item(node, table, item);
                result = result.and(location.map(|location| locations.push(location)));
            }
        }
        let edits = locations.iter().map(|location| location.request(edit.clone())).collect();
        for (response, location) in
            node.execute_strict_batch(edits).await.into_iter().zip(locations)
        {
            result = result.and(check_written(response).map_err(|error| error::Error {
                message: format!("item {:?}: {}", location.key, error.message),
                ..error
            }));
        }
        if !page.has_more {
            return result;
        }
    }
    Err(error::no_table())
}

fn check_written(response: Response) -> Result<()> {
    match response {
        Response::Written { outcome: WriteOutcome::OperationRejected { reason, .. }, .. } => {
            Err(error::internal(reason))
        }
        Response::Written { .. } => Ok(()),
        other => Err(response_error(other)),
    }
}
