//! Merges partial replicas when no member of a group is complete, as after a salvage of every store.
//!
//! A partial replica lacks unknown items, but applies the log, so each row that it has is correct.
//! The leader copies the intact rows of every other member over its own, reports a possible loss, and
//! declares itself complete once that is recorded. The others then fetch an ordinary snapshot from it.
//!
//! Guarantees: the result has every item of which a member had an intact copy, and no deleted one. A
//! merge finishes only after every member has responded, and never if one of them is complete. It is
//! valid for one term, and members respond only to their leader, so two merges cannot both finish.
//!
//! Limits: a member that needs entries which all voters have compacted is outdated. It counts as
//! empty even if it is complete, since any of its rows may have been overwritten or deleted.

use std::collections::BTreeMap;

use kinfold_causality::id::NodeId;

use super::{
    PAGE_TIMEOUT_MS, RETRY_DELAY_MS, SnapshotEnv, SnapshotReceiver, SnapshotStep, SnapshotTransfer,
    read_page,
};
use crate::entry::{Index, Term};
use crate::groups::Effect;
use crate::groups::context::GroupContext;
use crate::groups::group_core::GroupCore;
use crate::groups::messages::SnapshotMessage;
use crate::storage::{MissingState, SnapshotCursor, SnapshotPage, SnapshotUpdate};

/// The leader's progress in copying the rows of one member.
#[derive(Debug)]
struct Source {
    /// The start of the next page, or `None` after the last one.
    cursor: Option<SnapshotCursor>,
    /// The id of the request for that page. Retries keep it, so that a late response counts.
    rpc_id: Option<u64>,
    /// How often that page has been requested.
    attempts: usize,
    is_known_partial: bool,
}

impl Source {
    fn at_start(is_known_partial: bool) -> Self {
        let cursor = Some(SnapshotCursor::Items { after: None });
        Source { cursor, rpc_id: None, attempts: 0, is_known_partial }
    }
}

/// The leader's state of a merge. It is not persisted: the next leader starts over.
#[derive(Debug)]
pub(super) struct Merge {
    term: Term,
    sources: BTreeMap<NodeId, Source>,
    is_loss_reported: bool,
}

impl SnapshotTransfer {
    /// Returns the catch-up index if the replica is partial: it has valid rows, but needs more pages.
    fn partial_catch_up_index(&self) -> Option<Index> {
        match self.missing_state.as_ref()? {
            MissingState::Items { catch_up_index, .. }
            | MissingState::DedupRecords { catch_up_index } => Some(*catch_up_index),
            MissingState::Everything | MissingState::Entries { .. } => None,
        }
    }
}

impl SnapshotReceiver {
    /// Returns the index that no row of this partial replica is newer than, or `None` if the replica
    /// is discarded or has all pages.
    pub fn partial_catch_up_index(&self) -> Option<Index> {
        self.transfer.as_ref()?.partial_catch_up_index()
    }

    /// Returns true if this member is a partial leader without a complete successor.
    pub fn should_merge(&self, core: &GroupCore) -> bool {
        self.partial_catch_up_index().is_some() && core.raft.leads_only_incomplete_voters()
    }

    /// Lets a partial replica apply its log up to `index`. Returns true once the store has done so,
    /// and false if the replica is not partial.
    pub fn catch_up_partial_replica(&mut self, env: &mut SnapshotEnv<'_>, index: Index) -> bool {
        let transfer = self.transfer.as_mut();
        let Some(transfer) =
            transfer.filter(|transfer| transfer.partial_catch_up_index().is_some())
        else {
            return false;
        };
        transfer.max_apply_index = transfer.max_apply_index.max(index);
        env.commits.queue_for_apply(env.core.id, transfer.take_entries_up_to(index));
        env.core.store_applied_position.0 >= index
    }

    /// Reads a page of this incomplete or outdated replica for a leader that has applied `applied`.
    pub fn on_merge_request(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
        (from, rpc_id): (NodeId, u64),
        cursor: SnapshotCursor,
        applied: Index,
    ) {
        if env.core.raft.leader().is_none_or(|leader| leader.node != from) {
            return;
        }
        // The leader has found this replica outdated. It keeps its rows until the leader is complete.
        if cursor == SnapshotCursor::StateOnly {
            return read_page(env.core, ctx, (from, rpc_id), cursor, true);
        }
        let is_caught_up = self.catch_up_partial_replica(env, applied);
        let Some(transfer) = &mut self.transfer else {
            return;
        };
        if matches!(transfer.step, SnapshotStep::AwaitingStore(_)) {
            return;
        }
        let cursor = match cursor {
            _ if transfer.missing_state == Some(MissingState::Everything) => {
                SnapshotCursor::StateOnly
            }
            _ if !is_caught_up => return,
            SnapshotCursor::Items { after } => SnapshotCursor::IntactItems { after },
            cursor => cursor,
        };

        // Cancel this member's own request: a late page could add rows behind the leader's cursor.
        (transfer.page_request, transfer.source_node) = (None, None);
        (transfer.failed_attempts, transfer.page_timeout_ms) = (0, PAGE_TIMEOUT_MS);
        transfer.pause(ctx, PAGE_TIMEOUT_MS);
        ctx.snapshot_slots.release(env.core.id);
        read_page(env.core, ctx, (from, rpc_id), cursor, true);
    }

    /// Requests the next page of the merge, or finishes it. Starts one after an ordinary page request
    /// has timed out. Returns false if this member is not merging.
    pub(super) fn advance_merge(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
    ) -> bool {
        let (should_merge, term) = (self.should_merge(env.core), env.core.raft.hard_state().term);
        let Some(transfer) = &mut self.transfer else {
            return false;
        };
        transfer.merge.take_if(|merge| !should_merge || merge.term != term);
        if should_merge && transfer.merge.is_none() && transfer.failed_attempts > 0 {
            transfer.merge =
                Some(Merge { term, sources: BTreeMap::new(), is_loss_reported: false });
            (transfer.failed_attempts, transfer.page_timeout_ms) = (0, PAGE_TIMEOUT_MS);
            transfer.page_request = None;
        }
        let Some(Merge { sources, .. }) = &mut transfer.merge else {
            return false;
        };
        sources.retain(|source, _| env.core.nodes().any(|node| node == *source));
        for node in env.core.nodes().filter(|node| *node != ctx.me.node) {
            sources.entry(node).or_insert_with(|| Source::at_start(false));
        }

        // Give up on outdated rows last, because any other member may still have the missing entries.
        let raft = &env.core.raft;
        let are_remaining_rows_outdated = raft.voter_with_older_entries().is_none()
            && (sources.iter())
                .all(|(node, source)| source.cursor.is_none() || raft.lacks_entries_for(*node));

        // Copy from the members that respond first, so that a forced reconfiguration without the
        // others keeps their rows.
        let next_page = (sources.iter_mut())
            .filter_map(|(node, source)| Some((*node, source.cursor.clone()?, source)))
            .min_by_key(|(_, _, source)| (source.attempts, source.is_known_partial));
        let Some((node, from, source)) = next_page else {
            self.finish_merge(env, ctx);
            return true;
        };
        let from = if are_remaining_rows_outdated { SnapshotCursor::StateOnly } else { from };
        source.attempts += 1;
        let rpc_id = *source.rpc_id.get_or_insert_with(|| (ctx.rng)());
        transfer.step = SnapshotStep::AwaitingPage(rpc_id);
        transfer.due_ms = ctx.now_ms() + transfer.page_timeout_ms;
        let applied = transfer.submitted_index;
        let request = SnapshotMessage::PageRequest { rpc_id, from, applied, accepts_partial: true };
        ctx.send_snapshot_message(node, env.core.id, request);
        true
    }

    /// Returns true if this member's latest page request belongs to a merge.
    pub fn is_merging(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.merge.is_some())
    }

    /// Adds a page to the leader's rows. If its source is complete, resumes the ordinary transfer.
    pub fn on_merge_page(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
        (from, rpc_id): (NodeId, u64),
        page: SnapshotPage,
        is_partial: bool,
    ) {
        let transfer = self.transfer.as_mut();
        let Some(transfer) =
            transfer.filter(|transfer| transfer.step == SnapshotStep::AwaitingPage(rpc_id))
        else {
            return;
        };
        transfer.pause(ctx, 0);
        (transfer.failed_attempts, transfer.page_timeout_ms) = (0, PAGE_TIMEOUT_MS);
        if !is_partial {
            (transfer.merge, transfer.source_node, transfer.dedup_cursor) = (None, Some(from), 0);
            return;
        }
        let (item_count, bytes) = (page.items.len(), page.size_bytes());
        let is_stale = page.state.applied.0 < transfer.submitted_index;
        let Some(Merge { sources, .. }) = &mut transfer.merge else {
            return;
        };
        // A member without rows responds however far it lags.
        if is_stale && bytes > 0 {
            return;
        }

        // This member may have been complete until now, and have supplied rows to the others.
        if sources.get(&from).is_some_and(|source| !source.is_known_partial) {
            for source in sources.values_mut().filter(|source| source.is_known_partial) {
                *source = Source::at_start(true);
            }
        }
        sources.insert(from, Source { cursor: page.next, ..Source::at_start(true) });
        if is_stale {
            return;
        }

        if let Some(
            MissingState::Items { catch_up_index, .. }
            | MissingState::DedupRecords { catch_up_index },
        ) = &mut transfer.missing_state
        {
            *catch_up_index = page.catch_up_index.max(*catch_up_index);
        }
        ctx.effects.push(Effect::SnapshotPageReceived { item_count, bytes });
        page.dedup_records.iter().for_each(|record| env.dedup_usage.add(record));
        let update = SnapshotUpdate {
            items: page.items,
            dedup_records: page.dedup_records,
            change_records: page.change_records,
            tracked_tables: page.state.tracked_tables,
            missing_state: transfer.missing_state.clone(),
            ..SnapshotUpdate::default()
        };
        self.commit_snapshot_update(env, ctx, update, None);
    }

    /// Reports the possible loss. Once it is recorded, continues as after the last page of a snapshot.
    fn finish_merge(&mut self, env: &mut SnapshotEnv<'_>, ctx: &mut GroupContext) {
        let transfer = self.transfer.as_mut().expect("a merge is part of a transfer");
        let merge = transfer.merge.as_mut().expect("the leader is merging");
        if !merge.is_loss_reported {
            merge.is_loss_reported = true;
            ctx.report_loss(Effect::UnknownItemsLost);
        }
        if ctx.awaits_loss_record() {
            return transfer.pause(ctx, RETRY_DELAY_MS);
        }
        let catch_up_index = transfer.partial_catch_up_index().expect("the leader is partial");
        let missing_state = Some(MissingState::Entries { catch_up_index });
        (transfer.merge, transfer.max_apply_index) = (None, Index::MAX);
        transfer.missing_state.clone_from(&missing_state);
        let entries = transfer.take_entries_up_to(Index::MAX);
        let update = SnapshotUpdate { missing_state, ..SnapshotUpdate::default() };
        self.commit_snapshot_update(env, ctx, update, None);
        env.commits.queue_for_apply(env.core.id, entries);
    }
}
