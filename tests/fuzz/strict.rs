//! Fuzzes the formats of strict tables, starting from the encodings that are pinned for release 0.3.

use std::fmt::Debug;

use kinfold_attributes::AttributeError;
use kinfold_attributes::item_write::{self, ItemWrite, WriteReport};
use kinfold_protocol::format::{self, NEWEST};
use kinfold_protocol::message::{Message, MessageId};
use kinfold_strict::derived::history::HistoryRecord;
use kinfold_strict::derived::index;
use kinfold_strict::derived::outbox::OutboxRecord;
use kinfold_strict::entry::Entry;
use kinfold_strict::request::{Request, Response};
use kinfold_strict::storage::SnapshotPage;
use kinfold_strict::transactions::TransactionRecord;
use kinfold_strict::transactions::intent::WriteIntent;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{MemoryBound, fuzz, fuzz_frames};

/// The format version of [`GOLDEN_ENCODINGS`].
const GOLDEN_VERSION: u32 = 10;
const GOLDEN_ENCODINGS: &str = include_str!("../../src/core/strict/tests/pins/10.txt");

/// Limit on the peak memory of the strict table decoders. High because one input byte can decode to
/// an enum of several hundred bytes, in a vector whose capacity has just doubled.
const MEMORY_BOUND: MemoryBound = MemoryBound { per_byte: 512, constant: 16 << 10 };

/// Returns the encodings that the golden file records for the samples with this name, as text.
fn golden_encodings_as_text(name: &str) -> Vec<&'static str> {
    let lines = GOLDEN_ENCODINGS.lines().filter_map(|line| line.split_once(": "));
    let matching_lines = lines.filter(|(label, _)| label.split(' ').next() == Some(name));
    let texts: Vec<&str> = matching_lines.map(|(_, text)| text).collect();
    assert!(!texts.is_empty(), "no sample is named {name}");
    texts
}

/// Returns the encodings that the golden file records for the samples with this name, decoded from
/// hex.
fn golden_encodings_as_bytes(name: &str) -> Vec<Vec<u8>> {
    let decode = |hex: &str| data_encoding::HEXLOWER.decode(hex.as_bytes()).expect("hex");
    golden_encodings_as_text(name).into_iter().map(decode).collect()
}

fn fuzz_type<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str) {
    let encode =
        |value: &T| format::encode(value, NEWEST).expect("the newest version expresses everything");
    let upgrade =
        |bytes: Vec<u8>| encode(&format::decode(&bytes, GOLDEN_VERSION).expect("a pinned sample"));
    fuzz(
        name,
        golden_encodings_as_bytes(name).into_iter().map(upgrade).collect(),
        MEMORY_BOUND,
        <[u8]>::to_vec,
        |bytes| format::decode::<T>(bytes, NEWEST).ok(),
        encode,
    );
}

#[test]
fn fuzz_raft_and_bootstrap_frames() {
    let message = |bytes: &Vec<u8>| Message::Strict {
        id: MessageId(1),
        message: format::decode(bytes, GOLDEN_VERSION).expect("a pinned message"),
    };
    let messages: Vec<Message> =
        golden_encodings_as_bytes("group-message").iter().map(message).collect();
    fuzz_frames("strict frames", &messages, MEMORY_BOUND);
}

#[test]
fn fuzz_requests_and_responses() {
    fuzz_type::<Request>("request");
    fuzz_type::<Response>("response");
}

#[test]
fn fuzz_log_entries_and_snapshot_pages() {
    fuzz_type::<Entry>("entry");
    fuzz_type::<SnapshotPage>("snapshot-page");
}

#[test]
fn fuzz_internal_rows() {
    fuzz_type::<WriteIntent>("intent");
    fuzz_type::<TransactionRecord>("transaction-record");
    fuzz_type::<OutboxRecord>("outbox-record");
    fuzz_type::<index::IndexEntry>("index-entry");
    fuzz_type::<HistoryRecord>("history-record");
}

/// A Raft leader executes any DynamoDB write that decodes, so this target executes the input too.
#[test]
fn fuzz_dynamodb_edits() {
    const ITEM: &[u8] = br#"{"pk":{"S":"alice"},"sk":{"N":"1"},"lines":{"M":{"sku":{"L":[]}}}}"#;
    fuzz(
        "edit",
        golden_encodings_as_bytes("edit"),
        MEMORY_BOUND,
        <[u8]>::to_vec,
        |bytes| {
            drop(item_write::execute(bytes, Some(ITEM), 1));
            format::decode::<ItemWrite>(bytes, NEWEST).ok()
        },
        ItemWrite::encode,
    );
    fuzz_type::<WriteReport>("edit-report");
}

#[test]
fn fuzz_dynamodb_errors() {
    let texts = golden_encodings_as_text("fault").into_iter();
    fuzz(
        "fault",
        texts.map(|text| text.as_bytes().to_vec()).collect(),
        MEMORY_BOUND,
        <[u8]>::to_vec,
        |json| serde_json::from_slice::<AttributeError>(json).ok(),
        |fault| serde_json::to_vec(fault).expect("JSON"),
    );
}
