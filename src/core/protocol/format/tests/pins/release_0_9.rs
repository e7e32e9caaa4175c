//! Samples of the messages and records that release 0.9 added or extended.

use std::sync::Arc;

use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::expiry::{Expiry, RequestedExpiry};
use kinfold_causality::id::{NodeId, Partition, TableId};
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::lineage::{Lineage, TtlChange};
use kinfold_causality::past::ItemPast;
use kinfold_causality::siblings::{SiblingSet, Version};

use super::sample_key;
use crate::anti_entropy::AntiEntropyRequest;
use crate::data_loss::DataLoss;
use crate::data_loss::shared::{LossMessage, LossReport, ReportId};
use crate::editing::DocumentEdit;
use crate::format::samples;
use crate::message::{
    GrantToken, ItemOperation, ItemRequest, Message, MessageId, TurnMessage, TurnRequest,
};
use crate::replica::Row;
use crate::rpc::PeerRequest;

fn dot(counter: u64) -> Dot {
    Dot { actor: Actor { node: NodeId(1), epoch: Epoch(2) }, counter }
}

fn lineage() -> Arc<Lineage> {
    Arc::new(Lineage {
        first_written_us: 3,
        kept_changes: vec![TtlChange { written_at_us: 4, dot: dot(5), expires_at_us: Some(60) }],
        replaced: samples::sibling_set(b"").context().clone(),
        incarnation: ItemIncarnation(12),
    })
}

/// Returns a row with a lineage and a past.
pub(super) fn row() -> Row {
    let context = samples::sibling_set(b"").context().clone();
    let version = Version {
        expires: Some(Expiry::new(Some(60), 7)),
        lineage: Some(lineage()),
        ..Version::new(Some("value".into()), "text/plain".into(), 40)
    };
    let mut set = SiblingSet::delta(&context, dot(8), version);
    let editors = [(9, ItemIncarnation(10))].into();
    set.join_past(Some(&ItemPast { expired_changes: context, expired_at_us: 11, editors }));
    Row { set, last_minted: None }
}

/// Returns the messages whose encoding is new in format 11, if `version` has that.
pub(super) fn messages(version: u32) -> Vec<Message> {
    let put_that_keeps_the_expiry = ItemRequest {
        table: TableId(3),
        partition: Partition(2),
        key: sample_key(),
        operation: ItemOperation::Put {
            value: "value".into(),
            content_type: "text/plain".into(),
            client_context: Default::default(),
            return_item: false,
        },
        r: 2,
        w: 1,
        strict_quorum: false,
        timeout_ms: 500,
        idempotency: None,
        expires: RequestedExpiry::Kept(lineage()),
    };
    let edit = DocumentEdit { is_full_document: true, is_replacement: true, ..Default::default() };
    let replacement =
        ItemRequest { operation: ItemOperation::Edit(edit), ..put_that_keeps_the_expiry.clone() };
    let items = [put_that_keeps_the_expiry, replacement].into_iter().filter(|_| version >= 11);
    let forwards = items.map(|item| Message::Forward { id: MessageId(1), item: Box::new(item) });
    forwards.chain(cluster_messages().chain([push_message()]).filter(|_| version >= 11)).collect()
}

fn push_message() -> Message {
    let rows = [(Partition(2), vec![(sample_key(), samples::sibling_set(b"value"))])].into();
    let request = PeerRequest::AntiEntropy(AntiEntropyRequest::PushPartitions { rows });
    Message::PeerRequest { id: MessageId(1), request: request.into() }
}

fn cluster_messages() -> impl Iterator<Item = Message> {
    let (id, token) = (MessageId(1), GrantToken(2));
    let turn_messages = [
        TurnMessage::Request(TurnRequest { since_us: 3, catalog_digest: 4 }),
        TurnMessage::Grant { token, catalog: Some(Box::default()) },
        TurnMessage::Commit { token, catalog: Box::default() },
        TurnMessage::Release,
    ];
    let report_id = ReportId { since_us: 5, node: NodeId(6) };
    let loss = DataLoss { item_count: 1, items: vec![sample_key()], ..DataLoss::default() };
    let loss_messages = [
        LossMessage::Versions { versions: [(report_id, (7, true))].into(), is_reply: false },
        LossMessage::Report(report_id, Box::new(LossReport { revision: 7, loss })),
    ];
    let turn_messages = turn_messages.map(|message| Message::CatalogTurn { id, message });
    turn_messages
        .into_iter()
        .chain(loss_messages.map(|message| Message::LossReports { id, message }))
}
