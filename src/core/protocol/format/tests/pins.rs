//! Golden tests that compare all encodings with the bytes that earlier releases produced.
//!
//! Each file in `pinned/` comes from the release that introduced its version. Each line has a sample
//! in hex, or an id or hash that all nodes must compute identically. The files before the previous
//! release keep only the samples that can be stored.

mod release_0_4;
mod release_0_5;
mod release_0_6;
mod release_0_7;
mod release_0_8;
mod release_0_9;

use std::collections::BTreeMap;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use data_encoding::HEXLOWER;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::dot::Epoch;
use kinfold_causality::id::{ItemKey, NodeId, Partition, RingPosition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_cluster::access::KeyId;
use kinfold_cluster::catalog::Catalog;
use kinfold_cluster::config_file::{ConfigReport, Difference, SectionName};

use crate::anti_entropy::{AntiEntropyRequest, AntiEntropyResponse, RootComparison};
use crate::config_reports::ConfigReportRequest;
use crate::data_loss::DataLoss;
use crate::effect::StoreError;
use crate::format::frame::{self, FrameError};
use crate::format::{FIRST_VERSION, NEWEST, OLDEST_PEER, record, row, samples, token};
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
            kept: None,
            rules: Default::default(),
            now_us: 0,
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
        (None, None),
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

/// The samples that this release still reads, but writes in another form.
const READ_ONLY_SAMPLES: [&str; 6] =
    ["record 0.4", "record 0.6", "documents catalog", "keys", "config-tables", "config-tables 0.4"];

/// Returns the name and encoding of every sample that only peers exchange.
fn encode_wire_samples(version: u32) -> Vec<(String, String)> {
    // Each group of messages has its own first number, so that adding one changes no other's id.
    let groups: [(u32, Vec<Message>); 14] = [
        (0, samples::all_message_kinds()),
        (500, samples::release_0_3::messages()),
        (600, release_0_4::messages()),
        (700, job_messages().into()),
        (710, release_0_5::messages()),
        (800, config_report_messages().into()),
        (810, storage_messages().into()),
        (820, group_commit_messages().into()),
        (830, file_pull_messages().into()),
        (840, release_0_6::messages()),
        (900, proposal_messages().into()),
        (910, release_0_7::messages()),
        (1_000, release_0_8::messages().into()),
        (1_100, release_0_9::messages(version)),
    ];
    let mut lines = Vec::new();
    for (index, message) in groups.into_iter().flat_map(|(first, group)| (first..).zip(group)) {
        let mut frame = BytesMut::new();
        match frame::encode(&message, version, &mut frame) {
            Ok(()) => {}
            Err(FrameError::TooNew(_)) => continue,
            Err(error) => panic!("{error}"),
        }
        let text = format!("{message:?}");
        let name = text.split([' ', '(']).next().unwrap_or_default();
        lines.push((format!("frame {index} {name}"), hex(&frame)));
    }
    for (name, membership) in [
        ("parts", samples::persisted_membership()),
        ("parts 0.4", release_0_4::persisted_membership()),
        ("parts 0.6", release_0_6::persisted_membership()),
    ] {
        lines.push((name.into(), format!("{:x?}", membership.catalog.entry_digests())));
    }
    lines.extend(release_0_7::documents(version).map(|(name, bytes)| (name.into(), hex(&bytes))));
    lines
}

fn encode_row(name: &str, row: &Row) -> (String, String) {
    let mut bytes = Vec::new();
    row::encode(&sample_key(), row, row.set.hash(), &mut bytes);
    (format!("row {name}"), hex(&bytes))
}

/// Returns the name and encoding of every sample that this release writes as that version did.
fn encode_samples(version: u32) -> Vec<(String, String)> {
    let (key, persisted_membership) = (sample_key(), samples::persisted_membership());
    let mut lines = Vec::new();
    if version >= OLDEST_PEER {
        lines.extend(encode_wire_samples(version));
        let mut record = vec![u8::try_from(version).expect("the version fits in a byte")];
        record.extend(crate::format::encode(&persisted_membership, version).expect("it encodes"));
        lines.push(("record".into(), hex(&record)));
    }
    if version >= 11 {
        lines.push(encode_row("lineage", &release_0_9::row()));
    }
    if version >= 10 {
        lines.extend(release_0_8::records(version).map(|(name, text)| (name.into(), text)));
    }
    if version >= 9 {
        lines.push(encode_row("changed-expiry", &row_with_changed_expiry()));
    }
    if version >= 8 {
        let row = release_0_6::recreated_row();
        lines.push(encode_row("recreated", &row));
        lines.push(("token recreated".into(), token::encode_for_read(&key, row.set.context())));
    }
    if version >= 6 {
        lines.push(("backup-stream".into(), hex(&release_0_4::backup_stream())));
    }
    if version > FIRST_VERSION {
        lines.push(encode_row("expiring", &expiring_row()));
        return lines;
    }
    lines.push(("key".into(), hex(key.as_bytes())));
    for (name, row) in golden_rows() {
        lines.push(encode_row(name, &row));
        lines.push((format!("state {name}"), row.set.hash().to_string()));
        let token = token::encode_for_read(&key, row.set.context());
        lines.push((format!("token {name}"), token));
    }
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

/// Returns the format versions that have a golden file.
fn golden_format_versions() -> std::ops::RangeInclusive<u32> {
    FIRST_VERSION..=NEWEST
}

#[test]
fn closed_store_reaches_peers_as_an_io_error() {
    let bytes = crate::format::encode(&Rejection::from(StoreError::Closed), NEWEST).unwrap();
    let expected = Rejection::Storage(StoreError::Io(StoreError::Closed.to_string()));
    assert_eq!(crate::format::decode(&bytes, OLDEST_PEER), Ok(expected));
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
        let is_written = |name: &&String| {
            !READ_ONLY_SAMPLES.contains(&name.as_str())
                && (*name != "record" || version >= OLDEST_PEER)
        };
        let written_count = golden_encodings.keys().filter(is_written).count();
        assert_eq!(lines.len(), written_count, "a sample of version {version} is missing");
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
                    let key = |number| decoded.key(KeyId([number; 10])).expect("a key");
                    assert_eq!((&*key(1).name, key(1).is_revoked), ("shop", false));
                    assert!(key(2).is_revoked);
                    assert_eq!(hex(&crate::format::encode(&decoded, NEWEST).unwrap()), encoded);
                }
                "documents" if sample_name == "catalog" => {
                    let decoded =
                        record::read_membership(&from_hex(&encoded)).expect("the sample decodes");
                    assert_eq!(decoded.catalog, release_0_7::catalog());
                }
                "row" => {
                    let decoded = row::decode(&sample_key(), &from_hex(&encoded))
                        .expect("the sample decodes");
                    let sample_rows = golden_rows().into_iter().chain([
                        ("expiring", expiring_row()),
                        ("changed-expiry", row_with_changed_expiry()),
                        ("recreated", release_0_6::recreated_row()),
                        ("lineage", release_0_9::row()),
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
                    let catalog = samples::persisted_membership().catalog;
                    let of_0_1 = catalog.tables().map(|(name, it)| (name.to_string(), it.clone()));
                    let is_of_0_1 = sample_name.is_empty();
                    assert_eq!(
                        decoded,
                        if is_of_0_1 { of_0_1.collect() } else { release_0_4::tables() }
                    );
                }
                _ => {}
            }
        }
    }
}
