//! Models the tombstone GC protocol step by step.
//!
//! 1. **Propose.** A primary that holds only tombstones older than `reap_after` proposes to purge
//!    that state.
//! 2. **First round.** Every member confirms that it has no write of the item in flight.
//! 3. **Second round.** Every primary confirms that it holds exactly the proposed state. Every
//!    member confirms that it has no hint and no misplaced row for the item.
//! 4. **Commit.** Once all have voted and no message from before the tombstone is in flight, each
//!    primary is sent a purge command.
//! 5. **Purge.** Each primary deletes the row if it still has the proposed state.
//!
//! Nothing is locked: writes, hinted handoff and crashes interleave with these steps, so a vote can
//! be stale by the time of the next one.
//!
//! Two rounds are needed because a coordinator could send an in-flight write to a fallback node
//! that has already reported having no hints. Step 4 waits because a primary that has purged the
//! tombstone would accept an older message as a new write.

use kinfold_causality::siblings::StateHash;

use super::ghost::WriteMask;
use super::node::{FALLBACK, NODES, PRIMARIES};
use super::state::{ModelMessage, ModelState};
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
    /// Number of yes votes so far, across both rounds.
    pub yes_vote_count: usize,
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

    /// Returns true if the next member to vote would approve the GC proposal.
    pub(super) fn next_vote_is_yes(&self, state: &ModelState) -> bool {
        let Some(proposal) = &state.gc_proposal else {
            return false;
        };
        let (round, index) = (proposal.yes_vote_count / NODES, proposal.yes_vote_count % NODES);
        if round > 1 {
            return false;
        }
        // The grace period has passed before the vote begins, so the original write cannot still be
        // on its way to the fallback node, and become a hint after that node has voted.
        let is_late_write = |message: &ModelMessage| {
            matches!(message, ModelMessage::Store { to: FALLBACK, .. })
                && Self::predates_tombstone(proposal, message)
        };
        if proposal.yes_vote_count == 0
            && state.network.iter().any(is_late_write)
            && !self.has_bug(ModelBug::GcIgnoresLateMessages)
        {
            return false;
        }
        let node = proposal.vote_order[index];
        let is_primary = node < PRIMARIES;
        let has_expected_state =
            !is_primary || state.nodes[node].replica_state.hash == proposal.expected_hash;
        let has_no_pending_writes = !state.pending_puts.iter().any(|put| put.coordinator == node)
            && !state.pending_merges.iter().any(|merge| merge.coordinator == node);
        let has_no_hints = state.nodes[node].hints.is_empty()
            && (is_primary || state.nodes[FALLBACK].row.is_none());
        match self.bug {
            ModelBug::GcWithoutVote => true,
            ModelBug::GcIgnoresHints => has_expected_state,
            ModelBug::GcInOneRound => {
                round == 1 || (has_expected_state && has_no_pending_writes && has_no_hints)
            }
            _ if round == 0 => has_no_pending_writes,
            _ => has_expected_state && has_no_hints,
        }
    }

    /// Returns true if the message carries a write that the tombstone deletes, but not the
    /// tombstone itself.
    pub(super) fn predates_tombstone(proposal: &GcProposal, message: &ModelMessage) -> bool {
        match message {
            ModelMessage::Store { covered_writes, .. } => {
                covered_writes.intersects(proposal.covered_writes)
                    && covered_writes.0 & proposal.covered_writes.0 != proposal.covered_writes.0
            }
            ModelMessage::HintAck { .. } | ModelMessage::PurgeTombstone { .. } => false,
        }
    }

    /// Returns true if both voting rounds are complete and no message from before the tombstone is
    /// in flight.
    pub(super) fn may_commit_gc(&self, state: &ModelState) -> bool {
        let Some(proposal) = &state.gc_proposal else {
            return false;
        };
        let is_stale = |message: &ModelMessage| Self::predates_tombstone(proposal, message);
        let must_wait = state.network.iter().any(is_stale);
        proposal.yes_vote_count == 2 * NODES
            && (!must_wait || self.has_bug(ModelBug::GcIgnoresLateMessages))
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
