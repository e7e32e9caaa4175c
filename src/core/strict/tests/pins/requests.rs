//! Samples of the requests and responses that nodes forward to group leaders.

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::range::KeyRange;

use super::PinnedSamples;
use super::rows::{index_tasks, transaction_attempt, transaction_record};
use crate::derived::KeyPrefix;
use crate::derived::history::HistoryEnd;
use crate::request::{
    ChangeBatch, ChangeQuery, ChangeQueryStart, ChangedItem, Condition, ExpiryPolicy, Item,
    ItemAfterChange, RangeScan, RangeScanPage, Rejection, Request, RequestAttempt, RequestKind,
    Response, ScanProjection, StrictRequestId, Version, WriteOutcome,
};
use crate::standby::batch::GroupBatch;
use crate::storage::StorageFailure;
use crate::transactions::{self, StatusRequester, Transaction, TransactionStep};

pub(super) const TABLE: TableId = TableId(0x0102_0304_0506_0708);
pub(super) const KEY_PREFIX: KeyPrefix = KeyPrefix(*b"prefix01");

pub(crate) fn key() -> ItemKey {
    ItemKey::new(TABLE, b"alice\0", Some(b"\xff"))
}

pub(super) fn value() -> Bytes {
    Bytes::from_static(b"value")
}

pub(crate) fn item() -> Item {
    Item {
        version: Version(300),
        value: value(),
        content_type: "text/plain".into(),
        expires_at_us: Some(5_000_000),
        written_us: 1_000_000,
        state: Some(Bytes::from_static(b"state")),
    }
}

pub(crate) fn request(kind: RequestKind) -> Request {
    Request {
        partition: Partition(3),
        key: key(),
        kind,
        attempt: RequestAttempt {
            request_id: StrictRequestId(*b"request-id-00001"),
            digest: 77,
            sent_us: 2_000_000,
            is_first: true,
        },
    }
}

fn transaction_steps() -> Vec<TransactionStep> {
    let txn = transaction_attempt();
    vec![
        TransactionStep::WriteIntent { txn, kind: RequestKind::Get, waits_on_conflict: true },
        TransactionStep::ResolveIntent { txn, committed: true },
        TransactionStep::QueryStatus { txn, requester: StatusRequester::Coordinator },
        TransactionStep::Decide { txn, decision: transaction_record() },
        TransactionStep::MarkResolved { txn },
        TransactionStep::Read,
    ]
}

fn request_kinds() -> Vec<RequestKind> {
    let query = || ChangeQuery {
        start: ChangeQueryStart::After(Version(9)),
        limit: 10,
        max_bytes: 1_000,
        until: None,
    };
    let scan = |reverse| RangeScan {
        range: KeyRange::for_table(TABLE),
        reverse,
        limit: 10,
        max_bytes: 1_000,
        projection: ScanProjection::ValuesAndState,
        background: !reverse,
    };
    let part = transactions::TransactionPart {
        partition: Partition(4),
        key: key(),
        kind: RequestKind::Get,
    };
    vec![
        RequestKind::Get,
        RequestKind::GetStale,
        RequestKind::Put {
            value: value(),
            content_type: "text/plain".into(),
            expiry: ExpiryPolicy::At(5_000_000),
            condition: Condition::Absent,
        },
        RequestKind::Delete { condition: Condition::Exists },
        RequestKind::ApplyOperation {
            operation: Bytes::from_static(b"{}"),
            expiry: ExpiryPolicy::Unchanged,
            condition: Condition::Exists,
        },
        RequestKind::Scan(scan(true)),
        RequestKind::ReadChanges(query()),
        RequestKind::Restore { item: Box::new(item()), keeps_version: true },
        RequestKind::Check { condition: Condition::Absent },
        RequestKind::Transact(Box::new(Transaction { parts: vec![part] })),
        RequestKind::TransactionStep(Box::new(TransactionStep::Read)),
        RequestKind::DropTable,
        RequestKind::ReadHistory(KEY_PREFIX, query()),
        RequestKind::IndexTask(Box::new(index_tasks().remove(0))),
        RequestKind::DynamoDbWrite(Bytes::from_static(b"edit")),
        RequestKind::Migrate { module_digest: [7; 32] },
        RequestKind::Replicate(Box::new(GroupBatch {
            standby_id: 1,
            sequence: 2,
            min_version: Version(3),
            changes: Vec::new(),
        })),
        RequestKind::ReadHistoryEnds,
    ]
}

pub(super) fn outcomes() -> Vec<WriteOutcome> {
    let version = Version(300);
    vec![
        WriteOutcome::Done { version },
        WriteOutcome::ConditionFailed { version: Some(version) },
        WriteOutcome::NotFound,
        WriteOutcome::OperationApplied {
            version,
            value: value(),
            content_type: "text/plain".into(),
        },
        WriteOutcome::OperationRejected { reason: "below zero".into(), is_invalid: true },
        WriteOutcome::ValueRejected { reason: "why".into() },
    ]
}

fn rejections() -> Vec<Rejection> {
    vec![
        Rejection::QuorumUnmet { may_have_applied: true },
        Rejection::DedupRecordExpired,
        Rejection::IdempotencyKeyReused,
        Rejection::Overloaded,
        Rejection::NotReady("why".into()),
        Rejection::Storage(StorageFailure::Other("why".into())),
        Rejection::ModuleFailed("why".into()),
        Rejection::Quarantined("why".into()),
        Rejection::CursorExpired,
        Rejection::TransactionConflict,
        Rejection::TableDropped,
        Rejection::ValueRejected("why".into()),
    ]
}

pub(crate) fn responses() -> Vec<Response> {
    let change = ChangedItem {
        key: key(),
        version: Version(301),
        changed_at_us: 1_000_000,
        new_state: ItemAfterChange::Expired,
        source_version: None,
    };
    vec![
        Response::Item(Some(item())),
        Response::Written {
            outcome: WriteOutcome::NotFound,
            returned_item: Some(item()),
            expires_at_us: None,
        },
        Response::Rejected(Rejection::TransactionConflict),
        Response::ScanPage(RangeScanPage {
            items: vec![(key(), item())],
            resume_after: Some(ItemKey::new(TABLE, b"bob", None)),
        }),
        Response::Changes(ChangeBatch {
            changes: vec![change],
            cursor: Version(302),
            is_caught_up: true,
        }),
        Response::Transaction {
            is_committed: true,
            responses: vec![None, Some(Response::Item(None))],
        },
        Response::TransactionStatus(Some(Box::new(transaction_record()))),
        Response::VersionedRead { item: Some(item()), group_version: Version(303) },
        Response::BuiltIndexes(vec![KEY_PREFIX]),
        Response::HistoryEnds(vec![HistoryEnd {
            table: TABLE,
            prefix: KEY_PREFIX,
            version: Version(304),
        }]),
    ]
}

pub(super) fn add_samples(golden_samples: &mut PinnedSamples) {
    let expiries =
        [ExpiryPolicy::Never, ExpiryPolicy::At(1), ExpiryPolicy::After(2), ExpiryPolicy::Unchanged];
    golden_samples.add_variants("expiry", &expiries);
    let conditions = [
        Condition::None,
        Condition::Exists,
        Condition::Absent,
        Condition::VersionIn(vec![Version(1), Version(300)]),
    ];
    golden_samples.add_variants("precondition", &conditions);
    golden_samples.add_variants(
        "list-projection",
        &[ScanProjection::Metadata, ScanProjection::Values, ScanProjection::ValuesAndState],
    );
    let query_starts =
        [ChangeQueryStart::Now, ChangeQueryStart::Oldest, ChangeQueryStart::After(Version(9))];
    golden_samples.add_variants("feed-start", &query_starts);
    let new_item_states = [
        ItemAfterChange::Item(Box::new(item())),
        ItemAfterChange::Deleted,
        ItemAfterChange::Expired,
    ];
    golden_samples.add_variants("new-image", &new_item_states);
    let requesters =
        [StatusRequester::Reader, StatusRequester::Coordinator, StatusRequester::BlockedWriter];
    golden_samples.add_variants("transaction-caller", &requesters);
    golden_samples.add_variants("transaction-step", &transaction_steps());
    golden_samples.add_variants("operation", &request_kinds());
    let requests: Vec<Request> = request_kinds().into_iter().map(request).collect();
    golden_samples.add_values("request", &requests);
    golden_samples.add_variants("outcome", &outcomes());
    golden_samples.add_variants("rejection", &rejections());
    golden_samples.add_variants("response", &responses());
}
