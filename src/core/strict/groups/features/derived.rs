//! Maintenance of table histories and secondary indexes on a group's leader.
//!
//! Nodes learn table definitions through gossip, at different times. A group therefore records the
//! definition in its log and follows that, so a leader with a stale catalog omits no rows. Each
//! forwarded request carries the sender's definitions, and the leader logs any newer one before
//! evaluating the request.

use std::sync::Arc;

use kinfold_causality::id::TableId;

use crate::derived::history::HistoryDefinition;
use crate::derived::rows::{DerivedRows, SourceWrite};
use crate::derived::{ActiveDerivation, ActiveDerivations, IndexTask, KeyPrefix};
use crate::entry::{Command, Write};
use crate::groups::context::GroupContext;
use crate::groups::features::drop_table::GroupPurge;
use crate::groups::features::history_trim;
use crate::groups::group_core::GroupCore;
use crate::request::{Item, Rejection, RequestKind, StrictRequestId, Version};

/// The size limit of the history and index rows produced by a transaction within one Raft group.
/// The rows share one log entry, which must fit in a network frame.
const MAX_DERIVED_ROW_BYTES: usize = 8 << 20;

/// The history and index definitions that a leader has proposed.
#[derive(Debug, Default)]
pub(crate) struct PendingDerivations {
    /// The history and index definitions that this leader has proposed, which override the
    /// committed definitions.
    proposed_derivations: ActiveDerivations,
}

impl PendingDerivations {
    /// Returns the history and index definitions that apply to the next write of a table, or `None`
    /// if the table has none.
    pub fn derivation<'a>(
        &'a self,
        core: &'a GroupCore,
        table: TableId,
    ) -> Option<&'a Arc<ActiveDerivation>> {
        let proposed_derivations = self.proposed_derivations.get(&table);
        proposed_derivations.or_else(|| core.state.derivations.get(&table))
    }

    /// Returns the table's history definition, or `None` if the table has no history.
    pub fn history(&self, core: &GroupCore, table: TableId) -> Option<HistoryDefinition> {
        self.derivation(core, table)?.derivation.history
    }

    /// Proposes this node's history and index definitions of a table if their revision is higher
    /// than the Raft group's. Returns false if backpressure prevents the proposal.
    pub(crate) fn propose_latest_definitions(
        &mut self,
        core: &mut GroupCore,
        purge: &GroupPurge,
        ctx: &GroupContext,
        table: TableId,
    ) -> bool {
        let Some(latest_derivation) = ctx.known_derivations.get(&table) else {
            return true;
        };
        let current_derivation = self.derivation(core, table).map(Arc::as_ref);
        let is_up_to_date = current_derivation.is_some_and(|current_derivation| {
            current_derivation.derivation.revision >= latest_derivation.revision
        });
        if is_up_to_date || purge.is_dropped(core, table) {
            return true;
        }
        let active_derivation =
            ActiveDerivation::replacing(current_derivation, latest_derivation.clone());
        self.propose_derivation(core, ctx, active_derivation)
    }

    fn propose_derivation(
        &mut self,
        core: &mut GroupCore,
        ctx: &GroupContext,
        active_derivation: ActiveDerivation,
    ) -> bool {
        let (table, active_derivation) =
            (active_derivation.derivation.table, Arc::new(active_derivation));
        let command = Command::SetDerivation(active_derivation.clone());
        if core.propose(ctx.now_ms(), command).is_none() {
            return false;
        }
        let previous_prefix = self.history(core, table).map(|history| history.key_prefix);
        if let Some(history) = active_derivation.derivation.history
            && previous_prefix != Some(history.key_prefix)
        {
            history_trim::propose_initial_state(core, ctx, table, history);
        }
        self.proposed_derivations.insert(table, active_derivation);
        true
    }

    /// Computes the history, index and outbox rows for the next write. `previous_item` is the
    /// item's row before that write.
    pub(crate) fn derived_rows_for_write(
        &self,
        core: &GroupCore,
        purge: &GroupPurge,
        ctx: &GroupContext,
        kind: &RequestKind,
        write: &Write,
        previous_item: Option<&Item>,
    ) -> Result<Vec<Arc<Write>>, Rejection> {
        let active_derivation = self.derivation(core, write.key.table());
        if active_derivation.is_none() && !matches!(kind, RequestKind::IndexTask(_)) {
            return Ok(Vec::new());
        }
        let version = core.next_version();
        let mut rows = DerivedRows::new(Version(version.0 + 1), ctx.cluster_time_us);
        let task = match kind {
            RequestKind::IndexTask(task) => Some(&**task),
            _ => None,
        };
        match (task, active_derivation) {
            (Some(IndexTask::DeliverOutbox { records, .. }), _) => {
                rows.apply_outbox_records(previous_item, records, |entry| {
                    !purge.is_dropped(core, entry.table())
                });
            }
            (Some(IndexTask::RepairEntry { index, stale_entry }), Some(active_derivation)) => {
                if let Some(index) = active_derivation.derivation.index(*index) {
                    rows.repair_entry(index, &write.key, previous_item, stale_entry.as_ref());
                }
            }
            (_, Some(active_derivation)) => {
                let source = SourceWrite {
                    write,
                    version,
                    previous_item,
                    transaction: None,
                    has_known_origin: false,
                };
                rows.add_rows_for_write(&active_derivation.derivation, source)?;
            }
            (_, None) => {}
        }
        Ok(rows.writes)
    }

    /// Computes the derived rows for a single-group transaction. Returns `None` if a write is
    /// rejected or the rows are too large for one entry; the transaction then falls back to write
    /// intents.
    pub(super) fn transaction_rows(
        &self,
        core: &GroupCore,
        ctx: &GroupContext,
        transaction_id: StrictRequestId,
        writes: &[Arc<Write>],
        previous_items: &[Option<Item>],
    ) -> Option<Vec<Arc<Write>>> {
        let first_version = core.next_version().0;
        let mut rows =
            DerivedRows::new(Version(first_version + writes.len() as u64), ctx.cluster_time_us);
        for ((write, previous_item), version) in
            writes.iter().zip(previous_items).zip(first_version..)
        {
            let Some(active_derivation) = self.derivation(core, write.key.table()) else {
                continue;
            };
            let source = SourceWrite {
                write,
                version: Version(version),
                previous_item: previous_item.as_ref(),
                transaction: Some(transaction_id),
                has_known_origin: false,
            };
            rows.add_rows_for_write(&active_derivation.derivation, source).ok()?;
        }
        let row_sizes = rows.writes.iter().map(|row| row.change.value_bytes());
        (row_sizes.sum::<usize>() <= MAX_DERIVED_ROW_BYTES).then_some(rows.writes)
    }

    /// Proposes a log entry that marks an index's backfill as complete in this Raft group. Returns
    /// false if the leader cannot accept proposals now.
    pub fn mark_index_built(
        &mut self,
        core: &mut GroupCore,
        ctx: &GroupContext,
        table: TableId,
        index: Option<KeyPrefix>,
    ) -> bool {
        let (Some(active_derivation), Some(index)) = (self.derivation(core, table), index) else {
            return true;
        };
        let mut active_derivation = ActiveDerivation::clone(active_derivation);
        let is_newly_built = active_derivation.derivation.index(index).is_some()
            && active_derivation.built_indexes.insert(index);
        !is_newly_built || self.propose_derivation(core, ctx, active_derivation)
    }
}
