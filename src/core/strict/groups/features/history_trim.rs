//! Removes the history records that are older than their table's current retention period.
//!
//! Each record and each [`TrimState`] row has a TTL, which the leader uses only as a timer. When the
//! expiry sweep reads such a row, the leader starts a trim pass. If the retention was raised since
//! a record was written, the leader extends the record's TTL instead.
//!
//! Guarantees: records are removed in order, atomically with the update of the trim state. A record
//! from a clock that was ahead is removed together with the records that follow it.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::{ItemKey, TableId};

use crate::derived::history::{HistoryDefinition, HistoryRecord, TrimState, row_version};
use crate::derived::rows::internal_write;
use crate::derived::{KeyPrefix, hidden_table_id};
use crate::entry::{Change, Command, Index, Write};
use crate::groups::context::GroupContext;
use crate::groups::group::leader_reads::LeaderRead;
use crate::groups::group_core::GroupCore;
use crate::groups::requests::proposer::Proposer;
use crate::request::{Item, RangeScan, RangeScanPage, ScanProjection, Version};
use crate::storage::{StrictStoreReply, StrictStoreRequest};

/// Number of records in the first page of a pass. Most passes find only one or two to trim.
const FIRST_PAGE_RECORDS: u32 = 4;
/// Pages double up to this size. The pass then leaves the rest to the next expiry sweep, so that
/// lowering the retention in hundreds of groups does not stall other tables.
const MAX_PAGE_RECORDS: u32 = 64;
/// Approximate size limit of a page. All groups of a node may read one at the same time.
const MAX_PAGE_BYTES: u32 = 128 << 10;
/// A timestamp further in the future than this is from a wrong clock, in microseconds.
const MAX_CLOCK_SKEW_US: u64 = 10_000_000;

/// A leader's running trim passes, at most one per table.
#[derive(Debug, Default)]
pub(crate) struct HistoryTrimmer {
    passes: BTreeMap<TableId, TrimPass>,
}

#[derive(Debug)]
struct TrimPass {
    table: TableId,
    prefix: KeyPrefix,
    /// The records up to this sequence number are known to be older than the retention period.
    due_through: Version,
    page_records: u32,
    /// The latest row of the trim state, if it exists and has been read.
    state_row: Option<Item>,
}

/// Builds the store request for a history's trim state.
pub(super) fn read_trim_state(
    core: &GroupCore,
    table: TableId,
    prefix: KeyPrefix,
) -> StrictStoreRequest {
    StrictStoreRequest::Read { group: core.id, key: prefix.trim_state_key(table), request_id: None }
}

/// Builds the range scan for the history records that follow sequence number `after`.
pub(super) fn scan_records(
    table: TableId,
    prefix: KeyPrefix,
    after: Version,
    (limit, max_bytes): (u32, u32),
) -> RangeScan {
    let range = prefix.range(table).advance_past(&prefix.history_key(table, after), false);
    let projection = ScanProjection::Values;
    RangeScan { range, reverse: false, limit, max_bytes, projection, background: false }
}

/// Creates a write that stores a row as given. Unlike a put, a nearly full disk accepts it, so
/// trimming can still free space.
fn store_row(key: ItemKey, row: Item, now_us: u64) -> Arc<Write> {
    Arc::new(internal_write(key, Change::Restore(Box::new(row)), now_us))
}

/// Proposes the trim state of a new history. If that fails, the first trim pass creates a state.
pub(super) fn propose_initial_state(
    core: &mut GroupCore,
    ctx: &GroupContext,
    table: TableId,
    HistoryDefinition { key_prefix, retention_us }: HistoryDefinition,
) {
    let now_us = ctx.cluster_time_us;
    let state = TrimState {
        tracked_since_us: now_us,
        retention_us,
        updated_us: now_us,
        ..TrimState::default()
    };
    let row = state.to_row(core.next_version(), now_us.saturating_add(retention_us));
    let write = store_row(key_prefix.trim_state_key(table), row, now_us);
    if let Some(index) = core.propose(ctx.now_ms(), Command::Write(write.clone())) {
        core.overlay.propose(index, &[write]);
    }
}

fn has_elapsed_ttl(row: &Item, now_us: u64) -> bool {
    row.expires_at_us.is_some_and(|expires_at_us| expires_at_us <= now_us)
}

/// Returns true if the row holds a trim state that schedules the next pass for the right time.
fn is_scheduled(state_row: &Item, retention_us: u64, now_us: u64) -> bool {
    !has_elapsed_ttl(state_row, now_us)
        && TrimState::from_row(state_row).is_some_and(|state| {
            state.retention_us == retention_us && state.updated_us <= now_us + MAX_CLOCK_SKEW_US
        })
}

/// Logs the newest known definition of a table and returns its history. Returns `None` if the table
/// has no history or the leader cannot propose.
fn latest_history(
    proposer: &mut Proposer<'_>,
    ctx: &GroupContext,
    table: TableId,
) -> Option<HistoryDefinition> {
    let Proposer { core, derivations, purge, .. } = proposer;
    let can_propose = core.raft.can_serve()
        && !purge.is_dropped(core, table)
        && !purge.is_dropped(core, hidden_table_id(table))
        && derivations.propose_latest_definitions(core, purge, ctx, table);
    derivations.history(core, table).filter(|_| can_propose)
}

impl HistoryTrimmer {
    /// Starts the work that is due for a history record or trim state that the leader has read.
    /// Returns false for any other row, which expires by its TTL as usual.
    pub fn on_row_read(
        &mut self,
        proposer: &mut Proposer<'_>,
        ctx: &mut GroupContext,
        key: &ItemKey,
        committed_row: Option<&Item>,
    ) -> bool {
        // The mapping between a table and its hidden table is its own inverse.
        let (table, now_us) = (hidden_table_id(key.table()), ctx.cluster_time_us);
        let Some(HistoryDefinition { key_prefix: prefix, .. }) =
            proposer.derivations.history(proposer.core, table)
        else {
            return false;
        };
        let is_record = prefix.range(table).contains(key);
        if !is_record && *key != prefix.trim_state_key(table) {
            return false;
        }
        let Some(HistoryDefinition { retention_us, .. }) = latest_history(proposer, ctx, table)
        else {
            return true;
        };
        let overlay_row = proposer.core.overlay.item(key, Index::MAX);
        let row = overlay_row.map_or_else(|| committed_row.cloned(), |(_, row)| row);
        if !is_record {
            if !row.is_some_and(|row| is_scheduled(&row, retention_us, now_us)) {
                self.start_pass(proposer.core, ctx, (table, prefix), Version(0));
            }
        } else if let Some(row) = row.filter(|row| has_elapsed_ttl(row, now_us)) {
            let due_us = row.written_us.saturating_add(retention_us);
            if due_us <= now_us {
                self.start_pass(proposer.core, ctx, (table, prefix), row_version(key));
            } else {
                let write =
                    store_row(key.clone(), Item { expires_at_us: Some(due_us), ..row }, now_us);
                // Under backpressure, the next expiry sweep retries.
                proposer.propose_command(ctx, Command::Write(write.clone()), &[write]);
            }
        }
        true
    }

    /// Starts a pass, or extends the running pass to `due_through`.
    fn start_pass(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        (table, prefix): (TableId, KeyPrefix),
        due_through: Version,
    ) {
        if let Some(pass) = self.passes.get_mut(&table) {
            pass.due_through = pass.due_through.max(due_through);
            return;
        }
        let pass = TrimPass {
            table,
            prefix,
            due_through,
            page_records: FIRST_PAGE_RECORDS,
            state_row: None,
        };
        let read = read_trim_state(core, table, prefix);
        self.submit(core, ctx, pass, read);
    }

    fn submit(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        pass: TrimPass,
        read: StrictStoreRequest,
    ) {
        core.submit_read(ctx, read, LeaderRead::TrimHistory(pass.table));
        self.passes.insert(pass.table, pass);
    }

    /// Continues a pass with the store's reply. A failed read ends the pass, and the next expiry
    /// sweep starts another.
    pub fn on_store_reply(
        &mut self,
        proposer: &mut Proposer<'_>,
        ctx: &mut GroupContext,
        table: TableId,
        reply: Option<StrictStoreReply>,
    ) {
        let Some(mut pass) = self.passes.remove(&table) else { return };
        let history = latest_history(proposer, ctx, table);
        let Some(history) = history.filter(|history| history.key_prefix == pass.prefix) else {
            return;
        };
        let continues = match reply {
            Some(StrictStoreReply::Item { item, .. }) => {
                let overlay_row =
                    proposer.core.overlay.item(&pass.prefix.trim_state_key(table), Index::MAX);
                pass.state_row = overlay_row.map_or(item, |(_, row)| row);
                true
            }
            Some(StrictStoreReply::ScanPage(page)) => {
                pass.trim_page(proposer, ctx, history.retention_us, page)
            }
            _ => false,
        };
        if continues {
            let read = StrictStoreRequest::Scan { group: proposer.core.id, scan: pass.scan() };
            self.submit(proposer.core, ctx, pass, read);
        }
    }
}

impl TrimPass {
    fn state(&self) -> Option<TrimState> {
        TrimState::from_row(self.state_row.as_ref()?)
    }

    fn scan(&self) -> RangeScan {
        let after = self.state().unwrap_or_default().last_trimmed;
        scan_records(self.table, self.prefix, after, (self.page_records, MAX_PAGE_BYTES))
    }

    /// Returns how many of the oldest `records` are due for trimming.
    fn count_due(&mut self, records: &[(ItemKey, Item)], retention_us: u64, now_us: u64) -> usize {
        let is_due = |written_us: u64| written_us.saturating_add(retention_us) <= now_us;
        // A record with a future timestamp is at least as old as a trim state written after it.
        if records.first().is_some_and(|(_, row)| row.written_us > now_us + MAX_CLOCK_SKEW_US)
            && self.state().is_some_and(|state| is_due(state.updated_us))
            && let Some(state_row) = &self.state_row
        {
            self.due_through = self.due_through.max(state_row.version);
        }
        let last_due = records
            .iter()
            .rposition(|(key, row)| row_version(key) <= self.due_through || is_due(row.written_us));
        last_due.map_or(0, |position| position + 1)
    }

    /// Returns the trim state after the removal of `records`.
    fn state_after(
        &self,
        records: &[(ItemKey, Item)],
        retention_us: u64,
        now_us: u64,
    ) -> TrimState {
        let mut state = self.state().unwrap_or(TrimState {
            tracked_since_us: now_us,
            has_untracked_past: true,
            ..TrimState::default()
        });
        for (key, row) in records {
            state.last_trimmed = row_version(key);
            if HistoryRecord::decode(&row.value).is_none_or(|record| record.changes_value()) {
                state.last_trimmed_change = state.last_trimmed;
            }
            state.trimmed_until_us = state.trimmed_until_us.max(row.written_us).min(now_us);
        }
        TrimState { retention_us, updated_us: now_us, ..state }
    }

    /// Proposes the removal of a page's due records. Returns true if the pass should read another
    /// page.
    fn trim_page(
        &mut self,
        proposer: &mut Proposer<'_>,
        ctx: &GroupContext,
        retention_us: u64,
        RangeScanPage { items, resume_after }: RangeScanPage,
    ) -> bool {
        let (now_us, stored) = (ctx.cluster_time_us, items.into_iter().collect());
        let page =
            proposer.core.merge_overlay(&self.scan(), &stored, resume_after.as_ref(), Index::MAX);
        let (due, retained) =
            page.items.split_at(self.count_due(&page.items, retention_us, now_us));
        if due.is_empty()
            && self.state_row.as_ref().is_some_and(|row| is_scheduled(row, retention_us, now_us))
        {
            return false;
        }
        let has_more = retained.is_empty() && page.resume_after.is_some();
        // Include each record's own TTL, at which a 0.3 leader would remove it.
        let due_times_us = retained.iter().flat_map(|(_, row)| {
            let expires_at_us = row.expires_at_us.filter(|at_us| *at_us > now_us);
            expires_at_us.into_iter().chain([row.written_us.saturating_add(retention_us)])
        });
        let next_trim_us = if has_more {
            now_us
        } else {
            due_times_us.fold(now_us.saturating_add(retention_us), u64::min)
        };
        let state = self.state_after(due, retention_us, now_us);
        let state_row = state.to_row(proposer.core.next_version(), next_trim_us);
        let mut writes =
            vec![store_row(self.prefix.trim_state_key(self.table), state_row.clone(), now_us)];
        writes.extend(
            due.iter()
                .map(|(key, _)| Arc::new(internal_write(key.clone(), Change::Delete, now_us))),
        );
        // Never pause while records with an elapsed TTL remain: trimming must keep up with writes.
        let may_continue =
            self.page_records < MAX_PAGE_RECORDS || state.last_trimmed < self.due_through;
        self.page_records = MAX_PAGE_RECORDS.min(2 * self.page_records);
        self.state_row = Some(state_row);
        let index = proposer.propose_command(ctx, Command::WriteBatch(writes.clone()), &writes);
        index.is_some() && has_more && may_continue
    }
}
