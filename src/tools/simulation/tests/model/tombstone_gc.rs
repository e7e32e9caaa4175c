//! Models the tombstone GC protocol step by step.
//!
//! 1. **Propose.** A primary that holds only tombstones proposes to purge that state.
//! 2. **Vote,** [`REQUIRED_GC_VOTES`] times. Every primary confirms that it holds exactly the
//!    proposed state. Every member confirms that it has no hint and no misplaced row for the item.
//! 3. **Commit.** After the last vote, each primary is sent a purge command.
//! 4. **Purge.** Each primary deletes the row if it still has the proposed state.
//!
//! Nothing is locked: writes, hinted handoff and crashes interleave with these steps, so a member's
//! response can be stale by the time of the next one.
//!
//! Votes are `reap_after` apart, and no request lasts that long. The model has no clock, so a vote
//! waits instead until the requests that were in progress at the previous vote have ended. A real
//! member also votes no if it has restarted since the first vote, which the model does not rely on.

use kinfold_causality::siblings::StateHash;
use kinfold_protocol::machine::REQUIRED_GC_VOTES;

use super::ghost::WriteMask;
use super::node::{FALLBACK, NODES, PRIMARIES};
use super::state::{ModelMessage, ModelState, SendReason};
use super::{ModelBug, ReplicationModel};

/// A tombstone GC proposal that is being voted on.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct GcProposal {
    pub expected_hash: StateHash,
    /// Writes covered by the causal context of the tombstone that is proposed for garbage
    /// collection.
    pub covered_writes: WriteMask,
    /// Order in which the members vote.
    pub vote_order: [usize; NODES],
    /// Number of members that have voted yes so far, across all rounds.
    pub yes_vote_count: usize,
}

impl GcProposal {
    /// Returns true if these writes include one that the tombstone deletes, but not the tombstone
    /// itself.
    fn supersedes(&self, writes: WriteMask) -> bool {
        writes.intersects(self.covered_writes)
            && writes.0 & self.covered_writes.0 != self.covered_writes.0
    }
}

impl ReplicationModel {
    /// Returns true if the node is a primary that holds only tombstones and no other proposal is
    /// active.
    pub(super) fn may_propose_gc(&self, state: &ModelState, node_index: usize) -> bool {
        let set = state.nodes[node_index].set();
        node_index < PRIMARIES
            && state.gc_proposal.is_none()
            && state.gc_rounds_left > 0
            && !set.is_empty()
            && set.is_absent()
    }

    /// Returns the number of rounds that a proposal must pass.
    fn required_rounds(&self) -> usize {
        match self.bug {
            ModelBug::GcInOneRound => 1,
            ModelBug::GcInTwoRounds => 2,
            _ => REQUIRED_GC_VOTES as usize,
        }
    }

    /// Returns true if the next member to vote would approve the GC proposal.
    pub(super) fn next_vote_is_yes(&self, state: &ModelState) -> bool {
        let Some(proposal) = &state.gc_proposal else {
            return false;
        };
        let (round, index) = (proposal.yes_vote_count / NODES, proposal.yes_vote_count % NODES);
        let must_wait = round > 0
            && index == 0
            && has_request_from_last_round(state, proposal)
            && !self.has_bug(ModelBug::GcIgnoresLateMessages);
        if must_wait || round == self.required_rounds() {
            return false;
        }

        let node = proposal.vote_order[index];
        let is_primary = node < PRIMARIES;
        let has_expected_state =
            !is_primary || state.nodes[node].replica_state.hash == proposal.expected_hash;
        let has_no_hints = state.nodes[node].hints.is_empty()
            && (is_primary || state.nodes[FALLBACK].row.is_none());
        match self.bug {
            ModelBug::GcWithoutVote => true,
            ModelBug::GcIgnoresHints => has_expected_state,
            _ => has_expected_state && has_no_hints,
        }
    }

    /// Counts the next member's vote. If that ends a round, marks the deleted values in flight.
    /// Returns `None` if there is no proposal.
    pub(super) fn vote_on_gc(state: &mut ModelState) -> Option<()> {
        let proposal = state.gc_proposal.as_mut()?;
        proposal.yes_vote_count += 1;
        if proposal.yes_vote_count % NODES == 0 {
            for message in &mut state.network {
                if let ModelMessage::Store { covered_writes, delays_gc, .. } = message {
                    *delays_gc = proposal.supersedes(*covered_writes);
                }
            }
        }
        Some(())
    }

    /// Returns true if all voting rounds are complete.
    pub(super) fn may_commit_gc(&self, state: &ModelState) -> bool {
        let required_votes = self.required_rounds() * NODES;
        state.gc_proposal.as_ref().is_some_and(|proposal| proposal.yes_vote_count == required_votes)
    }

    /// Sends the purge command to every primary. Returns `None` if there is no proposal.
    pub(super) fn commit_gc(&self, state: &mut ModelState) -> Option<()> {
        let proposal = state.gc_proposal.take()?;
        for (index, write) in state.ghost_history.writes.iter_mut().enumerate() {
            write.garbage_collected |= proposal.covered_writes.contains(index) && write.is_delete;
        }
        let purge_messages = (0..PRIMARIES)
            .map(|to| ModelMessage::PurgeTombstone { to, expected_hash: proposal.expected_hash });
        state.network.extend(purge_messages);
        Some(())
    }
}

/// Returns true if a request that carries a deleted value began before the last round ended, and is
/// still in progress. That holds for any client write of such a value, which preceded the tombstone.
fn has_request_from_last_round(state: &ModelState, proposal: &GcProposal) -> bool {
    let is_from_last_round = |message: &ModelMessage| match message {
        ModelMessage::Store { reason: SendReason::Write(_), covered_writes, .. } => {
            proposal.supersedes(*covered_writes)
        }
        ModelMessage::Store { delays_gc, .. } => *delays_gc,
        ModelMessage::HintAck { .. } | ModelMessage::PurgeTombstone { .. } => false,
    };
    state.network.iter().any(is_from_last_round)
        || state.pending_puts.iter().any(|put| proposal.supersedes(put.covered_writes))
}
