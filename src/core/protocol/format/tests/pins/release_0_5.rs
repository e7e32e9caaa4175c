//! Samples and pins of the messages and records that release 0.5 added or extended.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::siblings::StateHash;
use kinfold_cluster::catalog::ReplicaCounts;
use serde_json::json;

use super::from_hex;
use crate::anti_entropy::{AntiEntropyRequest, AntiEntropyResponse};
use crate::format::{self, record, samples};
use crate::message::{Message, MessageId};
use crate::repair::saved_cursors::{CURSORS_RECORD, CursorWriter};
use crate::rpc::{PeerRequest, PeerResponse};

fn key(partition_key: &[u8]) -> ItemKey {
    ItemKey::new(TableId(1), partition_key, None)
}

/// Returns a gossip update that reports failing repairs.
fn gossip_update() -> Message {
    let delta = samples::all_message_kinds().into_iter().find_map(|message| match message {
        Message::GossipUpdate(delta) => Some(delta),
        _ => None,
    });
    let mut delta = delta.expect("a sample of a gossip update");
    delta.members[0].failing_repairs = 11;
    delta.heartbeats[0].failing_repairs = 12;
    delta.catalog = None;
    Message::GossipUpdate(delta)
}

/// Returns messages that set the fields of format version 7, which the other samples leave empty.
pub(super) fn messages() -> Vec<Message> {
    let id = MessageId(1);
    let request = AntiEntropyRequest::CompareLeaves {
        partition: Partition(2),
        class: 3,
        width: 4096,
        buckets: vec![4],
        leaves: vec![(key(b"b"), StateHash([5; 16]))],
        after: Some(key(b"a")),
        last_key: Some(key(b"d")),
    };
    let response = AntiEntropyResponse::LeafDiff {
        needed_indexes: vec![0],
        rows: Vec::new(),
        has_more: true,
        resume_after: Some(key(b"c")),
    };
    vec![
        gossip_update(),
        Message::PeerRequest { id, request: PeerRequest::AntiEntropy(request).into() },
        Message::PeerResponse { id, response: PeerResponse::AntiEntropy(Ok(response)) },
    ]
}

#[test]
fn cursors_record_keeps_its_encoding() {
    assert_eq!(CURSORS_RECORD, "cursors");
    let (pulled, scrubbed) = (key(b"a"), key(b"b"));
    let pinned: [&[u8]; 5] =
        [&[1, 2, 3, 4, 1, 11], pulled.as_bytes(), &[5, 1, 11], scrubbed.as_bytes(), &[6, 0]];
    let pinned = pinned.concat();
    let without_passes = [&pinned[..], &[0]].concat();
    let cursors = CursorWriter::default().load(&without_passes);
    // The fields are private, so compare them by name.
    let expected = json!({
        "pulls": [[[2, 3], {"peer_item_count": 4, "stored_through": pulled}]],
        "strict_checks": {"scrub": [5, scrubbed], "audit": [6, null]},
        "file_pulls": [],
    });
    assert_eq!(json!(cursors), expected);
    assert_eq!(format::encode(&cursors, format::NEWEST), Ok(without_passes));

    // The last field has the passes over peers' files.
    let pinned = [pinned, vec![1, 7, 1, 2, 3, 4, 8, 9, 10]].concat();
    let cursors = CursorWriter::default().load(&pinned);
    // JSON cannot represent the keys of `trees`.
    assert_eq!(
        format!("{:?}", cursors.file_pulls),
        format!(
            "[PassCursor {{ peer: {:?}, trees: {:?}, row_ids: 8..9, stored_count: 10 }}]",
            NodeId(7),
            BTreeMap::from([((Partition(2), 3), 4)]),
        )
    );
    assert_eq!(format::encode(&cursors, 8), Ok(pinned));
}

/// The released binary wrote this record during a change of `n`, whose stage is a hidden setting.
#[test]
fn membership_record_keeps_its_table_settings() {
    let pinned = from_hex(include_str!("../../pinned/membership-0.5.txt").trim());
    let membership = record::read_membership(&pinned).expect("the record decodes");
    assert_eq!(
        record::read_membership(&record::write_membership(&membership)),
        Ok(membership.clone())
    );

    let tables = membership.catalog.resolve();
    assert_eq!(tables["notes"].replicas, ReplicaCounts::stable(1).changed_to(2));
    assert_eq!(json!(tables["notes"].definition.json_schema), json!({"pattern": "^(?!x)"}));
    let events = &tables["Events"].definition;
    assert_eq!((events.stream_shards, events.stream_rollover), (Some(2), Some(12 * 3_600_000)));
    assert!(events.schema.as_ref().expect("a schema").streams().any(|stream| stream.has_log));
}
