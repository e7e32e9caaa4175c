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

use super::ghost::Known;
use super::node::{FALLBACK, NODES, PRIMARIES};
use super::state::{Message, State};
use super::{Broken, Model};
use crate::protocol::siblings::StateHash;

/// A tombstone GC proposal that is being voted on.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Reaping {
    pub expected: StateHash,
    /// Writes that the proposed state covers.
    pub known: Known,
    /// Order in which the members vote.
    pub order: [usize; NODES],
    /// Number of yes votes so far, across both rounds.
    pub said: usize,
}

impl Model {
    /// Returns true if the node is a primary that holds only tombstones and no other proposal is
    /// active.
    pub(super) fn may_begin_reap(&self, state: &State, at: usize) -> bool {
        let set = state.nodes[at].set();
        at < PRIMARIES
            && state.reaping.is_none()
            && state.reaps_left > 0
            && !set.is_empty()
            && set.is_absent()
    }

    /// Returns true if the next member to vote would approve the GC proposal.
    pub(super) fn may_say_yes(&self, state: &State) -> bool {
        let Some(reaping) = &state.reaping else {
            return false;
        };
        let (round, place) = (reaping.said / NODES, reaping.said % NODES);
        if round > 1 {
            return false;
        }
        let node = reaping.order[place];
        let is_primary = node < PRIMARIES;
        let same = !is_primary || state.nodes[node].held.hash == reaping.expected;
        let idle = !state.puts.iter().any(|put| put.at == node)
            && !state.folds.iter().any(|fold| fold.at == node);
        let unhinted = state.nodes[node].hints.is_empty()
            && (is_primary || state.nodes[FALLBACK].row.is_none());
        match self.broken {
            Broken::ReapByTimeAlone => true,
            Broken::ReapIgnoresHints => same,
            Broken::ReapInOneRound => round == 1 || (same && idle && unhinted),
            _ if round == 0 => idle,
            _ => same && unhinted,
        }
    }

    /// Returns true if the message carries a write that the tombstone deletes, but not the
    /// tombstone itself.
    pub(super) fn is_late(reaping: &Reaping, message: &Message) -> bool {
        match message {
            Message::Store { carries, .. } => {
                carries.meets(reaping.known) && carries.0 & reaping.known.0 != reaping.known.0
            }
            Message::HintAck { .. } | Message::Reap { .. } => false,
        }
    }

    /// Returns true if both voting rounds are complete and no message from before the tombstone is
    /// in flight.
    pub(super) fn may_agree(&self, state: &State) -> bool {
        let Some(reaping) = &state.reaping else {
            return false;
        };
        let unheard = |message: &Message| Self::is_late(reaping, message);
        let waits = state.network.iter().any(unheard);
        reaping.said == 2 * NODES && (!waits || self.is(Broken::ReapAmongLateMessages))
    }

    /// Sends the purge command to every primary. Returns `None` if there is no proposal.
    pub(super) fn agree(&self, state: &mut State) -> Option<()> {
        let reaping = state.reaping.take()?;
        for (place, write) in state.ghost.writes.iter_mut().enumerate() {
            write.reaped |= reaping.known.has(place) && write.deletes;
        }
        let drops = (0..PRIMARIES).map(|to| Message::Reap { to, expected: reaping.expected });
        state.network.extend(drops);
        Some(())
    }
}
