//! Atomic transactions across Raft groups, using write intents and a transaction record.
//!
//! A *coordinator* has each item's leader replace the item with a *write intent*, a row that holds
//! both the current and the provisional item. The coordinator then commits by writing the
//! *transaction record*, unless a decision already exists. The record is stored in a hidden table
//! in the first item's group, and writing it is the commit point. Afterwards each intent is
//! *resolved*, that is, replaced by the resulting item.
//!
//! | module | contents |
//! | --- | --- |
//! | [`coordinator`] | drives a transaction from writing its intents to resolving them |
//! | [`read_only`] | consistent reads of several items without intents |
//! | [`participant`] | evaluation of transaction steps on the leaders |
//! | [`intent`] | the row format of write intents |
//! | `responses` | the per-item responses that are returned and recorded |
//! | `tests` | model checking of all interleavings of two transactions |
//!
//! These state machines do no I/O and read no clock. The [`groups`](crate::groups) module drives
//! them.
//!
//! # Guarantees
//!
//! 1. A reader that encounters an intent consults the transaction record, and so sees all of the
//!    transaction's writes or none.
//! 2. The decision is recorded before any intent is resolved. This also holds for blocked writers,
//!    which abort a transaction after one second without a coordinator heartbeat.
//! 3. The record is retained until all intents are resolved and the transaction can no longer be
//!    retried.
//! 4. An item with a condition check does not change before the commit point.
//! 5. A written item has the version of its intent.

pub mod coordinator;
pub mod intent;
pub mod participant;
pub mod read_only;
pub(crate) mod responses;
#[cfg(test)]
mod tests;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use serde::{Deserialize, Serialize};

use crate::request::{Request, RequestKind, Response, StrictRequestId};

/// The hidden table that holds transaction records. The ids of client tables are hashes of their
/// names.
pub const TRANSACTION_RECORD_TABLE: TableId = TableId(u64::MAX - 0x7478);

/// The maximum number of items in a client's transaction. The DynamoDB API adds one for its
/// idempotency token.
pub const MAX_TRANSACTION_ITEMS: usize = 100;

/// The number of request ids reserved for each transaction attempt: one per item, and one for the
/// transaction record.
pub(crate) const REQUEST_IDS_PER_ATTEMPT: u128 = 128;

/// A set of operations to execute atomically. Either all parts are reads, or none is.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Transaction {
    #[serde(deserialize_with = "crate::well_formed::nested")]
    pub parts: Vec<TransactionPart>,
}

/// A transaction's operation on one item.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct TransactionPart {
    pub partition: Partition,
    pub key: ItemKey,
    pub kind: RequestKind,
}

impl Transaction {
    /// Returns true if all parts are reads.
    pub fn is_read_only(&self) -> bool {
        self.parts.iter().all(|part| part.kind == RequestKind::Get)
    }
}

/// Identifies one attempt of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct TransactionAttempt {
    /// The request id under which the commit or abort decision is written. Also the key of the
    /// transaction record.
    pub request_id: StrictRequestId,
    /// A hash of the transaction's contents, which distinguishes it from another transaction that
    /// reuses the id.
    pub digest: u64,
    /// The partition that holds the transaction record.
    pub record_partition: Partition,
    /// When the transaction was first sent, in microseconds since the Unix epoch.
    pub started_us: u64,
}

impl TransactionAttempt {
    /// Returns the first attempt of a client's transaction.
    pub fn from_request(request: &Request) -> Self {
        let attempt = &request.attempt;
        TransactionAttempt {
            request_id: attempt.request_id,
            digest: attempt.digest,
            record_partition: request.partition,
            started_us: attempt.sent_us,
        }
    }

    /// Returns the next attempt of the same transaction.
    pub fn next_attempt(self) -> Self {
        TransactionAttempt {
            request_id: self.request_id_at_offset(REQUEST_IDS_PER_ATTEMPT),
            ..self
        }
    }

    /// Returns the request id for the write intent on the item at this position in the transaction.
    pub fn intent_request_id(&self, position: usize) -> StrictRequestId {
        self.request_id_at_offset(1 + position as u128)
    }

    fn request_id_at_offset(&self, offset: u128) -> StrictRequestId {
        let base_id = u128::from_be_bytes(self.request_id.0);
        StrictRequestId(base_id.wrapping_add(offset).to_be_bytes())
    }

    /// Returns the key of the transaction record.
    pub fn record_key(&self) -> ItemKey {
        ItemKey::new(TRANSACTION_RECORD_TABLE, &self.request_id.0, None)
    }
}

/// A request of the transaction protocol, sent to the leader of an item or of a transaction record.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum TransactionStep {
    /// Sent by the coordinator to place a write intent, if the write would succeed. If another
    /// transaction has an intent on the item, the request waits when `waits_on_conflict` is set,
    /// and is rejected otherwise.
    WriteIntent {
        txn: TransactionAttempt,
        #[serde(deserialize_with = "crate::well_formed::nested")]
        kind: RequestKind,
        waits_on_conflict: bool,
    },
    /// Sent after the decision to replace an intent with the new item if committed, or with the
    /// previous item if aborted.
    ResolveIntent { txn: TransactionAttempt, committed: bool },
    /// Sent to the leader of the transaction record to read the decision.
    QueryStatus { txn: TransactionAttempt, requester: StatusRequester },
    /// Sent by the coordinator to write the transaction record, unless one already exists.
    Decide { txn: TransactionAttempt, decision: TransactionRecord },
    /// Sent by the coordinator once all intents are resolved, so that the transaction record may
    /// expire.
    MarkResolved { txn: TransactionAttempt },
    /// Sent by the coordinator of a read-only transaction to read one item.
    Read,
}

/// The role of the sender of a transaction status query.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum StatusRequester {
    /// A reader that encountered one of the transaction's write intents.
    Reader,
    /// The transaction's coordinator. Its query doubles as a heartbeat.
    Coordinator,
    /// A leader whose write is blocked by one of the transaction's write intents. The query aborts
    /// the transaction if the coordinator has sent no heartbeat for a second.
    BlockedWriter,
}

impl TransactionStep {
    /// Returns true if this transaction protocol request is read-only.
    pub fn is_read(&self) -> bool {
        match self {
            TransactionStep::Read => true,
            TransactionStep::QueryStatus { requester, .. } => {
                *requester != StatusRequester::BlockedWriter
            }
            _ => false,
        }
    }

    /// Returns the size of the value or operation that this transaction protocol request carries,
    /// in bytes.
    pub fn value_bytes(&self) -> usize {
        match self {
            TransactionStep::WriteIntent { kind, .. } => match kind {
                RequestKind::Put { value, .. } | RequestKind::DynamoDbWrite(value) => value.len(),
                RequestKind::ApplyOperation { operation, .. } => operation.len(),
                _ => 0,
            },
            _ => 0,
        }
    }
}

/// The durable commit or abort decision for a transaction attempt.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct TransactionRecord {
    pub committed: bool,
    /// The hash of the transaction's contents, see [`TransactionAttempt::digest`].
    pub digest: u64,
    pub started_us: u64,
    /// The responses to replay if the client retries the transaction. `None` on an aborted
    /// transaction means that a retry runs it again.
    #[serde(deserialize_with = "crate::well_formed::nested")]
    pub responses: Option<Vec<Option<Response>>>,
    /// The items that may still have write intents. Empty once all are resolved, or if the
    /// transaction aborted.
    pub unresolved_items: Vec<(Partition, ItemKey)>,
}

impl TransactionRecord {
    /// Creates the record of an aborted attempt, without responses or items to resolve.
    pub fn aborted(txn: &TransactionAttempt) -> Self {
        TransactionRecord {
            committed: false,
            digest: txn.digest,
            started_us: txn.started_us,
            responses: None,
            unresolved_items: Vec::new(),
        }
    }

    /// Reconstructs the attempt from the record's key and partition. Returns `None` if the key is
    /// malformed.
    pub fn attempt(
        &self,
        record_key: &ItemKey,
        record_partition: Partition,
    ) -> Option<TransactionAttempt> {
        let (_, request_id, _) = record_key.parts();
        Some(TransactionAttempt {
            request_id: StrictRequestId(request_id.try_into().ok()?),
            digest: self.digest,
            record_partition,
            started_us: self.started_us,
        })
    }

    /// Returns true if this record commits the write intents of `txn`.
    pub fn is_commit_of(&self, txn: &TransactionAttempt) -> bool {
        self.committed && self.digest == txn.digest
    }

    /// Returns a copy without the responses and the item list, which readers do not need.
    pub fn status_only(&self) -> Self {
        TransactionRecord { responses: None, unresolved_items: Vec::new(), ..self.clone() }
    }
}
