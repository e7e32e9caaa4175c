//! Maintenance of table histories and secondary indexes on a group's leader.
//!
//! Nodes learn table definitions through gossip, at different times. A group therefore records the
//! definition in its log and follows that, so a leader with a stale catalog omits no rows. Each
//! forwarded request carries the sender's definitions, and the leader logs any newer one before
//! evaluating the request.

use std::sync::Arc;

use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::planted_bugs::{PlantedBug, is_planted};

use crate::derived::history::row_version;
use crate::derived::outbox::OutboxRecord;
use crate::derived::rows::{DerivedRows, SourceWrite, internal_write};
use crate::derived::{ActiveDerivation, ActiveDerivations, Derivation, IndexTask, KeyPrefix};
use crate::entry::{Change, Command, Index, Write};
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::group::{RaftGroup, send_responses};
use crate::groups::requests::reject;
use crate::groups::requests::response_queue::PendingResponse;
use crate::request::{
    ChangeBatch, ChangeQueryStart, ChangedItem, Item, ItemAfterChange, RangeScan, RangeScanPage,
    Rejection, Request, RequestKind, Response, ScanProjection, StrictRequestId, Version,
};
use crate::storage::{StrictStoreReply, StrictStoreRequest};

/// The size limit of the derived rows of a single-group transaction, whose log entry must fit into
/// a network frame.
const MAX_DERIVED_ROW_BYTES: usize = 8 << 20;

/// The history and index definitions that a leader has proposed.
#[derive(Debug, Default)]
pub(crate) struct PendingDerivations {
    /// The derivations that this leader has proposed. They override those in the group's state.
    pub proposed: ActiveDerivations,
}

impl RaftGroup {
    /// Returns the derivation that applies to the next write of a table, if it has one.
    fn derivation(&self, table: TableId) -> Option<&Arc<ActiveDerivation>> {
        let proposed = self.pending_derivations.proposed.get(&table);
        proposed.or_else(|| self.state.derivations.get(&table))
    }
}

impl GroupContext {
    /// Records a table's derivation from the catalog or from a peer, if it is newer than the known
    /// one.
    pub fn learn_derivation(&mut self, derivation: Arc<Derivation>) {
        let current = self.known_derivations.get(&derivation.table);
        if current.is_none_or(|current| current.revision < derivation.revision) {
            self.known_derivations.insert(derivation.table, derivation);
        }
    }

    /// Returns the derivations to send along with a request, one for each of its tables that has
    /// any.
    pub fn derivations_for(&self, request: &Request) -> Vec<Arc<Derivation>> {
        if self.known_derivations.is_empty()
            || request.kind == RequestKind::Get
            || is_planted(PlantedBug::RequestOmitsDerivation)
        {
            return Vec::new();
        }
        let mut tables = vec![request.key.table()];
        if let RequestKind::Transact(transaction) = &request.kind {
            tables.extend(transaction.parts.iter().map(|part| part.key.table()));
            tables.sort_unstable();
            tables.dedup();
        }
        let latest = tables.iter().filter_map(|table| self.known_derivations.get(table));
        latest.cloned().collect()
    }
}

impl RaftGroup {
    /// Proposes this node's derivation of a table if it is newer than the group's. Returns false if
    /// the proposal is rejected because of backpressure.
    pub(crate) fn sync_derivation(&mut self, ctx: &GroupContext, table: TableId) -> bool {
        let Some(latest) = ctx.known_derivations.get(&table) else {
            return true;
        };
        let current = self.derivation(table).map(Arc::as_ref);
        let is_up_to_date =
            current.is_some_and(|current| current.derivation.revision >= latest.revision);
        if is_up_to_date || self.is_dropped(table) {
            return true;
        }
        let active = ActiveDerivation::replacing(current, latest.clone());
        self.propose_derivation(ctx, active)
    }

    fn propose_derivation(&mut self, ctx: &GroupContext, active: ActiveDerivation) -> bool {
        let (table, active) = (active.derivation.table, Arc::new(active));
        let command = Command::SetDerivation(active.clone());
        let Some(index) = self.raft.propose(ctx.now_ms(), command, &mut self.actions) else {
            return false;
        };
        self.last_proposed_index = index;
        self.pending_derivations.proposed.insert(table, active);
        true
    }

    /// Computes the history, index and outbox rows for the next write. `before` is the item's
    /// current row.
    pub(crate) fn derived_rows(
        &self,
        ctx: &GroupContext,
        kind: &RequestKind,
        write: &Write,
        before: Option<&Item>,
    ) -> Result<Vec<Arc<Write>>, Rejection> {
        let active = self.derivation(write.key.table());
        if active.is_none() && !matches!(kind, RequestKind::IndexTask(_)) {
            return Ok(Vec::new());
        }
        let version = self.next_version();
        let mut rows = DerivedRows::new(Version(version.0 + 1), ctx.time_us);
        let task = match kind {
            RequestKind::IndexTask(task) => Some(&**task),
            _ => None,
        };
        match (task, active) {
            (Some(IndexTask::DeliverOutbox { records, .. }), _) => {
                rows.apply_outbox_records(before, records, |entry| !self.is_dropped(entry.table()));
            }
            (Some(IndexTask::RepairEntry { index, stale_entry }), Some(active)) => {
                if let Some(index) = active.derivation.index(*index) {
                    rows.repair_entry(index, &write.key, before, stale_entry.as_ref());
                }
            }
            (_, Some(active)) => {
                let source = SourceWrite { write, version, before, transaction: None };
                rows.derive(&active.derivation, source)?;
            }
            (_, None) => {}
        }
        Ok(rows.writes)
    }

    /// Computes the derived rows for a single-group transaction. Returns `None` if a write is
    /// rejected or the rows are too large for one entry; the transaction then falls back to write
    /// intents.
    pub(crate) fn transaction_derived_rows(
        &self,
        ctx: &GroupContext,
        transaction: StrictRequestId,
        writes: &[Arc<Write>],
        previous_items: &[Option<Item>],
    ) -> Option<Vec<Arc<Write>>> {
        let first = self.next_version().0;
        let mut rows = DerivedRows::new(Version(first + writes.len() as u64), ctx.time_us);
        for ((write, before), version) in writes.iter().zip(previous_items).zip(first..) {
            let Some(active) = self.derivation(write.key.table()) else {
                continue;
            };
            let source = SourceWrite {
                write,
                version: Version(version),
                before: before.as_ref(),
                transaction: Some(transaction),
            };
            rows.derive(&active.derivation, source).ok()?;
        }
        let bytes = rows.writes.iter().map(|row| row.change.value_bytes());
        (bytes.sum::<usize>() <= MAX_DERIVED_ROW_BYTES).then_some(rows.writes)
    }

    /// Proposes a write and its derived rows as one log entry. Returns `None` under backpressure.
    pub(crate) fn propose_write(
        &mut self,
        ctx: &GroupContext,
        write: Write,
        mut rows: Vec<Arc<Write>>,
    ) -> Option<Index> {
        let write = Arc::new(write);
        if rows.is_empty() {
            let command = Command::Write(write.clone());
            return self.propose_command(ctx, command, std::slice::from_ref(&write));
        }
        rows.insert(0, write);
        self.propose_command(ctx, Command::WriteBatch(rows.clone()), &rows)
    }

    /// Executes a table-level index task. Returns any other request to the caller.
    pub(crate) fn run_index_task(
        &mut self,
        ctx: &mut GroupContext,
        pending: PendingRequest,
    ) -> Option<PendingRequest> {
        let request = &pending.request;
        let (RequestKind::IndexTask(task), table) = (&request.kind, request.key.table()) else {
            return Some(pending);
        };
        let is_logged = match &**task {
            IndexTask::RepairEntry { .. } | IndexTask::DeliverOutbox { .. } => {
                return Some(pending);
            }
            IndexTask::SetDerivation { built_index } => {
                self.sync_derivation(ctx, table) && self.mark_index_built(ctx, table, *built_index)
            }
            IndexTask::RemoveRows { keys, revision } => {
                let active = self.derivation(table);
                let is_outdated =
                    active.is_some_and(|active| active.derivation.revision > *revision);
                is_outdated || self.propose_deletes(ctx, keys)
            }
        };
        if !is_logged {
            self.park(ctx, pending);
            return None;
        }
        let active = self.derivation(table);
        let built = active.iter().flat_map(|active| &active.built_indexes);
        // Committed facts stay true, so the response needs no ReadIndex round.
        let ready = PendingResponse {
            sender: pending.sender,
            response: Response::BuiltIndexes(built.copied().collect()),
            is_logged: false,
        };
        let mut released = Vec::new();
        self.responses.add(self.last_proposed_index, 0, ready, &mut released);
        send_responses(ctx, released);
        None
    }

    /// Logs that an index's backfill is complete in this group. Returns false under backpressure.
    fn mark_index_built(
        &mut self,
        ctx: &GroupContext,
        table: TableId,
        index: Option<KeyPrefix>,
    ) -> bool {
        let (Some(active), Some(index)) = (self.derivation(table), index) else {
            return true;
        };
        let mut active = ActiveDerivation::clone(active);
        let is_newly_built =
            active.derivation.index(index).is_some() && active.built_indexes.insert(index);
        !is_newly_built || self.propose_derivation(ctx, active)
    }

    /// Proposes the deletion of these rows. Returns false under backpressure.
    pub(crate) fn propose_deletes(&mut self, ctx: &GroupContext, keys: &[ItemKey]) -> bool {
        let delete =
            |key: &ItemKey| Arc::new(internal_write(key.clone(), Change::Delete, ctx.time_us));
        let writes: Vec<Arc<Write>> = keys.iter().map(delete).collect();
        let command = Command::WriteBatch(writes.clone());
        writes.is_empty() || self.propose_command(ctx, command, &writes).is_some()
    }

    /// Schedules an outbox delivery on the leader if the committed writes include outbox records.
    pub(crate) fn schedule_outbox_delivery(&mut self, ctx: &GroupContext, writes: &[Arc<Write>]) {
        let is_outbox_record = |write: &Arc<Write>| {
            OutboxRecord::is_outbox_key(&write.key) && write.change != Change::Delete
        };
        if self.is_leader && writes.iter().any(is_outbox_record) {
            self.outbox.schedule(ctx.now_ms());
        }
    }

    /// Reads the history records of a table that follow the reader's cursor.
    pub(crate) fn read_history(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        let table = pending.request.key.table();
        let (RequestKind::ReadHistory(_, query), Some(scan)) =
            (&pending.request.kind, history_scan(&pending.request))
        else {
            return;
        };
        let start = query.start;
        if !self.sync_derivation(ctx, table) {
            return self.park(ctx, pending);
        }
        let current_version = self.overlay.version(self.commit_index);
        match start {
            ChangeQueryStart::Now => {
                // Wait for the derivation to commit, so that every change after the returned cursor
                // is recorded.
                let empty_batch = Response::Changes(ChangeBatch::empty_at(current_version));
                return self.respond_when_confirmed(
                    ctx,
                    pending.sender,
                    self.last_proposed_index,
                    empty_batch,
                );
            }
            ChangeQueryStart::After(cursor) if cursor >= current_version => {
                let empty_batch = Response::Changes(ChangeBatch::empty_at(cursor));
                return ctx.respond(pending.sender, empty_batch);
            }
            ChangeQueryStart::After(_) | ChangeQueryStart::Oldest => {}
        }
        let (group, epoch) = (self.id, self.epoch);
        let read = StrictStoreRequest::Scan { group, scan };
        let job_id = ctx.submit_to_store(read, Job::ReadChanges { epoch, pending });
        self.overlay.begin_read(job_id);
    }

    /// Responds to a history read with the records that the store has returned.
    pub(crate) fn on_history_read(
        &mut self,
        ctx: &mut GroupContext,
        pending: &PendingRequest,
        reply: StrictStoreReply,
    ) {
        let (StrictStoreReply::ScanPage(page), Some(scan)) =
            (reply, history_scan(&pending.request))
        else {
            return reject(ctx, pending, Rejection::CursorExpired);
        };
        let RangeScanPage { items, resume_after } = self.merge_committed_writes(&scan, page);
        let to_change = |(key, row): (ItemKey, Item)| ChangedItem {
            version: row_version(&key),
            changed_at_us: row.written_us,
            key,
            new_state: ItemAfterChange::Item(Box::new(row)),
        };
        let batch = ChangeBatch {
            changes: items.into_iter().map(to_change).collect(),
            is_caught_up: resume_after.is_none(),
            cursor: resume_after
                .map_or_else(|| self.overlay.version(self.commit_index), |key| row_version(&key)),
        };
        ctx.respond(pending.sender, Response::Changes(batch));
    }
}

/// Builds the range scan for a history read. Returns `None` for any other request.
fn history_scan(request: &Request) -> Option<RangeScan> {
    let (RequestKind::ReadHistory(key_prefix, query), table) = (&request.kind, request.key.table())
    else {
        return None;
    };
    let history_range = key_prefix.range(table);
    Some(RangeScan {
        range: match query.start {
            ChangeQueryStart::After(cursor) => {
                history_range.advance_past(&key_prefix.history_key(table, cursor), false)
            }
            ChangeQueryStart::Now | ChangeQueryStart::Oldest => history_range,
        },
        reverse: false,
        limit: query.limit,
        max_bytes: query.max_bytes,
        projection: ScanProjection::Values,
        background: false,
    })
}
