//! Fuzzes the formats of strict tables, starting from the encodings that are pinned for release 0.3.

use std::fmt::Debug;

use kinfold::format::{self, NEWEST};
use kinfold::protocol::message::{Message, MessageId};
use kinfold_attributes::Fault;
use kinfold_attributes::edit::{self, Edit, Report};
use kinfold_strict::derived::history::Record;
use kinfold_strict::derived::index;
use kinfold_strict::derived::outbox::Letter;
use kinfold_strict::entry::Entry;
use kinfold_strict::request::{Request, Response};
use kinfold_strict::storage::Page;
use kinfold_strict::transactions::Decision;
use kinfold_strict::transactions::claim::Claim;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Bound, fuzz, fuzz_frames};

const PINNED: &str = include_str!("../../src/strict/tests/pins/5.txt");

/// The bound is high because one input byte can decode to an enum of several hundred bytes, in a
/// vector whose capacity has just doubled.
const MEMORY: Bound = Bound { per_byte: 512, constant: 16 << 10 };

/// Returns the pinned encodings of the samples with this name, as text.
fn pinned_texts(name: &str) -> Vec<&'static str> {
    let lines = PINNED.lines().filter_map(|line| line.split_once(": "));
    let named = lines.filter(|(label, _)| label.split(' ').next() == Some(name));
    let texts: Vec<&str> = named.map(|(_, text)| text).collect();
    assert!(!texts.is_empty(), "no sample is named {name}");
    texts
}

/// Returns the pinned encodings of the samples with this name, decoded from hex.
fn pinned(name: &str) -> Vec<Vec<u8>> {
    let decode = |hex: &str| data_encoding::HEXLOWER.decode(hex.as_bytes()).expect("hex");
    pinned_texts(name).into_iter().map(decode).collect()
}

fn fuzz_type<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str) {
    fuzz(
        name,
        pinned(name),
        MEMORY,
        <[u8]>::to_vec,
        |bytes| format::decode::<T>(bytes, NEWEST).ok(),
        |value| format::encode(value, NEWEST).expect("the newest version expresses everything"),
    );
}

#[test]
fn frames_with_raft_group_and_bootstrap_messages() {
    let message = |bytes: &Vec<u8>| Message::Strict {
        id: MessageId(1),
        message: format::decode(bytes, NEWEST).expect("a pinned message"),
    };
    let messages: Vec<Message> = pinned("group-message").iter().map(message).collect();
    fuzz_frames("strict frames", &messages, MEMORY);
}

#[test]
fn requests_and_responses() {
    fuzz_type::<Request>("request");
    fuzz_type::<Response>("response");
}

#[test]
fn log_entries_and_snapshot_pages() {
    fuzz_type::<Entry>("entry");
    fuzz_type::<Page>("snapshot-page");
}

#[test]
fn internal_rows() {
    fuzz_type::<Claim>("intent");
    fuzz_type::<Decision>("transaction-record");
    fuzz_type::<Letter>("outbox-record");
    fuzz_type::<index::Entry>("index-entry");
    fuzz_type::<Record>("history-record");
}

/// A Raft leader executes any DynamoDB write that decodes, so this target executes the input too.
#[test]
fn dynamodb_edits() {
    const ITEM: &[u8] = br#"{"pk":{"S":"alice"},"sk":{"N":"1"},"lines":{"M":{"sku":{"L":[]}}}}"#;
    fuzz(
        "edit",
        pinned("edit"),
        MEMORY,
        <[u8]>::to_vec,
        |bytes| {
            drop(edit::carry_out(bytes, Some(ITEM), 1));
            format::decode::<Edit>(bytes, NEWEST).ok()
        },
        Edit::write,
    );
    fuzz_type::<Report>("edit-report");
}

#[test]
fn dynamodb_faults() {
    let texts = pinned_texts("fault").into_iter();
    fuzz(
        "fault",
        texts.map(|text| text.as_bytes().to_vec()).collect(),
        MEMORY,
        <[u8]>::to_vec,
        |json| serde_json::from_slice::<Fault>(json).ok(),
        |fault| serde_json::to_vec(fault).expect("JSON"),
    );
}
