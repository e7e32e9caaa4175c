//! Batched ReadIndex: confirms leadership for many Raft groups with one round trip per peer.
//!
//! Before serving a read, a leader needs confirmation from a member whose vote any newer leader
//! would have required (thesis §6.4). A round of messages per group costs more than the read
//! itself. However, a node leads many groups whose followers share a few nodes, and elections are
//! rare.
//!
//! Each node therefore counts the term changes of all its members, and includes that counter in
//! every message. A leader records the counter that arrived with a follower's latest response in
//! the current term. While the counter is unchanged, that follower is still in the term and has
//! voted for no other leader. One *probe* of the follower's node thus confirms all earlier reads in
//! all such groups. A probe is sent once the event queue is empty, so that concurrent reads share
//! it. Probes are pipelined, so a read takes one round trip and the two nodes do not idle in turns.
//!
//! If the counter has changed or the probe times out, the groups fall back to their own ReadIndex
//! rounds.
//!
//! Guarantees: a read completes only after a probe that was sent after its item was read, or after
//! a ReadIndex round of its group.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::{NodeId, Partition};
use serde::{Deserialize, Serialize};

use super::response_queue::{PendingResponse, ReadRound};
use crate::entry::{Member, Membership};
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::group_core::GroupCore;
use crate::groups::local_groups::LocalGroups;
use crate::groups::messages::MemberReply;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Item, RequestKind, Response, Version};

/// The timeout of a ReadIndex probe on a local network. Peers respond from memory, so a delay
/// indicates a problem, and the groups fall back to their own rounds.
const PROBE_TIMEOUT_MS: u64 = 20;

/// The limit on unacknowledged ReadIndex probes per peer. At the limit, new reads wait and share
/// the next probe.
const MAX_IN_FLIGHT_PROBES: usize = 4;

/// The number of term changes across all members of a node, see
/// [`TermChangeCounter::reported_count`].
pub(crate) type TermChangeCount = u64;

/// The batched ReadIndex fields that every message between nodes carries.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ReadIndexHeader {
    /// The sender's term change counter, see [`TermChangeCounter::reported_count`].
    pub term_changes: TermChangeCount,
    /// The id of a ReadIndex probe that the receiver should acknowledge, or 0 for none.
    pub probe_id: u64,
    /// The id of the ReadIndex probe that this message acknowledges, or 0 for none.
    pub acked_probe_id: u64,
}

/// Counts how often any of this node's Raft members has entered a new term.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct TermChangeCounter {
    count: TermChangeCount,
    count_before_event: TermChangeCount,
}

impl TermChangeCounter {
    /// Creates a counter with a random start value, so that counter values are not reused after a
    /// process restart.
    pub fn new(seed: TermChangeCount) -> Self {
        let count = (seed >> 1) + 1;
        TermChangeCounter { count, count_before_event: count }
    }

    /// Remembers the counter's value before an event is handled, to detect a term change during
    /// that event.
    pub fn begin_step(&mut self) {
        self.count_before_event = self.count;
    }

    /// Counts a term change of one local member.
    pub fn on_term_change(&mut self) {
        self.count += u64::from(!is_planted(PlantedBug::TermChangeIgnored));
    }

    /// Returns the counter value for outgoing messages. Returns 0 (unknown) if a term changed while
    /// handling the current event, since a response from the old term may be in the same message.
    pub fn reported_count(&self) -> TermChangeCount {
        if self.count == self.count_before_event { self.count } else { 0 }
    }
}

/// A follower that has acknowledged this leader's term, with its node's term change counter at that
/// time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LeadershipAck {
    pub follower: Member,
    pub term_changes: TermChangeCount,
}

impl LeadershipAck {
    /// Returns true if this follower and `me` together are a majority of the voters. Always false
    /// during a membership change.
    pub fn forms_quorum(&self, me: Member, members: &Membership) -> bool {
        let voters = &members.voters;
        let both_are_voters = voters.contains(&self.follower) && voters.contains(&me);
        members.outgoing_voters.is_empty() && voters.len() <= 3 && both_are_voters
    }
}

/// A read response that waits for a ReadIndex probe to confirm its group's leadership.
#[derive(Debug)]
pub(crate) struct BatchedRead {
    pub group: Partition,
    pub epoch: u64,
    pub ack: LeadershipAck,
    pub pending_response: PendingResponse,
}

/// An unacknowledged ReadIndex probe, with the reads that it will confirm.
#[derive(Debug)]
struct ReadIndexProbe {
    probe_id: u64,
    sent_ms: u64,
    reads: Vec<BatchedRead>,
}

/// The ReadIndex probes and waiting reads for one peer.
#[derive(Debug, Default)]
struct PeerProbes {
    /// The unacknowledged probes, oldest first.
    in_flight: VecDeque<ReadIndexProbe>,
    /// The reads that wait for the next ReadIndex probe to this peer.
    next_batch: Vec<BatchedRead>,
}

impl PeerProbes {
    fn should_send_probe(&self) -> bool {
        self.in_flight.len() < MAX_IN_FLIGHT_PROBES && !self.next_batch.is_empty()
    }
}

/// Batches the leadership confirmations of all of a node's groups by peer.
#[derive(Debug)]
pub(crate) struct ReadIndexBatcher {
    probes_by_peer: BTreeMap<NodeId, PeerProbes>,
    last_probe_id: u64,
}

impl ReadIndexBatcher {
    /// Creates a batcher. `last_probe_id` must be random, so that acknowledgements for an earlier
    /// incarnation of this process are ignored.
    pub fn new(last_probe_id: u64) -> Self {
        ReadIndexBatcher { probes_by_peer: BTreeMap::new(), last_probe_id: last_probe_id >> 1 }
    }

    pub fn add(&mut self, read: BatchedRead) {
        let peer = self.probes_by_peer.entry(read.ack.follower.node).or_default();
        peer.next_batch.push(read);
    }

    pub fn has_probes_in_flight(&self) -> bool {
        self.probes_by_peer.values().any(|peer| !peer.in_flight.is_empty())
    }

    /// Returns true if reads are waiting and a ReadIndex probe can be sent for those reads.
    pub fn has_batched_reads(&self) -> bool {
        self.probes_by_peer.values().any(PeerProbes::should_send_probe)
    }

    /// Starts a ReadIndex probe for each peer with waiting reads, and calls `send_probe` with the
    /// peer and the probe id.
    pub fn start_probes(&mut self, now_ms: u64, mut send_probe: impl FnMut(NodeId, u64)) {
        for (node, peer) in &mut self.probes_by_peer {
            if peer.should_send_probe() {
                self.last_probe_id += 1;
                peer.in_flight.push_back(ReadIndexProbe {
                    probe_id: self.last_probe_id,
                    sent_ms: now_ms,
                    reads: std::mem::take(&mut peer.next_batch),
                });
                send_probe(*node, self.last_probe_id);
            }
        }
    }

    /// Removes and returns the reads that wait for the acknowledged ReadIndex probe, or for an
    /// earlier probe to the same peer.
    fn complete_probe(&mut self, from: NodeId, probe_id: u64) -> Vec<BatchedRead> {
        let Some(PeerProbes { in_flight, .. }) = self.probes_by_peer.get_mut(&from) else {
            return Vec::new();
        };
        let position = in_flight.iter().position(|probe| probe.probe_id == probe_id);
        let completed_probes = in_flight.drain(..position.map_or(0, |position| position + 1));
        completed_probes.flat_map(|probe| probe.reads).collect()
    }

    /// Removes and returns all reads that wait for a peer whose oldest ReadIndex probe satisfies
    /// `is_lost`.
    fn abandon_probes(&mut self, is_lost: impl Fn(NodeId, u64) -> bool) -> Vec<BatchedRead> {
        let mut abandoned_reads = Vec::new();
        for (node, peer) in &mut self.probes_by_peer {
            let oldest_probe = peer.in_flight.front();
            if oldest_probe.is_some_and(|probe| is_lost(*node, probe.sent_ms)) {
                abandoned_reads.extend(peer.in_flight.drain(..).flat_map(|probe| probe.reads));
                abandoned_reads.append(&mut peer.next_batch);
            }
        }
        abandoned_reads
    }
}

/// One leader's state for batched ReadIndex.
#[derive(Debug, Default)]
pub(crate) struct GroupReadIndex {
    /// The follower acknowledgement that lets this leader use batched ReadIndex.
    leadership_ack: Option<LeadershipAck>,
}

impl GroupReadIndex {
    /// Returns a live follower's acknowledgement of this leader's term, for use in batched
    /// ReadIndex. Returns `None` if the group must run its own ReadIndex round.
    pub fn usable_leadership_ack(
        &self,
        core: &GroupCore,
        ctx: &GroupContext,
    ) -> Option<LeadershipAck> {
        let is_usable = |ack: &LeadershipAck| {
            let members = core.raft.members();
            // An inconclusive probe adds a round trip, which is too slow for a distant follower.
            let is_nearby = ctx.topology.latency_allowance_ms(ack.follower.node) == 0;
            is_nearby
                && !ctx.down_nodes.contains(&ack.follower.node)
                && ack.forms_quorum(ctx.me, members)
        };
        self.leadership_ack.filter(is_usable)
    }

    /// Records a follower's response in the current term. Prefers the nearest live follower, and then
    /// the lowest member id, so that many groups send their ReadIndex probes to the same peer.
    pub fn record_leadership_ack(
        &mut self,
        ctx: &GroupContext,
        follower: Member,
        term_changes: TermChangeCount,
    ) {
        let rank = |member: Member| (ctx.topology.latency_allowance_ms(member.node), member);
        let should_replace = |ack: LeadershipAck| {
            rank(follower) <= rank(ack.follower) || ctx.down_nodes.contains(&ack.follower.node)
        };
        if self.leadership_ack.is_none_or(should_replace) {
            self.leadership_ack = Some(LeadershipAck { follower, term_changes });
        }
    }

    /// Completes a read that waited for a ReadIndex probe. `count` is the number of term changes
    /// that the probed node reported, or 0 if the probe failed or was inconclusive. If it equals
    /// the count stored in `read`, the follower on that node has voted for no newer leader, so the
    /// response is sent. Otherwise the read waits for a ReadIndex round of this group. Returns true
    /// in that case, and the caller must then execute the pending Raft actions.
    pub fn finish_batched_read(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        read: BatchedRead,
        count: TermChangeCount,
    ) -> bool {
        let BatchedRead { ack, pending_response, .. } = read;
        if read.epoch != core.leadership_epoch || !core.is_leader {
            let leader = core.raft.leader().map(|leader| leader.node);
            let may_have_applied = false;
            let reply = MemberReply::NotLeader { leader, may_have_applied };
            ctx.reply(pending_response.sender, reply);
            return false;
        }
        if count == ack.term_changes {
            ctx.respond(pending_response.sender, pending_response.response);
            return false;
        }
        self.leadership_ack.take_if(|current| *current == ack);
        core.respond_after_next_round(ctx, pending_response);
        true
    }

    /// Queues the response to a read until leadership is confirmed. `group_version` is the group's
    /// item version counter at the time of the read, which read-only transactions use to detect
    /// changes.
    pub fn respond_to_read(
        &self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        round: Option<ReadRound>,
        (item, group_version): (Option<Item>, Version),
    ) {
        let item = item.map(|item| Item { state: None, ..item });
        let pending_response = PendingResponse {
            sender: pending.sender,
            response: match pending.request.kind {
                RequestKind::Get => Response::Item(item),
                _ => Response::VersionedRead { item, group_version },
            },
            is_logged: false,
        };
        match round.ok_or_else(|| self.usable_leadership_ack(core, ctx)) {
            Ok(round) => core.respond_after(ctx, 0, round, pending_response),
            Err(None) => core.respond_after_next_round(ctx, pending_response),
            Err(Some(ack)) => ctx.read_index.add(BatchedRead {
                group: core.id,
                epoch: core.leadership_epoch,
                ack,
                pending_response,
            }),
        }
    }
}

/// Handles the probe and the probe acknowledgement in a peer's message.
pub(crate) fn on_header(
    ctx: &mut GroupContext,
    groups: &mut LocalGroups,
    from: NodeId,
    header: ReadIndexHeader,
) {
    if header.acked_probe_id != 0 {
        let reads = ctx.read_index.complete_probe(from, header.acked_probe_id);
        finish_batched_reads(ctx, groups, reads, header.term_changes);
    }
    if header.probe_id != 0 {
        ctx.acknowledge_probe(from, header.probe_id);
    }
}

/// Falls back to per-group ReadIndex for the reads that wait for an unreachable peer.
pub(crate) fn fail_probes_to(ctx: &mut GroupContext, groups: &mut LocalGroups, node: NodeId) {
    let abandoned_reads = ctx.read_index.abandon_probes(|peer, _| peer == node);
    finish_batched_reads(ctx, groups, abandoned_reads, 0);
}

/// Falls back to per-group ReadIndex for the reads whose probe has timed out.
pub(crate) fn time_out_probes(ctx: &mut GroupContext, groups: &mut LocalGroups) {
    let now_ms = ctx.now_ms();
    let has_timed_out = |_, sent_ms| now_ms >= sent_ms + PROBE_TIMEOUT_MS;
    let abandoned_reads = ctx.read_index.abandon_probes(has_timed_out);
    finish_batched_reads(ctx, groups, abandoned_reads, 0);
}

/// Completes batched reads, given the term change counter that their peer reported.
fn finish_batched_reads(
    ctx: &mut GroupContext,
    groups: &mut LocalGroups,
    reads: Vec<BatchedRead>,
    count: TermChangeCount,
) {
    for read in reads {
        let Some(group) = groups.running.get_mut(&read.group) else {
            // Drop the read, because this node has left the group. The sender times out and
            // retries.
            continue;
        };
        group.finish_batched_read(ctx, read, count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::context::RequestSender;
    use crate::request::Response;

    const NODE: NodeId = NodeId(2);

    /// Adds a read and starts a ReadIndex probe. Returns the probe id, or `None` if too many probes
    /// are in flight.
    fn add_read_and_probe(batcher: &mut ReadIndexBatcher, rpc_id: u64) -> Option<u64> {
        let (node, store_id) = (NODE, 1);
        batcher.add(BatchedRead {
            group: Partition(0),
            epoch: 0,
            ack: LeadershipAck { follower: Member { node, store_id }, term_changes: 1 },
            pending_response: PendingResponse {
                sender: RequestSender { node, rpc_id },
                response: Response::Item(None),
                is_logged: false,
            },
        });
        let mut started_probe_id = None;
        batcher.start_probes(0, |_, probe_id| started_probe_id = Some(probe_id));
        started_probe_id
    }

    fn rpc_ids(reads: &[BatchedRead]) -> Vec<u64> {
        reads.iter().map(|read| read.pending_response.sender.rpc_id).collect()
    }

    #[test]
    fn probe_ack_confirms_only_reads_that_precede_the_probe() {
        let mut batcher = ReadIndexBatcher::new(1_000);
        let probe_ids: Vec<u64> =
            (0..6).filter_map(|read| add_read_and_probe(&mut batcher, read)).collect();
        assert_eq!(probe_ids.len(), MAX_IN_FLIGHT_PROBES);
        let foreign_probe_id = probe_ids[3] + 1_000;
        assert_eq!(rpc_ids(&batcher.complete_probe(NODE, foreign_probe_id)), [0; 0]);
        assert_eq!(rpc_ids(&batcher.complete_probe(NODE, probe_ids[1])), [0, 1]);
        assert_eq!(rpc_ids(&batcher.complete_probe(NODE, probe_ids[0])), [0; 0]);
        assert!(batcher.has_batched_reads());
        assert_eq!(rpc_ids(&batcher.abandon_probes(|_, _| true)), [2, 3, 4, 5]);
        assert!(!batcher.has_probes_in_flight());
    }
}
