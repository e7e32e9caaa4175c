//! Validation of strict-table data that arrives from peers.
//!
//! A message can decode and still be one that no correct node sends. The checks here reject what would
//! make the receiver panic, overflow its stack or corrupt its log. They do not make Raft tolerate
//! Byzantine faults: a plausible lie is still believed.
//!
//! Item versions, and timestamps inside items and requests, are not bounded, because a client can choose
//! them in a restore. Code that computes with them must not overflow.

use serde::{Deserialize, Deserializer};

use super::derived::Chore;
use super::entry::{Command, Entry, Members};
use super::request::{Ask, Response};
use super::storage::State;
use super::transactions::{NAMES, Step, Who};

/// The largest log index, term, ballot, version offset, clock reading or timeout that a peer may send.
/// It is 36,000 years in microseconds, and the sum of several such numbers still fits into an `i64`.
const MAX_NUMBER: u64 = 1 << 60;

/// The longest list of members that a peer may send. Real groups are far smaller, and computing a quorum
/// takes quadratic time.
pub(crate) const MAX_MEMBERS: usize = 256;

/// How deeply requests and responses may nest. Correct nodes use one level, and the decoder needs stack
/// space for each.
const MAX_DEPTH: u32 = 8;

/// Deserializes a recursive field, and fails if it nests too deeply. For `#[serde(deserialize_with)]`;
/// the encoding is that of `T`.
pub fn nested<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    kinfold_attributes::nesting::bounded(MAX_DEPTH, from)
}

/// Returns true if none of the numbers exceeds [`MAX_NUMBER`].
pub(crate) fn in_range(numbers: &[u64]) -> bool {
    numbers.iter().all(|number| *number <= MAX_NUMBER)
}

impl Members {
    fn is_well_formed(&self) -> bool {
        let lists = [&self.voters, &self.outgoing, &self.learners, &self.logs];
        lists.iter().all(|list| list.len() <= MAX_MEMBERS)
    }
}

impl Entry {
    /// Returns true if the entry's numbers and membership are within bounds.
    pub(crate) fn is_well_formed(&self) -> bool {
        in_range(&[self.index, self.term])
            && match &self.command {
                Command::Members(members) => members.is_well_formed(),
                Command::Raise { offset } => in_range(&[*offset]),
                Command::Begin
                | Command::Write(_)
                | Command::Forget { .. }
                | Command::Follow(_)
                | Command::Together(_)
                | Command::Drop(_)
                | Command::Adopt(_) => true,
            }
    }
}

impl State {
    /// Returns true if the state's numbers and membership are within bounds.
    pub(crate) fn is_well_formed(&self) -> bool {
        in_range(&[self.applied.0, self.applied.1, self.offset]) && self.members.is_well_formed()
    }
}

impl Ask {
    /// Returns false for a transaction without parts, or with more parts than it has request ids.
    pub(crate) fn is_well_formed(&self) -> bool {
        let Ask::Transact(transaction) = self else {
            return true;
        };
        (1..NAMES).contains(&(transaction.parts.len() as u128))
    }
}

impl Response {
    /// Returns true if this is a kind of response that the request can have. The groups deliver no other
    /// response to a client, so callers may rely on its kind and on the length of a transaction's result.
    pub(crate) fn matches(&self, ask: &Ask) -> bool {
        if matches!(self, Response::Refused(_)) {
            return true;
        }
        let is_written = matches!(self, Response::Written { .. });
        let is_decided = matches!(self, Response::Decided(_));
        match ask {
            Ask::Get | Ask::GetStale => matches!(self, Response::Item(_)),
            Ask::Put { .. }
            | Ask::Delete { .. }
            | Ask::Operate { .. }
            | Ask::Restore { .. }
            | Ask::Check { .. }
            | Ask::Drop
            | Ask::Edit(_) => is_written,
            Ask::List(_) => matches!(self, Response::Listed(_)),
            Ask::Follow(_) | Ask::History(..) => matches!(self, Response::Followed(_)),
            Ask::Transact(transaction) => self.matches_transaction(transaction.parts.len()),
            Ask::Step(step) => match &**step {
                Step::Claim { ask, .. } => is_written || self.matches(ask),
                Step::Settle { .. } | Step::Release { .. } => is_written,
                Step::Ask { who, .. } => is_decided || is_written && *who == Who::Stranger,
                Step::Decide { .. } => is_decided || is_written,
                Step::Look => matches!(self, Response::Seen { .. }),
            },
            Ask::Chore(chore) => match **chore {
                Chore::Adopt { .. } | Chore::Remove { .. } => matches!(self, Response::Built(_)),
                Chore::Mend { .. } | Chore::Deliver { .. } => is_written,
            },
        }
    }

    /// Returns true for a rejection, or for a transaction's result with one single-item response per part.
    pub(crate) fn matches_transaction(&self, parts: usize) -> bool {
        let Response::Transacted { answers, .. } = self else {
            return matches!(self, Response::Refused(_));
        };
        let is_single = |answer: &Response| {
            matches!(answer, Response::Item(_) | Response::Written { .. } | Response::Refused(_))
        };
        answers.len() == parts && answers.iter().flatten().all(is_single)
    }
}
