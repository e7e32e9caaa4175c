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
//! Guarantees: a node without write traffic sends no audit requests. A difference is reported only
//! if a second read confirms it. The audit repairs nothing, because it cannot know which replica is
//! correct.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::planted_bugs::{PlantedBug, is_planted};

use crate::entry::{Command, Entry, Index};
use crate::groups::context::{GroupContext, Job};
use crate::groups::group::RaftGroup;
use crate::groups::group_core::GroupCore;
use crate::groups::membership::snapshot::SNAPSHOT_PAGE_BYTES;
use crate::groups::messages::SnapshotMessage;
use crate::storage::{SnapshotCursor, SnapshotPage, StrictStoreRequest};

/// The interval between audited pages, in milliseconds. Each member reads and sends the page, which
/// should be negligible next to client traffic.
const AUDIT_INTERVAL_MS: u64 = 10_000;
/// How long the replica consistency check waits at each step, in milliseconds: first for the
/// replicas to apply the chosen log entry, then for their rows. Long enough for a heartbeat and a
/// store commit.
const AUDIT_STEP_DELAY_MS: u64 = 400;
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
    cursor: (Partition, Option<ItemKey>),
    due_ms: u64,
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
    fn find_mismatches(&self, me: NodeId) -> Option<(BTreeSet<RowMismatch>, Option<ItemKey>)> {
        let are_all_changes_tracked = self.changed_key_bytes <= MAX_CHANGED_KEY_BYTES;
        let local_page = self.pages.get(&me).filter(|_| are_all_changes_tracked)?;
        let page_end_key = self.pages.values().filter_map(resume_key).min();
        let is_comparable = |key: &ItemKey| {
            page_end_key.is_none_or(|page_end_key| key <= page_end_key)
                && !self.changed_keys.contains(key)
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
        self.rpc_id = Some(rpc_id);
        let members = core.raft.members();
        for member in &members.voters {
            let is_down = ctx.down_nodes.contains(&member.node);
            if member.node != ctx.me.node && !is_down && !members.is_witness(*member) {
                let request = SnapshotMessage::PageRequest {
                    rpc_id,
                    from: from.clone(),
                    applied: self.log_index,
                };
                ctx.send_snapshot_message(member.node, group, request);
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
    pub(crate) fn tick(
        &mut self,
        ctx: &mut GroupContext,
        groups: &mut BTreeMap<Partition, RaftGroup>,
    ) {
        let now_ms = ctx.now_ms();
        if now_ms < self.due_ms {
            return;
        }
        let has_recent_write = (ctx.last_write_ms)
            .is_some_and(|last_write_ms| now_ms < last_write_ms + RECENT_WRITE_WINDOW_MS);
        let (partition, start_after_key) = self.cursor.clone();
        let group = groups.get_mut(&partition);
        let Some(RaftGroup { core, audit_comparison: comparison_slot @ Some(_), .. }) = group
        else {
            if has_recent_write {
                self.begin_comparison(ctx, groups);
            }
            return;
        };
        let were_pages_requested =
            comparison_slot.as_ref().is_some_and(|comparison| comparison.rpc_id.is_some());
        if !were_pages_requested
            && has_recent_write
            && core.is_leader
            && let Some(comparison) = comparison_slot
        {
            self.due_ms = now_ms + AUDIT_STEP_DELAY_MS;
            return comparison.request_audit_pages(core, ctx, start_after_key);
        }
        self.due_ms = now_ms + self.interval_ms;
        if let Some(comparison) = comparison_slot.take().filter(|_| were_pages_requested) {
            self.end_comparison(ctx, &comparison);
        }
    }

    /// Starts a comparison at the commit index of the next group that this node leads, beginning at
    /// the audit cursor.
    fn begin_comparison(
        &mut self,
        ctx: &mut GroupContext,
        groups: &mut BTreeMap<Partition, RaftGroup>,
    ) {
        let cursor_partition = self.cursor.0;
        let groups_from_cursor = groups.range(cursor_partition..);
        let groups_before_cursor =
            groups.range((Bound::Unbounded, Bound::Excluded(cursor_partition)));
        let led_partition =
            groups_from_cursor.chain(groups_before_cursor).find(|(_, group)| group.core.is_leader);
        let led_partition = led_partition.map(|(partition, _)| *partition);
        self.due_ms = ctx.now_ms() + AUDIT_STEP_DELAY_MS;
        let Some(group) = led_partition.and_then(|partition| groups.get_mut(&partition)) else {
            return;
        };
        if group.core.id != cursor_partition {
            self.cursor = (group.core.id, None);
            self.unconfirmed_mismatches.clear();
        }
        group.audit_comparison = Some(Box::new(PageComparison {
            log_index: group.core.commit_index,
            changed_keys: BTreeSet::new(),
            changed_key_bytes: 0,
            rpc_id: None,
            pages: BTreeMap::new(),
        }));
    }

    /// Finishes comparing a page across replicas. Reports the rows that differed in two consecutive
    /// comparisons, and schedules a second comparison after a first mismatch.
    fn end_comparison(&mut self, ctx: &mut GroupContext, comparison: &PageComparison) {
        let partition = self.cursor.0;
        let (mismatches, page_end_key) =
            comparison.find_mismatches(ctx.me.node).unwrap_or_default();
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
        self.cursor = match page_end_key {
            Some(key) => (partition, Some(key)),
            None => (Partition(partition.0.wrapping_add(1)), None),
        };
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
