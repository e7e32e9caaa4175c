//! Samples and pins of the messages and records that release 0.6 added or extended.

use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::expiry::RequestedExpiry;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, ChangeOrigin, Digest, LawCheckResult, ModuleInfo, ModuleInterfaces,
    ModuleKind,
};
use kinfold_cluster::membership::DiskHealth;
use kinfold_cluster::membership::MembershipRecord;
use serde_json::json;

use super::{from_hex, sample_key};
use crate::data_loss::{DATA_LOSS_RECORD, DataLoss, DataLossLog};
use crate::format::{self, record, samples};
use crate::message::{ItemOperation, ItemRequest, Message, MessageId};
use crate::replica::Row;

/// Returns a catalog with a module whose law check was cut short.
fn catalog() -> Catalog {
    let module = ModuleInfo {
        law_check: LawCheckResult::NoCounterexample { cases: 7 },
        interfaces: ModuleInterfaces { validate: true, ..Default::default() },
        is_law_check_cut_short: true,
        ..ModuleInfo::new(Digest::of(b"slow"), 300, ModuleKind::DataType, "1.0")
    };
    let change = CatalogChange::SetReconciler { name: "slow".into(), module };
    let mut catalog = Catalog::default();
    let origin = ChangeOrigin { at_us: 1_000_000, node_name: "a".into() };
    catalog.apply(&change, &origin).expect("the change is valid");
    catalog.require_format_version(8);
    catalog
}

/// Returns a membership record with that catalog, and a member whose disk is full.
pub(super) fn persisted_membership() -> MembershipRecord {
    let mut membership = MembershipRecord { catalog: catalog(), ..samples::persisted_membership() };
    membership.members[0].failing_repairs = 11;
    membership.members[0].disk = DiskHealth::Full;
    membership
}

/// Returns the row of an item that was deleted and created again.
pub(super) fn recreated_row() -> Row {
    let mut set = SiblingSet::new();
    set.record_incarnation(ItemIncarnation(1_000));
    let dot = Dot { actor: Actor { node: NodeId(2), epoch: Epoch(3) }, counter: 1 };
    set.supersede_all(dot, Version::new(Some("value".into()), "text/plain".into(), 2_000));
    Row { set, last_minted: None }
}

/// Returns a gossip update that reports a full disk.
fn gossip_update() -> Message {
    let delta = samples::all_message_kinds().into_iter().find_map(|message| match message {
        Message::GossipUpdate(delta) => Some(delta),
        _ => None,
    });
    let mut delta = delta.expect("a sample of a gossip update");
    (delta.members[0].failing_repairs, delta.members[0].disk) = (11, DiskHealth::Full);
    (delta.heartbeats[0].failing_repairs, delta.heartbeats[0].disk) = (12, DiskHealth::Full);
    delta.catalog = Some(catalog());
    Message::GossipUpdate(delta)
}

/// Returns messages that set the fields of format version 8, which the other samples leave empty.
pub(super) fn messages() -> Vec<Message> {
    let (id, partition) = (MessageId(1), Partition(2));
    let idempotency = IdempotencyRecord::from_hashes(4, 5);
    let request = ItemRequest {
        table: sample_key().table(),
        partition,
        key: sample_key(),
        operation: ItemOperation::ApplyOperation {
            operation: "{}".into(),
            minimal_response: true,
            incarnation: Some(ItemIncarnation(6)),
        },
        r: 2,
        w: 3,
        strict_quorum: true,
        timeout_ms: 7,
        idempotency: Some(idempotency),
        expires: RequestedExpiry::At(8),
    };
    vec![
        gossip_update(),
        Message::Forward { id, item: Box::new(request) },
        Message::GroupRead {
            id,
            partition,
            key: sample_key(),
            hash_only: true,
            keys: vec![idempotency],
            claims_keys: false,
            known: None,
        },
    ]
}

#[test]
fn data_loss_record_keeps_its_encoding() {
    assert_eq!(DATA_LOSS_RECORD, "data-loss");
    let key = ItemKey::new(TableId(3), b"a", None);
    let pinned = [&[2, 1, 11], key.as_bytes(), &[1, 4, 1, 0]].concat();
    let loss = DataLoss {
        possible_tables: Default::default(),
        item_count: 2,
        items: vec![key],
        tables: [TableId(4)].into(),
        is_extent_unknown: true,
    };
    let mut log = DataLossLog::default();
    log.load(&pinned);
    assert_eq!(*log.loss(), loss);
    assert_eq!(format::encode(&loss, format::NEWEST), Ok(pinned));
}

/// The released binary wrote this record. A config file had created `dropped`, which was then dropped,
/// and had created and edited `t`. The API had created `api`.
#[test]
fn membership_record_keeps_its_table_settings() {
    let pinned = from_hex(include_str!("../../pinned/membership-0.6.txt").trim());
    let membership = record::read_membership(&pinned).expect("the record decodes");
    assert_eq!(
        record::read_membership(&record::write_membership(&membership)),
        Ok(membership.clone())
    );
    let catalog = membership.catalog;
    let schema = &catalog.table("api").expect("a table").json_schema;
    assert_eq!(json!(schema), json!({"pattern": r"(?<=\d+)px"}));
    assert_eq!(catalog.min_format_version(), 8);
}
