//! Tombstone GC: purges tombstones once the deleted value can no longer be resurrected.
//!
//! A tombstone must be kept while any replica may still hold the deleted value. It can be purged
//! when all of these hold:
//!
//! - It is older than `reap_after`, plus the retention period if the table has a change feed (see
//!   [`changes`](crate::changes)).
//! - Every cluster that the table is replicated from and to has applied the tombstone.
//! - Every primary holds exactly this tombstone.
//! - Every member reports that it has no hints or misplaced rows for the partition, and no work in
//!   flight that predates the previous vote.
//!
//! Age alone is never enough: nothing is purged while a member is down.
//!
//! The partition's first primary finds old tombstones with [sweeps](super::due_sweeps). It runs
//! three votes, `reap_after` apart, and each must be unanimous.
//! A member whose process was paused in between votes no. Three votes are needed because a copy of
//! the deleted value could be in flight to a fallback node during the first vote, be read there
//! before the second, and then be in flight to a primary as a read repair. Anything in flight
//! during the second vote has arrived by the third, because no request lasts for `reap_after`.
//! (Riak purges after a fixed three seconds and has the "doomstone" problem; Cassandra purges after
//! `gc_grace` and relies on operators to repair in time.)
//!
//! Guarantees: tombstone GC never resurrects a deleted value. A primary that missed the purge
//! request spreads the tombstone again through anti-entropy, and it is collected again later.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kinfold_causality::id::{ItemKey, NodeId, TableId};
use kinfold_causality::limits::Limit;
use kinfold_causality::siblings::StateHash;
use kinfold_cluster::membership::MemberStatus;

use super::budget::BackgroundTask;
use super::change_log;
use super::due_sweeps::{DueSweeps, TablePartition};
use super::tombstone_votes::{TombstoneVotes, VoteHistory};
use crate::anti_entropy::{
    AntiEntropyCaller, AntiEntropyRequest, AntiEntropyResponse, AntiEntropyResult,
    RESPONSE_TIMEOUT_MS,
};
use crate::changes::TOMBSTONE_EXTRA_RETENTION_MS;
use crate::cluster::primaries;
use crate::effect::{DueKind, MerkleLeaf, StoreResult};
use crate::io::Io;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::UNKNOWN_REPLICATION_FACTOR;

/// Number of unanimous votes that a tombstone must pass before it is purged.
pub const REQUIRED_GC_VOTES: u32 = 3;
/// Maximum number of tombstones per GC vote request: about 25 KB with typical item keys.
const GC_BATCH_SIZE: usize = 512;
/// Interval between checks for the votes of dropped tables and moved partitions. They only occupy
/// memory, and a check visits every table and partition that has votes.
const VOTE_CLEANUP_INTERVAL_MS: u64 = 60_000;

/// A tombstone GC vote in progress, or the purge that follows the final vote.
#[derive(Debug)]
struct GcRound {
    /// Identifies the round, so that responses for earlier rounds are ignored.
    round_id: u64,
    rows: TablePartition,
    tombstones: Vec<(ItemKey, StateHash)>,
    /// How many GC votes the tombstones in this round have already passed, and when.
    vote_history: VoteHistory,
    /// The members that have not responded yet.
    pending_nodes: BTreeSet<NodeId>,
    primaries: Vec<NodeId>,
    /// Indexes into `items` of the tombstones that every responding primary has confirmed.
    agreed_indexes: BTreeSet<u32>,
    /// Whether the tombstones have passed enough votes and this round purges them.
    is_purging: bool,
    deadline_ms: u64,
}

/// A batch of one partition's tombstones that have passed the same GC votes and are due for the
/// next vote.
type GcBatch = (TablePartition, VoteHistory, Vec<(ItemKey, StateHash)>);

/// Coordinates tombstone GC for the partitions whose first primary is this node.
#[derive(Default)]
pub(crate) struct TombstoneGc {
    votes: TombstoneVotes,
    next_vote_cleanup_ms: u64,
    sweeps: DueSweeps,
    /// The batches from the latest page of a sweep.
    queue: VecDeque<GcBatch>,
    round: Option<GcRound>,
    /// For each replicated table, the cluster time in microseconds before which all linked clusters
    /// have applied its changes. `None` until the runtime has read the replications.
    holds: Option<BTreeMap<TableId, u64>>,
}

impl TombstoneGc {
    /// Replaces the holds of replicated tables.
    pub fn set_holds(&mut self, holds: BTreeMap<TableId, u64>) {
        self.holds = Some(holds);
    }

    /// Returns the cluster time up to which a table and its linked clusters have exchanged their changes, or
    /// `None` if it has no links.
    pub fn hold_us(&self, io: &Io<'_>, table: TableId) -> Option<u64> {
        let Some(holds) = &self.holds else {
            // Any table with a change feed may be replicated.
            let may_be_linked =
                io.cluster.table(table).is_some_and(|table| table.definition.changes.is_some());
            return may_be_linked.then_some(0);
        };
        holds.get(&table).copied().filter(|_| !is_planted(PlantedBug::TombstoneHoldIgnored))
    }

    /// Returns whether a linked cluster may lack a tombstone that all primaries had at its last
    /// vote. The tombstone's own timestamp proves nothing, because it may have arrived much later.
    fn is_held(&self, io: &Io<'_>, table: TableId, history: VoteHistory) -> bool {
        let vote_age_us = io.now.monotonic_ms.saturating_sub(history.last_vote_ms) * 1_000;
        let now_us = change_log::now_us(io);
        let voted_at_us = now_us.saturating_sub(vote_age_us);
        // A time in the future is from a clock that was ahead. Once the clock reaches it, it allows
        // one more vote, but a purge needs two.
        self.hold_us(io, table).is_some_and(|until_us| until_us <= voted_at_us || until_us > now_us)
    }

    /// Records that one of these rows became a tombstone at `deleted_at_us`.
    pub fn note_tombstone(&mut self, rows: TablePartition, deleted_at_us: u64) {
        self.sweeps.note(rows, deleted_at_us);
    }

    /// Queues the tombstones among a page of due rows that are ready for their next vote.
    pub fn on_due_rows(&mut self, io: &mut Io<'_>, reply: StoreResult) {
        let is_due = |_: &Io<'_>, at_us, leaf: &MerkleLeaf| leaf.deleted_at_us == Some(at_us);
        let Some((rows, tombstones)) = self.sweeps.on_page(io, (DueKind::Tombstone, reply), is_due)
        else {
            return;
        };
        let (now_ms, grace_ms) = (io.now.monotonic_ms, io.repair_settings.tombstone_grace_ms);
        if self.votes.is_full() {
            // Forget GC votes older than three grace periods: consecutive votes are at most two
            // periods apart, and the third is a margin for slow nodes.
            self.votes.remove_older_than(now_ms.saturating_sub(grace_ms.saturating_mul(3)));
        }
        let mut batches: BTreeMap<VoteHistory, Vec<(ItemKey, StateHash)>> = BTreeMap::new();
        for (key, hash) in
            tombstones.into_iter().filter_map(|(_, leaf)| Some((leaf.key, leaf.hash?)))
        {
            self.votes.mark_seen(rows, hash);
            let vote_history = self.votes.history_of(rows, hash);
            let must_wait = if vote_history.votes_passed == 0 {
                self.votes.is_full()
            } else {
                now_ms < vote_history.last_vote_ms.saturating_add(grace_ms)
                    || self.is_held(io, key.table(), vote_history)
            };
            if !must_wait {
                batches.entry(vote_history).or_default().push((key, hash));
            }
        }
        for (vote_history, items) in batches {
            let batches = Limit::TombstoneBatch.chunks(&items, GC_BATCH_SIZE);
            self.queue.extend(batches.map(|items| (rows, vote_history, items.to_vec())));
        }
        self.tick(io);
    }

    /// Times out the current tombstone GC round, and starts the next vote or looks for more
    /// tombstones.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let is_timed_out = |round: &GcRound| now_ms >= round.deadline_ms;
        if self.round.as_ref().is_some_and(is_timed_out) {
            self.abort_round();
        }
        if now_ms >= self.next_vote_cleanup_ms {
            self.next_vote_cleanup_ms = now_ms + VOTE_CLEANUP_INTERVAL_MS;
            self.votes.retain_partitions(|rows| is_coordinator(io, rows));
        }
        while self.round.is_none()
            && !self.queue.is_empty()
            && io.budget.may_start_step(BackgroundTask::TombstoneGc, now_ms)
            && let Some(batch) = self.queue.pop_front()
        {
            self.start_vote(io, batch);
        }
        if self.round.is_none() && self.queue.is_empty() {
            // A sweep ends after its last vote, so all its tombstones are ready for the next sweep.
            let pause_ms = io.repair_settings.tombstone_grace_ms;
            let pause_end_ms = |finished_ms: u64| finished_ms.saturating_add(pause_ms);
            let swept =
                self.sweeps.request_page(io, DueKind::Tombstone, pause_end_ms, purgeable_until_us);
            for rows in swept {
                self.votes.remove_unseen(rows);
            }
        }
    }

    fn start_vote(&mut self, io: &mut Io<'_>, (rows, history, items): GcBatch) {
        let cluster = io.cluster;
        let Some(ring) = cluster.stable_ring().filter(|_| purgeable_until_us(io, rows).is_some())
        else {
            return;
        };
        let (partition, replication_factor) = (rows.0, cluster.replication_factor_of(rows.1));
        let primaries = primaries(ring, partition, replication_factor).to_vec();
        let members: BTreeSet<NodeId> = cluster
            .membership
            .members()
            .filter(|member| member.status != MemberStatus::Removed)
            .map(|member| member.node)
            .collect();
        let now_ms = io.now.monotonic_ms;
        let skip_vote = is_planted(PlantedBug::TombstonesPurgedByAge);
        let round_id = io.next_id();
        self.round = Some(GcRound {
            round_id,
            rows,
            agreed_indexes: (0..items.len() as u32).collect(),
            tombstones: items.clone(),
            vote_history: VoteHistory {
                votes_passed: if skip_vote { REQUIRED_GC_VOTES } else { history.votes_passed },
                ..history
            },
            pending_nodes: members.clone(),
            primaries,
            is_purging: false,
            deadline_ms: now_ms + RESPONSE_TIMEOUT_MS,
        });
        if skip_vote {
            return self.finish_vote(io);
        }
        let vote_request = AntiEntropyRequest::RequestGcVote {
            partition,
            class: replication_factor,
            layout_version: ring.layout().version(),
            since_first_vote_ms: match history.votes_passed {
                0 => 0,
                _ => now_ms - history.first_vote_ms,
            },
            items,
        };
        send_to_voters(io, round_id, members, &vote_request);
    }

    /// Handles a cluster member's vote on purging tombstones, or its confirmation that they were
    /// purged. The member may be this node.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        round_id: u64,
        from: NodeId,
        response: AntiEntropyResult,
    ) {
        let current_round = self.round.as_mut();
        let Some(round) = current_round.filter(|round| round.round_id == round_id) else {
            return;
        };
        match (round.is_purging, response) {
            (false, Ok(AntiEntropyResponse::Vote { is_safe_to_purge: true, matching_indexes })) => {
                if !round.pending_nodes.remove(&from) {
                    return;
                }
                if round.primaries.contains(&from) {
                    round
                        .agreed_indexes
                        .retain(|index| matching_indexes.binary_search(index).is_ok());
                }
                if round.pending_nodes.is_empty() {
                    self.finish_vote(io);
                }
            }
            (true, Ok(AntiEntropyResponse::PurgeAck)) => {
                if round.pending_nodes.remove(&from) && round.pending_nodes.is_empty() {
                    self.round = None;
                }
            }
            _ => self.abort_round(),
        }
    }

    /// Aborts the round if one of its requests or responses was lost.
    pub fn on_lost(&mut self, round_id: u64) {
        let current_round = self.round.as_ref();
        if current_round.is_some_and(|round| round.round_id == round_id) {
            self.abort_round();
        }
    }

    /// Aborts the current tombstone GC round after a no vote or a timeout. The round's tombstones
    /// must pass all votes again.
    fn abort_round(&mut self) {
        let Some(round) = self.round.take() else {
            return;
        };
        let state_hashes = round.tombstones.iter().map(|(_, hash)| *hash);
        self.votes.remove(round.rows, state_hashes);
    }

    /// Records a unanimous GC vote, and sends the purge request once the tombstones have passed
    /// `REQUIRED_GC_VOTES` votes.
    fn finish_vote(&mut self, io: &mut Io<'_>) {
        let Some(round) = self.round.take() else {
            return;
        };
        let now_ms = io.now.monotonic_ms;
        let rows = round.rows;
        let state_hashes = round.tombstones.iter().map(|(_, hash)| *hash);
        self.votes.remove(rows, state_hashes);
        let items = round.tombstones.into_iter().zip(0u32..);
        let agreed_items = items.filter(|(_, index)| round.agreed_indexes.contains(index));
        let confirmed_tombstones: Vec<_> = agreed_items.map(|(item, _)| item).collect();
        let history = VoteHistory {
            votes_passed: round.vote_history.votes_passed + 1,
            first_vote_ms: match round.vote_history.votes_passed {
                0 => now_ms,
                _ => round.vote_history.first_vote_ms,
            },
            last_vote_ms: now_ms,
        };
        if confirmed_tombstones.is_empty() {
            return;
        }
        if history.votes_passed < REQUIRED_GC_VOTES {
            let state_hashes = confirmed_tombstones.iter().map(|(_, hash)| *hash);
            return self.votes.insert(rows, history, state_hashes);
        }
        let round_id = io.next_id();
        let voters: BTreeSet<NodeId> = round.primaries.iter().copied().collect();
        self.round = Some(GcRound {
            round_id,
            tombstones: confirmed_tombstones.clone(),
            pending_nodes: voters.clone(),
            agreed_indexes: BTreeSet::new(),
            is_purging: true,
            deadline_ms: now_ms + RESPONSE_TIMEOUT_MS,
            ..round
        });
        let purge_request =
            AntiEntropyRequest::PurgeTombstones { partition: rows.0, items: confirmed_tombstones };
        send_to_voters(io, round_id, voters, &purge_request);
    }
}

/// Returns whether the table exists, and this node is the first primary in the newest layout.
/// Otherwise no sweep will visit these rows.
fn is_coordinator(io: &Io<'_>, (partition, table): TablePartition) -> bool {
    let first_primary = io.cluster.ring().and_then(|ring| primaries(ring, partition, 1).first());
    io.cluster.table(table).is_some() && first_primary == Some(&io.me)
}

/// Returns the latest deletion time at which these rows are old enough for a vote. Returns `None`
/// unless this node is their first primary, and all members are up.
fn purgeable_until_us(io: &Io<'_>, (partition, table): TablePartition) -> Option<u64> {
    let cluster = io.cluster;
    let replication_factor = cluster.replication_factor_of(table);
    let primaries = primaries(cluster.stable_ring()?, partition, replication_factor);
    let mut members = cluster.membership.members();
    let may_vote = replication_factor != UNKNOWN_REPLICATION_FACTOR
        && primaries.first() == Some(&io.me)
        && (members
            .all(|member| member.status == MemberStatus::Removed || cluster.is_up(member.node))
            || is_planted(PlantedBug::TombstonesPurgedByAge));
    let retention_ms = cluster.table(table)?.definition.changes;
    let change_feed_delay_ms =
        retention_ms.map_or(0, |ms| ms.saturating_add(TOMBSTONE_EXTRA_RETENTION_MS));
    let min_age_ms = io.repair_settings.tombstone_grace_ms.saturating_add(change_feed_delay_ms);
    io.timestamp_us().checked_sub(min_age_ms.saturating_mul(1_000)).filter(|_| may_vote)
}

fn send_to_voters(
    io: &mut Io<'_>,
    round_id: u64,
    voters: BTreeSet<NodeId>,
    request: &AntiEntropyRequest,
) {
    for node in voters {
        let request = request.clone();
        io.send_request(node, AntiEntropyCaller::TombstoneGc(round_id), request);
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::Partition;
    use kinfold_causality::time::Now;

    use super::*;
    use crate::effect::{DuePage, StoreError, StoreReply};
    use crate::io::tests::test_node::{TestNode, counting_rng};

    const HELD: StateHash = StateHash([1; 16]);
    const OVERWRITTEN: StateHash = StateHash([2; 16]);
    const MINUTE_MS: u64 = 60_000;

    /// Returns a single-node cluster and its tombstone GC, in which [`HELD`] and [`OVERWRITTEN`] have
    /// passed one vote at different times. A linked cluster lacks both.
    fn node_with_votes() -> (TestNode, TombstoneGc, TablePartition) {
        let (mut node, mut rng) = (TestNode::new(), counting_rng());
        while node.cluster.stable_ring().is_none() {
            node.advance_time(100);
            let Now { monotonic_ms, wall_us } = node.node_state.now;
            assert!(monotonic_ms < MINUTE_MS, "the cluster was not bootstrapped");
            let membership = &mut node.cluster.membership;
            let _ = membership.tick(monotonic_ms, wall_us, &mut rng);
            let revision = membership.revision();
            let _ = membership.on_persisted(revision, monotonic_ms);
            node.cluster.on_layout_changed();
        }
        let rows = (Partition(0), node.cluster.tables()["t"].id);
        let mut gc = TombstoneGc::default();
        gc.set_holds([(rows.1, 0)].into());
        gc.note_tombstone(rows, 0);
        for hash in [HELD, OVERWRITTEN] {
            node.advance_time(60 * MINUTE_MS);
            let now_ms = node.node_state.now.monotonic_ms;
            let history =
                VoteHistory { votes_passed: 1, first_vote_ms: now_ms, last_vote_ms: now_ms };
            gc.votes.insert(rows, history, [hash].into_iter());
        }
        (node, gc, rows)
    }

    /// Runs tombstone GC for ten grace periods, and answers each read of a sweep with `reply`.
    fn run_sweeps(node: &mut TestNode, gc: &mut TombstoneGc, reply: &StoreResult) {
        for _ in 0..10 * node.node_state.repair_settings.tombstone_grace_ms / MINUTE_MS {
            node.advance_time(MINUTE_MS);
            gc.tick(&mut node.io());
            for _ in node.take_store_requests() {
                gc.on_due_rows(&mut node.io(), reply.clone());
            }
        }
    }

    fn page_with_held_tombstone(table: TableId) -> StoreResult {
        let leaf = MerkleLeaf {
            key: ItemKey::new(table, b"held", None),
            hash: Some(HELD),
            deleted_at_us: Some(0),
            expiry: Default::default(),
            placement: Default::default(),
        };
        Ok(StoreReply::DueRows(DuePage { rows: vec![(0, leaf)], next: None }))
    }

    /// Returns how many votes [`HELD`] and [`OVERWRITTEN`] have passed.
    fn votes_passed(gc: &TombstoneGc, rows: TablePartition) -> [u32; 2] {
        [HELD, OVERWRITTEN].map(|hash| gc.votes.history_of(rows, hash).votes_passed)
    }

    #[test]
    fn votes_of_overwritten_tombstones_expire_but_held_ones_remain() {
        let (mut node, mut gc, rows) = node_with_votes();
        let held_history = gc.votes.history_of(rows, HELD);
        run_sweeps(&mut node, &mut gc, &Err(StoreError::Overloaded));
        assert_eq!(votes_passed(&gc, rows), [1, 1], "a failed sweep proves nothing");
        run_sweeps(&mut node, &mut gc, &page_with_held_tombstone(rows.1));
        assert_eq!(votes_passed(&gc, rows), [1, 0]);
        assert_eq!(gc.votes.history_of(rows, HELD), held_history);
    }

    #[test]
    fn votes_of_dropped_tables_are_discarded() {
        let (mut node, mut gc, rows) = node_with_votes();
        let _ = node.cluster.membership.change_catalog(|catalog| catalog.delete_table("t"));
        node.cluster.on_catalog_changed();
        run_sweeps(&mut node, &mut gc, &page_with_held_tombstone(rows.1));
        assert_eq!(votes_passed(&gc, rows), [0, 0]);
    }
}
