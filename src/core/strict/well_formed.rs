//! Validation of strict-table data that arrives from peers.
//!
//! A message can decode and still be one that no correct node sends. The checks here reject what
//! would make the receiver panic, overflow its stack or corrupt its log. They do not make Raft
//! tolerate Byzantine faults: a well-formed message with false contents is accepted.
//!
//! Item versions, and timestamps inside items and requests, are not bounded, because a client can choose
//! them in a restore. Code that computes with them must not overflow.

use serde::{Deserialize, Deserializer};

use crate::derived::IndexTask;
use crate::entry::Membership;
use crate::request::{RequestKind, Response};
use crate::storage::GroupState;
use crate::transactions::{REQUEST_IDS_PER_ATTEMPT, StatusRequester, TransactionStep};

/// The largest log index, term, ballot, version offset, clock reading or timeout that a peer may
/// send. As microseconds this is 36,000 years, and the sum of several such numbers still fits into
/// an `i64`.
const MAX_PEER_NUMBER: u64 = 1 << 60;

/// The longest list of members that a peer may send. Real groups are far smaller, and computing a quorum
/// takes quadratic time.
pub(crate) const MAX_MEMBERS: usize = 256;

/// How deeply requests and responses may nest. Correct nodes use one level, and the decoder needs stack
/// space for each.
const MAX_NESTING_DEPTH: u32 = 8;

/// Deserializes a recursive field, and fails if it nests too deeply. For `#[serde(deserialize_with)]`;
/// the encoding is that of `T`.
pub fn nested<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    kinfold_attributes::nesting::bounded(MAX_NESTING_DEPTH, deserializer)
}

/// Returns true if none of the numbers exceeds [`MAX_PEER_NUMBER`].
pub(crate) fn are_within_peer_limit(numbers: &[u64]) -> bool {
    numbers.iter().all(|number| *number <= MAX_PEER_NUMBER)
}

impl Membership {
    /// Returns true if no list of members exceeds [`MAX_MEMBERS`].
    pub(crate) fn is_well_formed(&self) -> bool {
        let lists = [&self.voters, &self.outgoing_voters, &self.learners, &self.witnesses];
        lists.iter().all(|list| list.len() <= MAX_MEMBERS)
    }
}

impl GroupState {
    /// Returns true if the state's numbers and membership are within bounds.
    pub(crate) fn is_well_formed(&self) -> bool {
        are_within_peer_limit(&[self.applied.0, self.applied.1, self.version_offset])
            && self.members.is_well_formed()
    }
}

impl RequestKind {
    /// Returns false for a transaction that has no operations, or more operations than
    /// `REQUEST_IDS_PER_ATTEMPT` allows.
    pub(crate) fn is_well_formed(&self) -> bool {
        let RequestKind::Transact(transaction) = self else {
            return true;
        };
        (1..REQUEST_IDS_PER_ATTEMPT).contains(&(transaction.parts.len() as u128))
    }
}

impl Response {
    /// Returns true if this response variant is valid for a request of this kind. Clients only get
    /// responses that pass this check, so callers may rely on the variant and on the length of a
    /// transaction's result.
    pub(crate) fn matches_request(&self, kind: &RequestKind) -> bool {
        if matches!(self, Response::Rejected(_)) {
            return true;
        }
        let is_write_response = matches!(self, Response::Written { .. });
        let is_status_response = matches!(self, Response::TransactionStatus(_));
        match kind {
            RequestKind::Get | RequestKind::GetStale => matches!(self, Response::Item(_)),
            RequestKind::Put { .. }
            | RequestKind::Delete { .. }
            | RequestKind::ApplyOperation { .. }
            | RequestKind::Restore { .. }
            | RequestKind::Check { .. }
            | RequestKind::DropTable
            | RequestKind::Replicate(_)
            | RequestKind::Migrate { .. }
            | RequestKind::DynamoDbWrite(_) => is_write_response,
            RequestKind::ReadHistoryEnds => matches!(self, Response::HistoryEnds(_)),
            RequestKind::Scan(_) => matches!(self, Response::ScanPage(_)),
            RequestKind::ReadChanges(_) | RequestKind::ReadHistory(..) => {
                matches!(self, Response::Changes(_))
            }
            RequestKind::Transact(transaction) => self.matches_transaction(transaction.parts.len()),
            RequestKind::TransactionStep(step) => match &**step {
                TransactionStep::WriteIntent { kind, .. } => {
                    is_write_response || self.matches_request(kind)
                }
                TransactionStep::ResolveIntent { .. } | TransactionStep::MarkResolved { .. } => {
                    is_write_response
                }
                TransactionStep::QueryStatus { requester, .. } => {
                    is_status_response
                        || is_write_response && *requester == StatusRequester::BlockedWriter
                }
                TransactionStep::Decide { .. } => is_status_response || is_write_response,
                TransactionStep::Read => matches!(self, Response::VersionedRead { .. }),
            },
            RequestKind::IndexTask(task) => match **task {
                IndexTask::SetDerivation { .. } | IndexTask::RemoveRows { .. } => {
                    matches!(self, Response::BuiltIndexes(_))
                }
                IndexTask::RepairEntry { .. } | IndexTask::DeliverOutbox { .. } => {
                    is_write_response
                }
            },
        }
    }

    /// Returns true for a rejection, or for a transaction's result with one single-item response per part.
    pub(crate) fn matches_transaction(&self, part_count: usize) -> bool {
        let Response::Transaction { responses, .. } = self else {
            return matches!(self, Response::Rejected(_));
        };
        let is_single_item_response = |response: &Response| {
            matches!(response, Response::Item(_) | Response::Written { .. } | Response::Rejected(_))
        };
        responses.len() == part_count && responses.iter().flatten().all(is_single_item_response)
    }
}
