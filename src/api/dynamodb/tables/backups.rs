//! Continuous backups, which map to the table's `history` setting, and the unsupported backup
//! operations.
//!
//! A stream and point-in-time recovery (PITR) share one history. If a stream is readable and the
//! retention is exactly [`STREAM_RETENTION_MS`], the history belongs to the stream. Any other
//! history counts as PITR.

use kinfold_api::tables::lock_table_changes;
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::{CatalogChange, STREAM_RETENTION_MS, TableDefinition};

use super::TABLE_CHANGE_TIMEOUT_MS;
use crate::context::{DynamoTable, RequestContext};
use crate::error::{self, Result};
use crate::params::{ParamValidator, Params};
use crate::reply::{JsonObject, epoch_seconds};
use crate::wire::header;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The default and maximum of `RecoveryPeriodInDays`.
const MAX_RECOVERY_DAYS: u8 = 35;
/// The retention for a recovery period of one day. The extra hour distinguishes it from the history
/// of a stream, without a stored field that release 0.3 would discard.
const MIN_RECOVERY_RETENTION_MS: u64 = STREAM_RETENTION_MS + HOUR_MS;

/// Looks up a table. Unlike other operations, these report `TableNotFoundException`.
fn find_table(context: &RequestContext<'_>, name: &str, action: Action) -> Result<DynamoTable> {
    context.authorize_table(action, name)?;
    context.find_table(name).ok_or_else(|| error::backup_table_not_found(name))
}

/// Returns the history retention that the table needs without PITR.
fn stream_retention_ms(table: &DynamoTable) -> Option<u64> {
    table.schema.has_readable_stream().then_some(STREAM_RETENTION_MS)
}

/// Handles `UpdateContinuousBackups` by setting the retention of the table's history.
pub async fn update_continuous_backups(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let (name, mut validator) = (request.table_name()?, ParamValidator::default());
    validator.require(request, "PointInTimeRecoverySpecification");
    let mut retention_ms = None;
    if let Some(specification) = request.object("PointInTimeRecoverySpecification")? {
        let days = validator.with_path("pointInTimeRecoverySpecification", |validator| {
            validator.require(&specification, "PointInTimeRecoveryEnabled");
            validator.integer(&specification, "RecoveryPeriodInDays", 1..=MAX_RECOVERY_DAYS.into())
        })?;
        if specification.get("PointInTimeRecoveryEnabled")? == Some(true) {
            let days = days.unwrap_or(MAX_RECOVERY_DAYS.into());
            retention_ms = Some(days.saturating_mul(DAY_MS).max(MIN_RECOVERY_RETENTION_MS));
        }
    }
    validator.finish()?;
    context.authorize_table(Action::Define, &name)?;
    let lock = lock_table_changes(context.node, TABLE_CHANGE_TIMEOUT_MS).await?;
    let table = find_table(context, &name, Action::Define)?;
    let history = retention_ms.or(stream_retention_ms(&table));
    let change = CatalogChange::SetTable {
        name: table.name.clone(),
        definition: TableDefinition { history, ..table.definition.clone() },
        base: Some(Box::new(table.definition.clone())),
        file_edit: None,
    };
    context.publish(change).await?;
    drop(lock);
    describe(context, &find_table(context, &name, Action::Define)?).await
}

/// Handles `DescribeContinuousBackups`.
pub async fn describe_continuous_backups(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    describe(context, &find_table(context, &request.table_name()?, Action::Observe)?).await
}

async fn describe(context: &RequestContext<'_>, table: &DynamoTable) -> Result<JsonObject> {
    let recovery = match table.definition.history {
        Some(retention_ms) if Some(retention_ms) != stream_retention_ms(table) => {
            let complete_since_us = context
                .node
                .strict()
                .history_complete_since_us(table)
                .await
                .map_err(error::internal)?;
            let now_us = context.node.cluster.cluster_time_us();
            let earliest_us =
                complete_since_us.clamp(now_us.saturating_sub(retention_ms * 1_000), now_us);
            JsonObject::from_field("PointInTimeRecoveryStatus", "ENABLED")
                .with("RecoveryPeriodInDays", (retention_ms / DAY_MS).max(1))
                .with("EarliestRestorableDateTime", epoch_seconds(earliest_us))
                .with("LatestRestorableDateTime", epoch_seconds(now_us))
        }
        _ => JsonObject::from_field("PointInTimeRecoveryStatus", "DISABLED"),
    };
    let description = JsonObject::from_field("ContinuousBackupsStatus", "ENABLED")
        .with_object("PointInTimeRecoveryDescription", recovery);
    Ok(JsonObject::default().with_object("ContinuousBackupsDescription", description))
}

/// Rejects a backup or restore operation, and names the commands to use instead.
pub async fn unsupported(context: &RequestContext<'_>, _: &Params<'_>) -> Result<JsonObject> {
    Err(error::backup_operation(header(context.call, "x-amz-target").unwrap_or_default()))
}
