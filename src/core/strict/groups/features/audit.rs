//! Replica consistency check: verifies that the members of a group have identical rows at the same
//! log index.
//!
//! Checksums detect bit rot, but not rows that are missing, left over or wrong after a lost disk
//! write or a bug. Each node therefore cycles through the groups that it leads and compares their
//! replicas, one page at a time.
//!
//! Writes continue during the check. The leader picks a log index and records the keys that later
//! entries change. All members then read the page, and only the unchanged keys are compared.
//!
//! Guarantees: a node without write traffic sends no audit requests, unless its groups are too large
//! to finish a pass in time at the regular interval. A difference is reported only if a second read
//! confirms it. The audit repairs nothing, because it cannot know which replica is correct.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kinfold_causality::id::{ItemKey, NodeId, Partition};

use super::scrub::{CheckCursor, max_batch_ms, next_cursor, scheduled_start_ms};
use crate::entry::{Command, Entry, Index};
use crate::groups::context::{GroupContext, Job};
use crate::groups::group::RaftGroup;
use crate::groups::group_core::GroupCore;
use crate::groups::local_groups::LocalGroups;
use crate::groups::membership::snapshot::SNAPSHOT_PAGE_BYTES;
use crate::groups::messages::SnapshotMessage;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::storage::{SnapshotCursor, SnapshotPage, StrictStoreRequest};

/// The regular interval between audited pages, in milliseconds. Each member reads and sends the page,
/// which should be negligible next to client traffic.
const AUDIT_INTERVAL_MS: u64 = 10_000;
/// How long the replica consistency check waits for the replicas to apply the chosen log entry, in
/// milliseconds. Long enough for a heartbeat and a store commit.
const APPLY_DELAY_MS: u64 = 400;
/// How long it waits for their pages, which may be read from a slow disk or throttled.
const PAGE_TIMEOUT_MS: u64 = 2_000;
/// Number of times that a page cannot be compared before the rest of its group is skipped.
const MAX_FAILED_ATTEMPTS: u32 = 3;
/// How long after startup the audit waits for this node to lead the group at its cursor again.
const LEADERSHIP_WAIT_MS: u64 = 60_000;
/// The audit runs only if the node has committed a write within this many milliseconds.
const RECENT_WRITE_WINDOW_MS: u64 = 200;
/// Limit on the total size of the item keys written while a page of rows is being compared across
/// replicas. If more keys are written, the page is skipped until a later pass.
const MAX_CHANGED_KEY_BYTES: usize = 1 << 20;

/// A row that differs between the leader and a follower: the follower's node id and the item key.
type RowMismatch = (NodeId, ItemKey);

/// The progress of a node's replica consistency check.
#[derive(Debug)]
pub(crate) struct ReplicaAudit {
    /// The group being audited, and the key after which its next page starts.
    pub cursor: CheckCursor,
    due_ms: u64,
    failed_attempts: u32,
    /// The estimated size of the groups that this node leads.
    led_bytes: u64,
    /// The interval between comparisons of two pages of rows, in milliseconds. Tests use a shorter
    /// interval.
    pub interval_ms: u64,
    /// The mismatches from the previous read of this page, which a second read must confirm.
    unconfirmed_mismatches: BTreeSet<RowMismatch>,
    /// The number of mismatches reported so far.
    mismatch_count: u64,
}

impl Default for ReplicaAudit {
    fn default() -> Self {
        ReplicaAudit {
            cursor: (Partition(0), None),
            due_ms: 0,
            failed_attempts: 0,
            led_bytes: 0,
            interval_ms: AUDIT_INTERVAL_MS,
            unconfirmed_mismatches: BTreeSet::new(),
            mismatch_count: 0,
        }
    }
}

/// The leader's state while comparing one page of rows across replicas.
#[derive(Debug)]
pub(crate) struct PageComparison {
    /// The log index at which the rows are compared.
    log_index: Index,
    /// The keys changed after `log_index`, which are excluded from the comparison.
    changed_keys: BTreeSet<ItemKey>,
    changed_key_bytes: usize,
    /// The id of the page requests, or `None` until they are sent.
    rpc_id: Option<u64>,
    requested_ms: u64,
    requested_count: usize,
    pages: BTreeMap<NodeId, SnapshotPage>,
}

/// Returns the item key after which the replica's next page starts, or `None` if this page holds
/// the replica's last items.
fn resume_key(page: &SnapshotPage) -> Option<&ItemKey> {
    match &page.next {
        Some(SnapshotCursor::Items { after }) => after.as_ref(),
        _ => None,
    }
}

impl PageComparison {
    /// Records the keys that a newly committed entry changes.
    pub fn on_committed(&mut self, entry: &Entry) {
        if self.changed_key_bytes > MAX_CHANGED_KEY_BYTES
            || is_planted(PlantedBug::AuditIgnoresConcurrentWrites)
        {
            return;
        }
        let dropped_items = match &entry.command {
            Command::DropTable(dropped_items) => &dropped_items.keys[..],
            _ => &[],
        };
        let written_keys = entry.command.writes().iter().map(|write| &write.key);
        for key in written_keys.chain(dropped_items) {
            if self.changed_keys.insert(key.clone()) {
                self.changed_key_bytes += key.as_bytes().len();
            }
        }
    }

    /// Returns the rows that differ from the local page, and the key after which the next page
    /// starts. Returns `None` if the local page is missing or too many keys have changed.
    fn find_mismatches(
        &self,
        core: &GroupCore,
        me: NodeId,
    ) -> Option<(BTreeSet<RowMismatch>, Option<ItemKey>)> {
        let are_all_changes_tracked = self.changed_key_bytes <= MAX_CHANGED_KEY_BYTES;
        let local_page = self.pages.get(&me).filter(|_| are_all_changes_tracked)?;
        let page_end_key = self.pages.values().filter_map(resume_key).min();
        let is_comparable = |key: &ItemKey| {
            page_end_key.is_none_or(|page_end_key| key <= page_end_key)
                && !self.changed_keys.contains(key)
                && !core.state.dropped_tables.contains(key.table())
        };
        let mut mismatches = BTreeSet::new();
        for (node, page) in &self.pages {
            for (left_page, right_page) in [(local_page, page), (page, local_page)] {
                let mismatched_items = left_page.items.iter().filter(|(key, item)| {
                    let position =
                        right_page.items.binary_search_by(|(other_key, _)| other_key.cmp(key));
                    is_comparable(key)
                        && !position.is_ok_and(|position| right_page.items[position].1 == *item)
                });
                mismatches.extend(mismatched_items.map(|(key, _)| (*node, key.clone())));
            }
        }
        Some((mismatches, page_end_key.cloned()))
    }

    /// Requests the page after this key from every live full replica, including the local one.
    fn request_audit_pages(
        &mut self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        start_after_key: Option<ItemKey>,
    ) {
        let (group, rpc_id, from) =
            (core.id, (ctx.rng)(), SnapshotCursor::Items { after: start_after_key });
        (self.rpc_id, self.requested_count) = (Some(rpc_id), 1);
        self.pages.clear();
        let members = core.raft.members();
        for member in &members.voters {
            let is_down = ctx.down_nodes.contains(&member.node);
            if member.node != ctx.me.node && !is_down && !members.is_witness(*member) {
                let request = SnapshotMessage::PageRequest {
                    rpc_id,
                    from: from.clone(),
                    applied: self.log_index,
                    accepts_partial: false,
                };
                ctx.send_snapshot_message(member.node, group, request);
                self.requested_count += 1;
            }
        }
        let read_request =
            StrictStoreRequest::ReadSnapshotPage { group, from, max_bytes: SNAPSHOT_PAGE_BYTES };
        ctx.submit_to_store(read_request, Job::Audit(group, rpc_id));
    }
}

impl ReplicaAudit {
    /// Returns the number of mismatches reported so far.
    pub fn mismatch_count(&self) -> u64 {
        self.mismatch_count
    }

    /// Runs the next step of the replica audit if it is due.
    pub(crate) fn tick(&mut self, ctx: &mut GroupContext, groups: &mut LocalGroups) {
        let now_ms = ctx.now_ms();
        if let Some(group) = groups.running.get_mut(&self.cursor.0) {
            self.end_comparison_if_due(ctx, group);
        }
        if now_ms < self.due_ms {
            return;
        }

        let has_recent_write = (ctx.last_write_ms)
            .is_some_and(|last_write_ms| now_ms < last_write_ms + RECENT_WRITE_WINDOW_MS);
        let may_send = has_recent_write || self.is_large(self.led_bytes);
        match groups.running.get_mut(&self.cursor.0) {
            Some(RaftGroup { core, audit_comparison: Some(comparison), .. })
                if may_send && core.is_leader =>
            {
                comparison.requested_ms = scheduled_start_ms(self.due_ms, now_ms);
                self.due_ms = now_ms + PAGE_TIMEOUT_MS;
                comparison.request_audit_pages(core, ctx, self.cursor.1.clone());
            }
            Some(RaftGroup { audit_comparison: comparison @ Some(_), .. }) => {
                *comparison = None;
                self.due_ms = now_ms + self.interval_ms;
            }
            _ if has_recent_write || self.is_large(ctx.store_bytes) => {
                self.begin_comparison(ctx, groups)
            }
            _ => {}
        }
    }

    /// Returns whether a pass over this many bytes would take too long at the regular interval.
    fn is_large(&self, bytes: u64) -> bool {
        max_batch_ms(SNAPSHOT_PAGE_BYTES as u64, bytes) < self.interval_ms
    }

    /// Starts a comparison at the commit index of the next group that this node leads, beginning at
    /// the audit cursor.
    fn begin_comparison(&mut self, ctx: &mut GroupContext, groups: &mut LocalGroups) {
        let (cursor_partition, now_ms) = (self.cursor.0, ctx.now_ms());
        let group_count = groups.running.len() + groups.dormant.len();
        let groups_from_cursor = groups.running.range(cursor_partition..);
        let groups_before_cursor =
            groups.running.range((Bound::Unbounded, Bound::Excluded(cursor_partition)));
        let mut led_partitions = groups_from_cursor
            .chain(groups_before_cursor)
            .filter(|(_, group)| group.core.is_leader)
            .map(|(partition, _)| *partition);
        self.led_bytes =
            ctx.store_bytes / group_count.max(1) as u64 * led_partitions.clone().count() as u64;
        self.due_ms = now_ms + APPLY_DELAY_MS;
        let led_partition = led_partitions.next();
        let Some(group) = led_partition.and_then(|partition| groups.running.get_mut(&partition))
        else {
            return;
        };

        if group.core.id != cursor_partition {
            if self.cursor.1.is_some() && now_ms < ctx.loaded_ms + LEADERSHIP_WAIT_MS {
                return;
            }
            self.cursor = (group.core.id, None);
            self.unconfirmed_mismatches.clear();
        }
        group.audit_comparison = Some(Box::new(PageComparison {
            log_index: group.core.commit_index,
            changed_keys: BTreeSet::new(),
            changed_key_bytes: 0,
            rpc_id: None,
            requested_ms: 0,
            requested_count: 0,
            pages: BTreeMap::new(),
        }));
    }

    /// Compares the requested pages once all have arrived or timed out, and schedules the next ones.
    fn end_comparison_if_due(&mut self, ctx: &mut GroupContext, group: &mut RaftGroup) {
        let Some(mut comparison) = group.audit_comparison.take_if(|comparison| {
            let has_all_pages = comparison.pages.len() >= comparison.requested_count;
            comparison.rpc_id.is_some() && (has_all_pages || ctx.now_ms() >= self.due_ms)
        }) else {
            return;
        };
        let local_items = comparison.pages.get(&ctx.me.node).map(|page| &page.items);
        let sizes = local_items
            .into_iter()
            .flatten()
            .map(|(key, item)| key.as_bytes().len() + item.value.len());
        let interval_ms =
            self.interval_ms.min(max_batch_ms(sizes.sum::<usize>() as u64, self.led_bytes));
        self.due_ms = comparison.requested_ms + interval_ms;

        let previous_cursor = self.cursor.clone();
        self.compare_pages(ctx, &group.core, &comparison);
        // The next page can use the same log index, which saves the wait for a newer one.
        let is_next_page = self.cursor.0 == previous_cursor.0 && self.cursor != previous_cursor;
        if is_next_page
            && interval_ms < PAGE_TIMEOUT_MS
            && comparison.changed_key_bytes < MAX_CHANGED_KEY_BYTES / 2
        {
            comparison.rpc_id = None;
            group.audit_comparison = Some(comparison);
        }
    }

    /// Reports the rows that differed in two consecutive comparisons, and advances the cursor unless
    /// the page must be compared again.
    fn compare_pages(
        &mut self,
        ctx: &mut GroupContext,
        core: &GroupCore,
        comparison: &PageComparison,
    ) {
        let partition = self.cursor.0;
        let result = comparison.find_mismatches(core, ctx.me.node);
        if result.is_none() && self.failed_attempts < MAX_FAILED_ATTEMPTS {
            self.failed_attempts += 1;
            return;
        }
        self.failed_attempts = 0;
        let (mismatches, page_end_key) = result.unwrap_or_default();
        let unconfirmed_mismatches = std::mem::take(&mut self.unconfirmed_mismatches);
        if unconfirmed_mismatches.is_empty() && !mismatches.is_empty() {
            // Compare the page again before reporting: a single mismatch may be transient, for
            // example while a member deletes its rows or repairs a row from a later write.
            self.unconfirmed_mismatches = mismatches;
            return;
        }
        let confirmed_mismatches: Vec<&RowMismatch> =
            mismatches.intersection(&unconfirmed_mismatches).collect();
        self.mismatch_count += confirmed_mismatches.len() as u64;
        for node_mismatches in confirmed_mismatches.chunk_by(|left, right| left.0 == right.0) {
            let (node, key) = node_mismatches[0];
            ctx.log_fault(format!(
                "replicas of strict items differ: in partition {}, node {node} has {} rows that \
                 differ from this node's, first {key:?}; see \"Replicas differ\" in \
                 docs/troubleshooting.md",
                partition.0,
                node_mismatches.len()
            ));
        }
        self.cursor = next_cursor(partition, page_end_key);
    }
}

/// Adds a replica's page of rows to the running consistency check. Returns the page unused if the
/// check did not request it.
pub(crate) fn accept_page(
    comparison: Option<&mut PageComparison>,
    core: &GroupCore,
    from: NodeId,
    rpc_id: u64,
    page: SnapshotPage,
) -> Option<SnapshotPage> {
    let Some(comparison) = comparison.filter(|comparison| comparison.rpc_id == Some(rpc_id)) else {
        return Some(page);
    };
    if page.state.applied.0 >= comparison.log_index && page.catch_up_index <= core.commit_index {
        comparison.pages.insert(from, page);
    }
    None
}
