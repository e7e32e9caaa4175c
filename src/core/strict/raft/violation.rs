//! Detects messages that no correct member sends.
//!
//! They come from a bug, or from a member that has forgotten votes or entries because its disk was
//! rolled back. The receiver rejects them and keeps running: otherwise one faulty node could stop
//! all others.

use super::{Action, Message, MessageBody, Raft, Role};
use crate::entry::{Entry, Index, Member, Term};

/// The rule of Raft that a peer's message contradicts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProtocolViolation {
    /// Contradicts Election Safety (thesis §3.4).
    #[error("term {term} already has another leader")]
    SecondLeader { term: Term },
    #[error("entry {index} has a later term than its leader")]
    EntryFromLaterTerm { index: Index },
    /// Contradicts Leader Completeness (thesis §3.6).
    #[error("entry {index} differs from the committed entry at that index")]
    CommittedEntryDiffers { index: Index },
    #[error("the response refers to entry {index}, but the leader's log ends at {last_index}")]
    IndexBeyondLog { index: Index, last_index: Index },
    #[error("the response acknowledges ReadIndex round {read_round}, which was never started")]
    UnknownReadRound { read_round: u64 },
}

impl Raft {
    /// Checks a message against this member's state. Messages from earlier terms are merely stale.
    pub(super) fn check_message(
        &self,
        from: Member,
        message: &Message,
    ) -> Result<(), ProtocolViolation> {
        let term = message.term;
        if term < self.hard_state.term {
            return Ok(());
        }
        let is_current_term = term == self.hard_state.term;
        match (&message.body, &self.role) {
            (MessageBody::AppendEntries { .. } | MessageBody::TimeoutNow, _)
                if is_current_term && self.leader().is_some_and(|leader| leader != from) =>
            {
                Err(ProtocolViolation::SecondLeader { term })
            }
            (MessageBody::AppendEntries { entries, .. }, _) => {
                entries.iter().try_for_each(|entry| self.check_entry(entry, term))
            }
            (
                &MessageBody::AppendResponse { match_index, rejected_index, read_round, .. },
                Role::Leader(leader_state),
            ) if is_current_term => {
                let index = match_index.max(rejected_index.unwrap_or(0));
                let last_index = self.log.last_index_and_term().0;
                if index > last_index {
                    Err(ProtocolViolation::IndexBeyondLog { index, last_index })
                } else if read_round > leader_state.sent_read_round {
                    Err(ProtocolViolation::UnknownReadRound { read_round })
                } else {
                    Ok(())
                }
            }
            _ => Ok(()),
        }
    }

    fn check_entry(&self, entry: &Entry, leader_term: Term) -> Result<(), ProtocolViolation> {
        let index = entry.index;
        if entry.term > leader_term {
            return Err(ProtocolViolation::EntryFromLaterTerm { index });
        }
        let is_committed = index <= self.log.commit_index();
        if is_committed && self.log.term(index).is_some_and(|term| term != entry.term) {
            return Err(ProtocolViolation::CommittedEntryDiffers { index });
        }
        Ok(())
    }

    /// Reports a rejected message. Changes neither the log nor the hard state.
    pub(super) fn reject_message(
        &mut self,
        from: Member,
        violation: ProtocolViolation,
        actions: &mut Vec<Action>,
    ) {
        actions.push(Action::ReportViolation { from, violation });
        if let ProtocolViolation::SecondLeader { .. } = violation {
            // Start the timers, so that this member notices if its own leader has no quorum.
            self.unquiesce();
            self.unquiesce_follower();
        }
    }
}
