//! Golden tests that compare all encodings with the bytes that earlier releases produced.
//!
//! Release 0.1 wrote `pinned/3.txt`, and each later file comes from the release that introduced its
//! version. Each line has a sample in hex, or an id or hash that all nodes must compute
//! identically.

mod release_0_4;
mod release_0_5;
mod release_0_6;
mod release_0_7;
mod release_0_8;

use std::collections::BTreeMap;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use data_encoding::HEXLOWER;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::dot::Epoch;
use kinfold_causality::id::{ItemKey, NodeId, Partition, RingPosition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_cluster::catalog::{Catalog, Digest, TableDefinition};
use kinfold_cluster::config_file::{ConfigReport, Difference, SectionName};

use crate::anti_entropy::{AntiEntropyRequest, AntiEntropyResponse, RootComparison};
use crate::config_reports::ConfigReportRequest;
use crate::data_loss::DataLoss;
use crate::effect::StoreError;
use crate::format::frame::{self, FrameError};
use crate::format::{FIRST_VERSION, NEWEST, record, row, samples, token};
use crate::jobs::{JobProgress, JobState, JobStatus, JobsRequest};
use crate::message::{Message, MessageId, ReadResponse, Rejection};
use crate::replica::{ClientWrite, MintParams, Row, plan_merge, plan_write};
use crate::rpc::{PeerRequest, PeerResponse};
use crate::storage_reports::{StorageReport, StorageReportRequest};

/// Environment variable that regenerates the golden file of an unreleased format version.
const REGENERATE_ENV: &str = "KINFOLD_PIN";
/// The format version of the latest release. Golden files up to this version are never regenerated.
const LAST_RELEASED_VERSION: u32 = 10;

fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

fn from_hex(hex: &str) -> Vec<u8> {
    HEXLOWER.decode(hex.as_bytes()).expect("hex")
}

fn sample_key() -> ItemKey {
    ItemKey::new(TableId::from_name("carts", 1), b"alice\0", Some(b"\xff"))
}

fn golden_rows() -> Vec<(&'static str, Row)> {
    let mint_params = |node: &str, now_us| MintParams {
        node: NodeId::from_name(node),
        incarnation: 77,
        now_us,
        fresh_epoch: Epoch(0xfeed_beef),
    };
    let client_write =
        |client_context: Context, value: Option<&'static [u8]>, content_type: &str| ClientWrite {
            client_context,
            value: value.map(Bytes::from_static),
            content_type: content_type.into(),
            idempotency: None,
            expires_at_us: None,
            now_us: 0,
            #[cfg(feature = "next-release")]
            next_release: None,
        };
    let plain_write = client_write(Context::new(), Some(b"value"), "text/plain");
    let (single_value_row, write_result) =
        plan_write(Row::default(), &plain_write, &mint_params("a", 1_000));
    let context = write_result.delta.context().clone();
    let (deleted_row, _) = plan_write(
        single_value_row.clone(),
        &client_write(context, None, ""),
        &mint_params("a", 2_000),
    );
    let (concurrent_row, _) = plan_write(Row::default(), &plain_write, &mint_params("b", 3_000));
    let mut row_with_siblings = deleted_row.clone();
    row_with_siblings.set.sync(&concurrent_row.set);
    let merged_value = Some(Bytes::from_static(b"made"));
    let (merged_row, _) = plan_merge(
        row_with_siblings.clone(),
        &[],
        (merged_value, "a/b".into()),
        None,
        &mint_params("a", 4_000),
        ContextLimits::new(20),
    );
    vec![
        ("empty", Row::default()),
        ("written", single_value_row),
        ("deleted", deleted_row),
        ("siblings", row_with_siblings),
        ("folded", merged_row),
    ]
}

fn expiring_row() -> Row {
    Row { set: samples::expiring_set(), last_minted: None }
}

fn row_with_changed_expiry() -> Row {
    Row { set: samples::set_with_changed_expiry(), last_minted: None }
}

/// Returns the messages that need format 7, with a job in each state.
fn job_messages() -> [Message; 3] {
    use JobState::{Done, Failing, Idle, Running, Waiting};
    let jobs = [Failing, Waiting, Running, Idle, Done].map(|state| JobStatus {
        name: "n".into(),
        subject: "s".into(),
        state,
        steps: 2,
        progress: Some(JobProgress { done: 3, total: 4 }),
        remaining_seconds: Some(5),
        stalled_seconds: 6,
        last_error: Some("e".into()),
    });
    let relayed = crate::relay::RelayMessage { key: sample_key(), payload: "payload".into() };
    let (id, response) = (MessageId(1), PeerResponse::Jobs(Ok(jobs.into())));
    [
        Message::PeerRequest { id, request: PeerRequest::Jobs(JobsRequest).into() },
        Message::PeerResponse { id, response },
        Message::PeerRequest { id, request: PeerRequest::Relay(relayed).into() },
    ]
}

/// Returns the messages about a node's storage, which need format 8.
fn storage_messages() -> [Message; 3] {
    let loss = DataLoss {
        item_count: 2,
        items: vec![ItemKey::new(TableId(3), b"key", None)],
        tables: [TableId(4)].into(),
        is_extent_unknown: true,
        possible_tables: Default::default(),
    };
    let report = StorageReport {
        loss,
        corrupt_files: 5,
        partitions_without_index: 6,
        is_disk_full: true,
        available_bytes: None,
        unmerged_items: vec![ItemKey::new(TableId(4), b"key", None)],
        oversized_items: vec![ItemKey::new(TableId(3), b"key", None)],
    };
    let (id, request) = (MessageId(1), StorageReportRequest { acknowledge: true });
    let comparisons = AntiEntropyResponse::RootComparisons(vec![RootComparison::NoIndex]);
    [
        Message::PeerRequest { id, request: PeerRequest::StorageReport(request).into() },
        Message::PeerResponse { id, response: PeerResponse::StorageReport(Ok(report)) },
        Message::PeerResponse { id, response: PeerResponse::AntiEntropy(Ok(comparisons)) },
    ]
}

/// Returns the messages of a pass over a store file, which need format 8.
fn file_pull_messages() -> [Message; 3] {
    let id = MessageId(1);
    let request = AntiEntropyRequest::PullFile { trees: vec![(Partition(2), 3)], row_ids: 4..500 };
    let rows = vec![(sample_key(), samples::sibling_set(b"value"))];
    let respond = |it| Message::PeerResponse { id, response: PeerResponse::AntiEntropy(Ok(it)) };
    [
        Message::PeerRequest { id, request: PeerRequest::AntiEntropy(request).into() },
        respond(AntiEntropyResponse::FileRows { file_count: 6, rows, remaining_ids: 7..500 }),
        respond(AntiEntropyResponse::SparseFile { file_count: 6 }),
    ]
}

/// Returns the messages of a group commit, which need format 8.
fn group_commit_messages() -> [Message; 2] {
    let id = MessageId(1);
    let response = Box::new(ReadResponse::State(samples::sibling_set(b"value")));
    [
        Message::GroupRead {
            id,
            partition: Partition(2),
            key: ItemKey::new(TableId(3), b"key", None),
            hash_only: false,
            keys: vec![IdempotencyRecord::from_hashes(4, 5), IdempotencyRecord::from_hashes(6, 7)],
            claims_keys: true,
            known: None,
        },
        Message::ContestedReadResponse { id, response, key_hashes: vec![6] },
    ]
}

/// Returns the messages that make operations take effect once, which need format 9.
fn proposal_messages() -> [Message; 3] {
    let (id, partition, key) = (MessageId(1), Partition(2), ItemKey::new(TableId(3), b"key", None));
    let (keys, set) =
        (vec![IdempotencyRecord::from_hashes(4, 5)], Box::new(samples::sibling_set(b"value")));
    [
        Message::TakeOver { id, partition, key: key.clone(), keys },
        Message::Propose { id, partition, key: key.clone(), set, key_hashes: vec![4] },
        Message::ReadAfterOperations { id, partition, key, hash_only: true },
    ]
}

/// Returns the messages about a node's config file, which need format 8.
fn config_report_messages() -> [Message; 2] {
    let section = SectionName::Table("t".into());
    let report = ConfigReport {
        sections: [SectionName::Module("m".into()), section.clone()].into(),
        is_initializing: true,
        differences: vec![Difference {
            section,
            setting: Some("w".into()),
            file: "1".into(),
            cluster: "2".into(),
        }],
        difference_count: 3,
    };
    let id = MessageId(1);
    [
        Message::PeerRequest { id, request: PeerRequest::ConfigReport(ConfigReportRequest).into() },
        Message::PeerResponse { id, response: PeerResponse::ConfigReport(Ok(report)) },
    ]
}

/// Returns the name and encoding of every sample in this format version.
fn encode_samples(version: u32) -> Vec<(String, String)> {
    let mut lines = Vec::new();
    let mut messages: Vec<_> = (0..).zip(samples::all_message_kinds()).collect();
    if version >= 5 {
        // Number the sample messages of release 0.3 starting at 500, so that their ids stay stable
        // when other samples are added.
        messages.extend((500..).zip(samples::release_0_3::messages()));
    }
    if version >= 6 {
        messages.extend((600..).zip(release_0_4::messages()));
    }
    if version >= 7 {
        messages.extend((700..).zip(job_messages()));
        messages.extend((710..).zip(release_0_5::messages()));
    }
    if version >= 8 {
        messages.extend((800..).zip(config_report_messages()));
        messages.extend((810..).zip(storage_messages()));
        messages.extend((820..).zip(group_commit_messages()));
        messages.extend((830..).zip(file_pull_messages()));
        messages.extend((840..).zip(release_0_6::messages()));
    }
    if version >= 9 {
        messages.extend((900..).zip(proposal_messages()));
        messages.extend((910..).zip(release_0_7::messages()));
    }
    if version >= 10 {
        messages.extend((1_000..).zip(release_0_8::messages()));
    }
    for (index, message) in &messages {
        let mut frame = BytesMut::new();
        match frame::encode(message, version, &mut frame) {
            Ok(()) => {}
            Err(FrameError::TooNew(_)) => continue,
            Err(error) => panic!("{error}"),
        }
        let text = format!("{message:?}");
        let name = text.split([' ', '(']).next().unwrap_or_default();
        lines.push((format!("frame {index} {name}"), hex(&frame)));
    }
    let persisted_membership = samples::persisted_membership();
    let mut record = vec![u8::try_from(version).expect("the version fits in a byte")];
    record.extend(
        crate::format::encode(&persisted_membership, version)
            .expect("the sample is representable in this version"),
    );
    lines.push(("record".into(), hex(&record)));
    if version >= 6 {
        let membership = release_0_4::persisted_membership();
        lines.push(("record 0.4".into(), hex(&record::write_membership(&membership))));
        lines.push(("parts 0.4".into(), format!("{:x?}", membership.catalog.entry_digests())));
        let file = record::write_config_tables(&release_0_4::tables());
        lines.push(("config-tables 0.4".into(), hex(&file)));
        lines.push(("backup-stream".into(), hex(&release_0_4::backup_stream())));
    }
    if version >= 10 {
        lines.extend(release_0_8::records(version).map(|(name, text)| (name.into(), text)));
    }
    if version >= 9 {
        let row = row_with_changed_expiry();
        let mut bytes = Vec::new();
        row::encode(&sample_key(), &row, row.set.hash(), &mut bytes);
        lines.push(("row changed-expiry".into(), hex(&bytes)));
        lines.extend(
            release_0_7::documents(version).map(|(name, bytes)| (name.into(), hex(&bytes))),
        );
    }
    if version >= 8 {
        let membership = release_0_6::persisted_membership();
        lines.push(("record 0.6".into(), hex(&record::write_membership(&membership))));
        lines.push(("parts 0.6".into(), format!("{:x?}", membership.catalog.entry_digests())));
        let row = release_0_6::recreated_row();
        let mut bytes = Vec::new();
        row::encode(&sample_key(), &row, row.set.hash(), &mut bytes);
        lines.push(("row recreated".into(), hex(&bytes)));
        let token = token::encode_for_read(&sample_key(), row.set.context());
        lines.push(("token recreated".into(), token));
    }
    if version > FIRST_VERSION {
        let digests = persisted_membership.catalog.entry_digests();
        lines.push(("parts".into(), format!("{digests:x?}")));
        let encoded_access_keys = crate::format::encode(&samples::access_keys(), version)
            .expect("this version supports access keys");
        lines.push(("keys".into(), hex(&encoded_access_keys)));
        let row = expiring_row();
        let mut bytes = Vec::new();
        row::encode(&sample_key(), &row, row.set.hash(), &mut bytes);
        lines.push(("row expiring".into(), hex(&bytes)));
        return lines;
    }
    let key = sample_key();
    lines.push(("key".into(), hex(key.as_bytes())));
    for (name, row) in golden_rows() {
        let mut bytes = Vec::new();
        row::encode(&key, &row, row.set.hash(), &mut bytes);
        lines.push((format!("row {name}"), hex(&bytes)));
        lines.push((format!("state {name}"), row.set.hash().to_string()));
        let token = token::encode_for_read(&key, row.set.context());
        lines.push((format!("token {name}"), token));
    }
    let tables = persisted_membership.catalog.tables();
    let tables: BTreeMap<String, TableDefinition> =
        tables.map(|(name, definition)| (name.to_string(), definition.clone())).collect();
    let file = record::write_config_tables(&tables);
    lines.push(("config-tables".into(), hex(&file)));
    for (name, definition) in &tables {
        let value = crate::format::encode(
            &Some(crate::format::definition::TableDefinitionV3::from(definition)),
            FIRST_VERSION,
        );
        let tie_break_digest =
            Digest::of(&value.expect("the sample is representable in this version"));
        lines.push((format!("order {name}"), tie_break_digest.to_string()));
    }
    let digest = persisted_membership.catalog.legacy_digest();
    lines.push(("catalog".into(), format!("{digest:016x}")));
    let digest = persisted_membership.layouts[0].digest();
    lines.push(("layout".into(), format!("{digest:032x}")));
    lines.push(("node".into(), NodeId::from_name("a").to_string()));
    let position = RingPosition::from_key("carts", b"alice");
    lines.push(("position".into(), position.to_string()));
    lines
}

/// Returns a sample's stable id: the first two words of the sample's name. Any further words are
/// informational and may change.
fn sample_id(name: &str) -> String {
    let words: Vec<&str> = name.split(' ').take(2).collect();
    words.join(" ")
}

fn load_golden_file(version: u32) -> BTreeMap<String, String> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("format/pinned");
    let path = dir.join(format!("{version}.txt"));
    if version > LAST_RELEASED_VERSION && std::env::var_os(REGENERATE_ENV).is_some() {
        let lines = encode_samples(version).into_iter();
        let text: String = lines.map(|(name, encoded)| format!("{name}: {encoded}\n")).collect();
        std::fs::write(&path, text).expect("the file can be written");
    }
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| {
        panic!(
            "format version {version} has no pinned bytes ({error}); {REGENERATE_ENV}=1 writes them"
        )
    });
    let line = |line: &str| {
        let (name, encoded) = line.split_once(": ").expect("a name and its bytes");
        (sample_id(name), encoded.to_owned())
    };
    text.lines().map(line).collect()
}

/// Returns the format versions that have a golden file. The `next-release` feature adds none.
fn golden_format_versions() -> std::ops::RangeInclusive<u32> {
    FIRST_VERSION..=if cfg!(feature = "next-release") { NEWEST - 1 } else { NEWEST }
}

#[test]
fn closed_store_reaches_peers_as_an_io_error() {
    let bytes = crate::format::encode(&Rejection::from(StoreError::Closed), NEWEST).unwrap();
    let expected = Rejection::Storage(StoreError::Io(StoreError::Closed.to_string()));
    assert_eq!(crate::format::decode(&bytes, FIRST_VERSION), Ok(expected));
}

#[test]
fn encodings_match_golden_files() {
    for version in golden_format_versions() {
        let golden_encodings = load_golden_file(version);
        let lines = encode_samples(version);
        for (name, encoded) in &lines {
            assert_eq!(
                Some(encoded),
                golden_encodings.get(&sample_id(name)),
                "{name} differs from its encoding in format version {version}, so no node of \
                 that release could read it. Give the change a version of its own: raise \
                 format::NEWEST and mark what is new with `since` (src/core/causality/format/mod.rs says how). Only \
                 while no release has version {version}: {REGENERATE_ENV}=1 cargo test -p kinfold-protocol format"
            );
        }
        assert_eq!(lines.len(), golden_encodings.len(), "a sample of version {version} is missing");
    }
}

#[test]
fn golden_files_of_all_versions_decode() {
    for version in golden_format_versions() {
        for (name, encoded) in load_golden_file(version) {
            let (kind, sample_name) = name.split_once(' ').unwrap_or((&name, ""));
            match kind {
                "frame" => {
                    let message = frame::decode_one(&from_hex(&encoded), version);
                    let message =
                        message.expect("the sample decodes").expect("the frame is complete");
                    let mut reencoded = BytesMut::new();
                    frame::encode(&message, version, &mut reencoded)
                        .expect("the sample re-encodes");
                    assert_eq!(hex(&reencoded), encoded, "{name}");
                }
                "record" if sample_name == "0.4" => {
                    let decoded =
                        record::read_membership(&from_hex(&encoded)).expect("the sample decodes");
                    assert_eq!(decoded.catalog, release_0_4::persisted_membership().catalog);
                }
                "record" if sample_name == "0.6" => {
                    let decoded =
                        record::read_membership(&from_hex(&encoded)).expect("the sample decodes");
                    let expected = release_0_6::persisted_membership();
                    assert_eq!(decoded.catalog, expected.catalog);
                    assert_eq!(decoded.members, expected.members);
                }
                "record" => {
                    let decoded =
                        record::read_membership(&from_hex(&encoded)).expect("the sample decodes");
                    let reencoded =
                        crate::format::encode(&decoded, version).expect("the sample re-encodes");
                    assert_eq!(hex(&reencoded), encoded[2..], "{name} of version {version}");
                    let expected = samples::persisted_membership();
                    assert!(decoded.catalog.tables().eq(expected.catalog.tables()));
                    assert_eq!(
                        (decoded.members, decoded.layouts),
                        (expected.members, expected.layouts)
                    );
                }
                "keys" => {
                    let decoded: Catalog = crate::format::decode(&from_hex(&encoded), version)
                        .expect("the sample decodes");
                    assert_eq!(decoded, samples::access_keys());
                }
                "row" => {
                    let decoded = row::decode(&sample_key(), &from_hex(&encoded))
                        .expect("the sample decodes");
                    let sample_rows = golden_rows().into_iter().chain([
                        ("expiring", expiring_row()),
                        ("changed-expiry", row_with_changed_expiry()),
                        ("recreated", release_0_6::recreated_row()),
                    ]);
                    let expected = sample_rows.into_iter().find(|(name, _)| *name == sample_name);
                    assert_eq!(Some(decoded), expected.map(|(_, row)| row), "{name}");
                }
                "token" => {
                    let decoded =
                        token::decode(&sample_key(), &encoded).expect("the token decodes");
                    assert_eq!(token::encode_for_read(&sample_key(), &decoded), encoded, "{name}");
                }
                "config-tables" => {
                    let decoded = record::read_config_tables(&from_hex(&encoded))
                        .expect("the sample decodes");
                    assert_eq!(hex(&record::write_config_tables(&decoded)), encoded);
                }
                _ => {}
            }
        }
    }
}
