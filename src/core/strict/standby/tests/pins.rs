//! Pins the encodings of the messages between clusters and of the checkpoint. Fields of the same
//! type hold different values, so that swapping them changes the bytes.

use kinfold_causality::id::{ItemKey, Partition, TableId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::derived::KeyPrefix;
use crate::derived::history::{HistoryRecord, RecordTrailer};
use crate::request::{ItemAfterChange, StrictRequestId, Version};
use crate::standby::batch::ItemChange;
use crate::standby::checkpoint::{Checkpoint, Promotion, TableProgress};
use crate::standby::messages::{
    PullRequest, PullResponse, Scan, ScanTarget, SourceRecord, TransactionRef,
};
use crate::standby::timeline::{Anchor, SourceTimeline, TableTimeline, TimelineCheck};

const HISTORY: Option<KeyPrefix> = Some(KeyPrefix(*b"prefix01"));
const TRANSACTION: TransactionRef = TransactionRef {
    id: StrictRequestId(*b"transaction-id-1"),
    record_partition: Some(Partition(9)),
};
const TRANSACTION_BYTES: &[u8] = b"\x01transaction-id-1\x01\x09";

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("the sample encodes")
}

fn key() -> ItemKey {
    ItemKey::new(TableId(1), b"key", None)
}

#[test]
fn messages_keep_their_encoding() {
    let request = PullRequest {
        history: HISTORY,
        positions: vec![Version(2)],
        unresolved: [TRANSACTION].into(),
        scan: Some(Scan::new(ScanTarget::Transactions, 1)),
        timeline: None,
    };
    let expected = [b"\x01prefix01\x01\x02", TRANSACTION_BYTES, &[1, 1, 1, 0, 0]];
    assert_eq!(encode(&request), expected.concat());

    let change = ItemChange::new(key(), Version(8), ItemAfterChange::Expired);
    let change_bytes = [encode(&key()), vec![8, 2]].concat();
    let response = PullResponse {
        history: HISTORY,
        started_us: 2,
        finished_us: 3,
        is_caught_up: true,
        is_read_only: false,
        records: vec![SourceRecord {
            group: Partition(4),
            position: Version(5),
            changed_at_us: 6,
            transaction: None,
            old_bytes: 7,
            change: change.clone(),
        }],
        positions: vec![(Partition(10), Version(11))],
        unresolved: [TRANSACTION].into(),
        items: vec![change],
        scan: None,
        timeline: None,
    };
    let expected: [&[u8]; 8] = [
        b"\x01prefix01",
        &[2, 3, 1, 0, 1, 4, 5, 6, 0, 7],
        &change_bytes,
        &[1, 10, 11],
        TRANSACTION_BYTES,
        &[1],
        &change_bytes,
        &[0],
    ];
    assert_eq!(encode(&response), expected.concat());
}

#[test]
fn checkpoint_keeps_its_encoding() {
    let table = TableProgress {
        history: HISTORY,
        positions: vec![Version(2)],
        missing: [(Partition(3), Version(4))].into(),
        scan: None,
        has_cut: true,
        applied: 5,
        committed: 6,
        stored: 7,
        epochs: [(8, 9)].into(),
        applied_until_us: Some(10),
    };
    let checkpoint = Checkpoint {
        epoch: 1,
        saved_us: 2,
        cut_us: 3,
        local_cut_us: 4,
        highest_version: Version(5),
        unresolved: [TRANSACTION].into(),
        tables: [(6, table)].into(),
        promotion: None,
        timelines: [].into(),
    };
    let table_bytes = [1, 2, 1, 3, 4, 0, 1, 5, 6, 7, 1, 8, 9, 1, 10];
    let expected: [&[u8]; 5] =
        [&[1, 2, 3, 4, 5], TRANSACTION_BYTES, b"\x01\x06\x01prefix01", &table_bytes, &[0]];
    assert_eq!(encode(&checkpoint), expected.concat());
    let stages = [
        Promotion::Draining([7].into()),
        Promotion::Aborting([].into()),
        Promotion::Committed { is_forced: true },
        Promotion::Sealed { is_forced: false },
    ];
    assert_eq!(encode(&stages), [0, 1, 7, 1, 0, 2, 1, 3, 0]);
}

/// Checks that `value` encodes as the default value followed by `trailer`, and that both decode.
fn assert_trailer<T>(value: T, trailer: &[u8])
where
    T: Serialize + DeserializeOwned + Default + PartialEq + std::fmt::Debug,
{
    let (old, new) = (encode(&T::default()), encode(&value));
    assert_eq!(new, [&old, trailer].concat());
    assert_eq!(postcard::from_bytes(&old), Ok(T::default()));
    assert_eq!(postcard::from_bytes(&new), Ok(value));
    assert!(postcard::from_bytes::<T>(&new[..new.len() - 1]).is_err());
}

#[test]
fn timelines_follow_the_fields_of_release_0_4() {
    let anchors = [(Partition(3), Anchor::new(Version(9), Version(4), 6))].into();
    let source = Some(SourceTimeline { id: 2, anchors });
    let timeline = Some(TimelineCheck { known: source.clone(), includes_idle_groups: false });
    assert_trailer(PullRequest { timeline, ..Default::default() }, &[1, 1, 1, 2, 1, 3, 9, 5, 6, 0]);
    let timeline = source.clone();
    assert_trailer(PullResponse { timeline, ..Default::default() }, &[1, 1, 2, 1, 3, 9, 5, 6]);
    let timelines = [(7, TableTimeline { source, watermarks: [(Partition(8), 10)].into() })].into();
    assert_trailer(
        Checkpoint { timelines, ..Default::default() },
        &[1, 1, 7, 1, 2, 1, 3, 9, 5, 6, 1, 8, 10],
    );
}

#[test]
fn history_record_decodes_with_and_without_its_trailer() {
    let (version, new) = (Version(1), ItemAfterChange::Deleted);
    let record = HistoryRecord { key: key(), version, old: None, new, transaction: None };
    let full = RecordTrailer { new_state: Some("s".into()), record_partition: Some(Partition(9)) };
    for (trailer, bytes) in [(RecordTrailer::default(), vec![]), (full, vec![1, 1, b's', 1, 9])] {
        let row = record.encode(&trailer);
        assert_eq!(row, [encode(&record), bytes].concat());
        assert_eq!(HistoryRecord::decode(&row).as_ref(), Some(&record));
        assert_eq!(HistoryRecord::decode_with_trailer(&row), Some((record.clone(), trailer)));
    }
}
