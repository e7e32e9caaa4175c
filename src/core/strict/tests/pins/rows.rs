//! Encoding samples for the keys and values of internal rows that Raft groups store beside items:
//! write intents, transaction records, outbox records, index entries and history records.

use bytes::Bytes;
use kinfold_causality::id::Partition;

use super::PinnedSamples;
use super::requests::{KEY_PREFIX, TABLE, item, key, value};
use crate::derived::history::{HistoryDefinition, HistoryRecord};
use crate::derived::index::{self, SecondaryIndex};
use crate::derived::outbox::{self, OutboxRecord};
use crate::derived::{Derivation, IndexTask, KeyPrefix};
use crate::request::{Item, ItemAfterChange, Response, StrictRequestId, Version};
use crate::transactions::intent::{IntentEffect, WriteIntent};
use crate::transactions::{TransactionAttempt, TransactionRecord};

pub(super) fn transaction_attempt() -> TransactionAttempt {
    TransactionAttempt {
        request_id: StrictRequestId(*b"transaction-0001"),
        digest: 78,
        record_partition: Partition(5),
        started_us: 2_500_000,
    }
}

pub(super) fn transaction_record() -> TransactionRecord {
    TransactionRecord {
        committed: true,
        digest: 78,
        started_us: 2_500_000,
        responses: Some(vec![Some(Response::Item(None)), None]),
        unresolved_items: vec![(Partition(4), key())],
    }
}

fn secondary_index(is_local: bool) -> SecondaryIndex {
    SecondaryIndex {
        name: "by_email".into(),
        key_prefix: KEY_PREFIX,
        lookup_field: "/email".into(),
        sort_field: (!is_local).then(|| "/day".into()),
        is_local,
        created_with_table: !is_local,
    }
}

pub(crate) fn derivation() -> Derivation {
    Derivation {
        table: TABLE,
        revision: 14,
        history: Some(HistoryDefinition { key_prefix: KeyPrefix(*b"prefix02"), retention_us: 15 }),
        indexes: vec![secondary_index(false), secondary_index(true)],
    }
}

fn outbox_records() -> Vec<OutboxRecord> {
    let record =
        |(number, value)| OutboxRecord { sequence: Version(number), entry_key: key(), value };
    [(16, Some(value())), (17, None)].map(record).into()
}

pub(super) fn index_tasks() -> Vec<IndexTask> {
    vec![
        IndexTask::SetDerivation { built_index: Some(KEY_PREFIX) },
        IndexTask::RepairEntry { index: KEY_PREFIX, stale_entry: Some(key()) },
        IndexTask::DeliverOutbox { from: Partition(6), records: outbox_records() },
        IndexTask::RemoveRows { keys: vec![key()], revision: 14 },
    ]
}

fn add_transaction_samples(golden_samples: &mut PinnedSamples) {
    let intent_effects = [IntentEffect::Keep, IntentEffect::Delete, IntentEffect::Put(item())];
    golden_samples.add_variants("intent-result", &intent_effects);
    let intents = intent_effects.map(|after| WriteIntent {
        txn: transaction_attempt(),
        before: Some(item()),
        after,
    });
    golden_samples.add_values("intent", &intents);
    golden_samples.add_value("intent-row", &intents[0].to_change(Some(1)));
    golden_samples.add_value("intent-request-id", &transaction_attempt().intent_request_id(1));
    golden_samples.add_value("transaction-record", &transaction_record());
    golden_samples
        .add_bytes("transaction-record-key", transaction_attempt().record_key().as_bytes());
}

fn add_index_samples(golden_samples: &mut PinnedSamples) {
    golden_samples.add_variants("background-task", &index_tasks());
    golden_samples.add_values("outbox-record", &outbox_records());
    golden_samples.add_bytes("outbox-key", OutboxRecord::key(Version(16)).as_bytes());
    let watermark_key = outbox::watermark_key(Partition(6));
    golden_samples.add_bytes("outbox-cursor-key", watermark_key.as_bytes());
    golden_samples.add_value("key-prefix", &KeyPrefix::from_parts(&[b"index", b"by_email"]));
    let entry = index::IndexEntry { key: key(), item: Some(item()) };
    golden_samples.add_value("index-entry", &entry);
    let document = Item {
        value: Bytes::from_static(br#"{"email":"a@example.org","day":-1.5}"#),
        content_type: "application/json".into(),
        ..item()
    };
    for (name, is_local) in [("global", false), ("local", true)] {
        let definition = secondary_index(is_local);
        let entry = definition.entry_key(&key(), &document);
        let entry = entry.expect("valid fields").expect("the item is indexed");
        golden_samples.add_bytes(&format!("index-key {name}"), entry.as_bytes());
        if !is_local {
            golden_samples.add_value("index-partition", &index::entry_partition(&entry, 256));
        }
    }
}

pub(super) fn add_samples(golden_samples: &mut PinnedSamples) {
    add_transaction_samples(golden_samples);
    add_index_samples(golden_samples);
    let record = HistoryRecord {
        key: key(),
        version: Version(301),
        old: Some(item()),
        new: ItemAfterChange::Deleted,
        transaction: Some(transaction_attempt().request_id),
    };
    golden_samples.add_value("history-record", &record);
    let history_key = KEY_PREFIX.history_key(TABLE, Version(301));
    golden_samples.add_bytes("history-key", history_key.as_bytes());
}
