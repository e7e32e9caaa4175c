//! Samples and pins of the messages and records that release 0.7 added or extended.

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_cluster::catalog::{Catalog, Digest, ModuleInfo, ModuleInterfaces, ModuleKind};
use kinfold_cluster::membership::DiskHealth;
use serde_json::json;

use super::sample_key;
use crate::data_loss::{DataLoss, DataLossLog};
use crate::editing::documents::BodyFormat;
use crate::editing::documents::DocumentBody;
use crate::format::{self, samples};
use crate::message::{Message, MessageId, Rejection, Response};
use crate::rpc::PeerResponse;
use crate::storage_reports::StorageReport;

/// Returns a catalog with a table of documents.
pub(super) fn catalog() -> Catalog {
    let module = ModuleInfo {
        interfaces: ModuleInterfaces { options: true, document: true, ..Default::default() },
        ..ModuleInfo::new(Digest::of(b"json"), 300, ModuleKind::EditableType, "1.0")
    };
    let table = json!({"reconciler": "json", "reconciler_options": {"fields": {"/n": "sum"}}});
    let mut catalog = Catalog::default();
    catalog.set_reconciler("json", module);
    catalog.set_table("players", serde_json::from_value(table).expect("a definition"));
    catalog.require_format_version(9);
    catalog
}

/// Returns the encodings of the rejections and body formats of documents.
pub(super) fn documents(version: u32) -> [(&'static str, Vec<u8>); 2] {
    let rejections =
        [Rejection::PatchConflict("why".into()), Rejection::VersionTooOld, Rejection::ItemDeleted];
    let formats = [BodyFormat::Whole, BodyFormat::MergePatch, BodyFormat::JsonPatch];
    let encode = |format| {
        DocumentBody { format: Some(format), has_decimals: false, json: b"{}" }
            .encode()
            .expect("it is JSON")
    };
    [
        ("documents rejections", format::encode(&rejections, version).expect("they encode")),
        ("documents formats", formats.map(encode).concat()),
    ]
}

/// Returns the loss of an item and of one table, and the possible loss of another.
fn loss_with_possible_table() -> DataLoss {
    DataLoss {
        item_count: 1,
        items: vec![ItemKey::new(TableId(3), b"a", None)],
        tables: [TableId(4), TableId(5)].into(),
        is_extent_unknown: false,
        possible_tables: [TableId(5)].into(),
    }
}

/// Sets the fields of format version 9 in a sample. Returns `None` if the message has none.
fn with_new_fields(mut message: Message) -> Option<Message> {
    match &mut message {
        Message::GossipUpdate(delta) => {
            let (member, heartbeat) = (delta.members.first_mut()?, delta.heartbeats.first_mut()?);
            (member.disk, member.has_hints) = (DiskHealth::ReadErrors, true);
            (heartbeat.disk, heartbeat.has_hints) = (DiskHealth::ReadErrors, true);
        }
        Message::ForwardResponse { response, .. } => {
            let Response::Value(value) = &mut **response else { return None };
            value.conflicts = 3;
        }
        Message::PeerResponse { response: PeerResponse::Changes(Ok(batch)), .. } => {
            batch.replica_lag_ms = 700;
        }
        _ => return None,
    }
    Some(message)
}

/// Returns messages that set the fields of format version 9, which the other samples leave empty.
pub(super) fn messages() -> Vec<Message> {
    let id = MessageId(1);
    let report = StorageReport {
        loss: loss_with_possible_table(),
        available_bytes: Some(1 << 30),
        ..StorageReport::default()
    };
    let mut messages = vec![
        Message::PeerResponse { id, response: PeerResponse::StorageReport(Ok(report)) },
        Message::GroupRead {
            id,
            partition: Partition(2),
            key: sample_key(),
            hash_only: false,
            keys: vec![IdempotencyRecord::from_hashes(4, 5)],
            claims_keys: true,
            known: Some(Box::new(samples::sibling_set(b"value").context().clone())),
        },
    ];
    messages.extend(samples::all_message_kinds().into_iter().filter_map(with_new_fields));
    messages
}

#[test]
fn record_of_a_possible_data_loss_keeps_its_encoding() {
    let loss = loss_with_possible_table();
    let pinned = [&[1, 1, 11], loss.items[0].as_bytes(), &[2, 4, 5, 0, 1, 5]].concat();
    let mut log = DataLossLog::default();
    log.load(&pinned);
    assert_eq!(*log.loss(), loss);
    assert_eq!(format::encode(&loss, 9), Ok(pinned));
}
