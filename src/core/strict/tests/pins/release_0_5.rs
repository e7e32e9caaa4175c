//! Pins the fields that release 0.5 added. Each one ends its message.

use std::fmt::Debug;

use kinfold_causality::format;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{encode, item, key, page};
use crate::derived::history::{HistoryRecord, RecordTrailer};
use crate::request::{
    ChangeQuery, ChangeQueryStart, ChangedItem, ItemAfterChange, StrictRequestId, Version,
};
use crate::standby::batch::{GroupBatch, ItemChange, Origin, decode_changes, encode_changes};
use crate::standby::successor::{SuccessorRecord, combined_version};
use crate::storage::{ChangeRecord, StorageFailure};

fn assert_appends<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T, suffix: &[u8]) {
    let bytes = encode(value, format::OLDEST_PEER);
    assert!(bytes.ends_with(suffix), "{bytes:?}");
    assert_eq!(format::decode(&bytes, format::OLDEST_PEER).as_ref(), Ok(value));
}

#[test]
fn source_version_follows_a_deletion() {
    let source_version = Some(Version(3));
    let change = ChangedItem {
        key: key(),
        version: Version(4),
        changed_at_us: 5,
        new_state: ItemAfterChange::Deleted,
        source_version,
    };
    // Backups have these records in format 5, without the field.
    assert_eq!(encode(&change, format::OLDEST_PEER), [encode(&change, 5), vec![1, 3]].concat());
    assert_appends(&ChangeRecord { source_version, ..page().change_records.remove(0) }, &[1, 3]);
}

#[test]
fn last_version_follows_a_change_query() {
    let (start, until) = (ChangeQueryStart::Oldest, Some(Version(9)));
    assert_appends(&ChangeQuery { start, limit: 1, max_bytes: 2, until }, &[1, 9]);
}

#[test]
fn leader_rate_follows_a_message() {
    assert_appends(&crate::groups::tests::samples::message_with_leader_rate(77), &[1, 77]);
}

#[test]
fn group_size_follows_a_snapshot_page() {
    // The last byte is `is_partial`.
    assert_appends(&crate::groups::tests::samples::page_with_group_size(99), &[1, 99, 0]);
}

#[test]
fn origins_follow_the_changes_of_a_batch() {
    let copy = ItemChange::copy_of(key(), item());
    let origins =
        [Origin::Unknown, Origin::SingleWrite, Origin::Transaction(StrictRequestId([9; 16]))];
    let changes = origins.map(|origin| ItemChange { origin, ..copy.clone() }).to_vec();
    let suffix = [&[3, 0, 1, 2][..], &[9; 16]].concat();
    assert_appends(&GroupBatch { changes: changes.clone(), ..GroupBatch::default() }, &suffix);

    let old_row = encode(&changes, 6);
    assert_eq!(decode_changes(&old_row), Some(vec![copy; 3]));
    let row = encode_changes(&changes);
    assert_eq!(row, [old_row, suffix].concat());
    assert_eq!(decode_changes(&row), Some(changes));
}

#[test]
fn origin_flag_follows_the_trailer_of_a_history_record() {
    let new = ItemAfterChange::Deleted;
    let record =
        HistoryRecord { key: key(), version: Version(1), old: None, new, transaction: None };
    let trailer = RecordTrailer { new_state: Some("s".into()), record_partition: None };
    let old_row = record.encode(&trailer);
    let row = record.encode_with_known_origin(&trailer);
    assert_eq!(row, [&old_row[..], &[1]].concat());
    assert!(HistoryRecord::has_known_origin(&row) && !HistoryRecord::has_known_origin(&old_row));
    assert_eq!(HistoryRecord::decode_with_trailer(&row), Some((record, trailer)));
}

#[test]
fn successor_record_keeps_its_encoding() {
    let record = SuccessorRecord { cluster: Some("ab".to_owned()), setting_version: 3 };
    let pinned = r#"{"cluster":"ab","setting_version":3}"#;
    assert_eq!(serde_json::to_string(&record).expect("JSON"), pinned);
    assert_eq!(serde_json::from_str::<SuccessorRecord>(pinned).expect("a record"), record);
    assert_eq!(combined_version(2, 3), 0x0200_0003);
}

#[test]
fn full_disk_is_identified_by_its_text() {
    let text = "the disk is full; reads continue, writes resume when space is available";
    let pinned = encode(&text, 7);
    assert_eq!(encode(&StorageFailure::DiskFull, 7), pinned);
    assert_eq!(format::decode(&pinned, 7), Ok(StorageFailure::DiskFull));
}
