//! Computes the history, index and outbox rows for a write.
//!
//! A write intent is not a change yet, so history and outbox records come from the write that
//! resolves it. Local index entries get their own intents together with the item, so a transaction
//! becomes visible to index scans and item reads atomically.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::ItemKey;

use super::field::MAX_FIELD_BYTES;
use super::history::HistoryRecord;
use super::index::SecondaryIndex;
use super::outbox::{self, OutboxRecord};
use super::{Derivation, IndexTask};
use crate::entry::{Change, DedupRecord, Write};
use crate::evaluate::{Evaluation, EvaluationContext};
use crate::request::{
    Item, ItemAfterChange, Rejection, Request, StrictRequestId, Version, WriteOutcome,
};
use crate::transactions::intent::{IntentEffect, WriteIntent};

/// The maximum item size in a table with a history. A log entry contains the item three times and
/// must fit into a network frame.
const MAX_HISTORY_ITEM_BYTES: usize = 16 << 20;
/// The content type of all derived rows.
const ROW_CONTENT_TYPE: &str = "application/octet-stream";

/// The derived rows of one log entry, which follow the item writes in that entry.
#[derive(Debug)]
pub struct DerivedRows {
    /// The item version to assign to the next history, index or outbox row.
    next_version: Version,
    now_us: u64,
    pub writes: Vec<Arc<Write>>,
}

/// An item write from which history and index rows are derived.
#[derive(Clone, Copy, Debug)]
pub struct SourceWrite<'w> {
    pub write: &'w Write,
    pub version: Version,
    /// The item's row before the write, which may be a write intent.
    pub before: Option<&'w Item>,
    /// The id of the enclosing transaction, if it is a single-group transaction without write
    /// intents.
    pub transaction: Option<StrictRequestId>,
}

/// Creates a write that has no client and therefore stores no deduplication record.
pub fn internal_write(key: ItemKey, change: Change, now_us: u64) -> Write {
    Write {
        key,
        change,
        written_at_us: now_us,
        dedup_record: DedupRecord {
            request_id: StrictRequestId([0; 16]),
            digest: 0,
            sent_us: 0,
            outcome: WriteOutcome::Done { version: Version(0) },
        },
    }
}

/// Returns a put of a derived row with this value, or a delete for `None`.
pub fn put_or_delete(value: Option<Bytes>) -> Change {
    value.map_or(Change::Delete, |value| Change::Put {
        value,
        content_type: ROW_CONTENT_TYPE.into(),
        expires_at_us: None,
        state: None,
    })
}

/// Evaluates an index task. An outbox delivery advances the watermark row, and other tasks leave
/// the item unchanged. Derived rows are added when the write is proposed.
pub fn evaluate(
    request: &Request,
    task: &IndexTask,
    context: &EvaluationContext<'_>,
) -> Evaluation {
    if let Some(intent) = context.item.and_then(WriteIntent::from_row) {
        return Evaluation::BlockedByIntent(Box::new(intent));
    }
    let item_change = match task {
        IndexTask::DeliverOutbox { records, .. } => {
            let last_unapplied =
                outbox::unapplied_records(outbox::watermark(context.item), records).last();
            let watermark =
                last_unapplied.map(|last| Bytes::copy_from_slice(&last.sequence.0.to_be_bytes()));
            watermark.map_or(Change::Keep, |watermark| put_or_delete(Some(watermark)))
        }
        _ => Change::Keep,
    };
    let mut write = internal_write(request.key.clone(), item_change, context.now_us);
    write.dedup_record.outcome = WriteOutcome::Done { version: context.next_version };
    Evaluation::Propose { write, returned_item: None }
}

/// Returns the key and value of an item's index entry, or `None` if the item is not indexed. Also
/// returns `None` for an oversized field, which only items older than the index can have.
fn index_entry(
    index: &SecondaryIndex,
    key: &ItemKey,
    item: Option<&Item>,
) -> Option<(ItemKey, Bytes)> {
    let item = item?;
    Some((index.entry_key(key, item).ok()??, index.entry_value(key, item)))
}

impl DerivedRows {
    /// Creates an empty batch whose first row gets `next_version`.
    pub fn new(next_version: Version, now_us: u64) -> Self {
        DerivedRows { next_version, now_us, writes: Vec::new() }
    }

    /// Appends a write of one derived row.
    pub fn add(&mut self, key: ItemKey, change: Change) {
        self.writes.push(Arc::new(internal_write(key, change, self.now_us)));
        self.next_version.0 += 1;
    }

    /// Adds the history, index and outbox rows for a write. Fails if the item exceeds a history or
    /// index size limit.
    pub fn derive(
        &mut self,
        derivation: &Derivation,
        source: SourceWrite<'_>,
    ) -> Result<(), Rejection> {
        let (write, key) = (source.write, &source.write.key);
        let Some(new) = write.resulting_item(source.version) else {
            return Ok(());
        };
        if let Some(intent) = new.as_ref().and_then(WriteIntent::from_row) {
            return self.add_index_intents(derivation, key, intent);
        }
        if let (Change::Put { .. }, Some(new)) = (&write.change, &new) {
            check_size_limits(derivation, key, new)?;
        }
        let intent = source.before.and_then(WriteIntent::from_row);
        let old = intent.as_ref().map_or(source.before, |row| row.before.as_ref());
        let (provisional, new) =
            (intent.clone().and_then(|row| row.resolved_item(true)), new.as_ref());
        for index in &derivation.indexes {
            let [old, provisional, new] =
                [old, provisional.as_ref(), new].map(|row| index_entry(index, key, row));
            if index.is_local {
                let stale_entries = [old, provisional].into_iter().flatten();
                self.replace_entry(index, stale_entries.map(|(key, _)| key), new);
            } else if old != new {
                self.replace_entry(index, old.map(|(key, _)| key), new);
            }
        }
        let is_change = intent.is_none() || old != new;
        if let Some(history) = derivation.history.filter(|_| is_change) {
            let intent_row = source.before.filter(|_| intent.is_some());
            let record = HistoryRecord {
                key: key.clone(),
                version: new.or(intent_row).map_or(source.version, |row| row.version),
                old: old.cloned(),
                new: match (new, &write.change) {
                    (Some(item), _) => {
                        ItemAfterChange::Item(Box::new(Item { state: None, ..item.clone() }))
                    }
                    (None, Change::Expire) => ItemAfterChange::Expired,
                    (None, _) => ItemAfterChange::Deleted,
                },
                transaction: intent.as_ref().map(|row| row.txn.request_id).or(source.transaction),
            };
            let put = Change::Put {
                value: record.encode(),
                content_type: ROW_CONTENT_TYPE.into(),
                expires_at_us: Some(self.now_us.saturating_add(history.retention_us)),
                state: None,
            };
            self.add(history.key_prefix.history_key(key.table(), self.next_version), put);
        }
        Ok(())
    }

    /// Adds write intents for the local index entries of an item that gets a write intent.
    fn add_index_intents(
        &mut self,
        derivation: &Derivation,
        key: &ItemKey,
        intent: WriteIntent,
    ) -> Result<(), Rejection> {
        let new = match &intent.after {
            IntentEffect::Keep => return Ok(()),
            IntentEffect::Delete => None,
            IntentEffect::Put(item) => {
                check_size_limits(derivation, key, item).map(|()| Some(item))?
            }
        };
        let at_us = self.now_us;
        for index in derivation.indexes.iter().filter(|index| index.is_local) {
            let old_and_new =
                [intent.before.as_ref(), new].map(|item| index_entry(index, key, item));
            let mut keys: Vec<&ItemKey> =
                old_and_new.iter().flatten().map(|(key, _)| key).collect();
            keys.dedup();
            for key in keys {
                let [before, after] = old_and_new.each_ref().map(|entry| {
                    let (_, value) = entry.as_ref().filter(|(entry_key, _)| entry_key == key)?;
                    let put =
                        internal_write(key.clone(), put_or_delete(Some(value.clone())), at_us);
                    put.resulting_item(Version(0)).flatten()
                });
                let entry_intent = WriteIntent {
                    txn: intent.txn,
                    before,
                    after: after.map_or(IntentEffect::Delete, IntentEffect::Put),
                };
                self.add(key.clone(), entry_intent.to_change(None));
            }
        }
        Ok(())
    }

    /// Rewrites an item's index entry, and deletes the `stale` entry if it differs.
    pub fn repair_entry(
        &mut self,
        index: &SecondaryIndex,
        key: &ItemKey,
        item: Option<&Item>,
        stale: Option<&ItemKey>,
    ) {
        self.replace_entry(index, stale.cloned(), index_entry(index, key, item));
    }

    /// Replaces an item's `stale` index entries with `new`: directly in a local index, through the
    /// outbox in a global one.
    fn replace_entry(
        &mut self,
        index: &SecondaryIndex,
        stale: impl IntoIterator<Item = ItemKey>,
        new: Option<(ItemKey, Bytes)>,
    ) {
        let mut stale: Vec<ItemKey> = stale.into_iter().collect();
        stale.dedup();
        stale.retain(|key| new.as_ref().is_none_or(|(new, _)| new != key));
        let deletions = stale.into_iter().map(|key| (key, None));
        for (entry_key, value) in deletions.chain(new.map(|(key, value)| (key, Some(value)))) {
            if index.is_local {
                self.add(entry_key, put_or_delete(value));
                continue;
            }
            let sequence = self.next_version;
            let record = OutboxRecord { sequence, entry_key, value };
            self.add(OutboxRecord::key(sequence), put_or_delete(Some(record.encode())));
        }
    }

    /// Adds the index updates from the outbox records above the watermark, skipping entries for
    /// which `should_apply` is false.
    pub fn apply_outbox_records(
        &mut self,
        watermark: Option<&Item>,
        records: &[OutboxRecord],
        should_apply: impl Fn(&ItemKey) -> bool,
    ) {
        for record in outbox::unapplied_records(outbox::watermark(watermark), records) {
            if should_apply(&record.entry_key) {
                self.add(record.entry_key.clone(), put_or_delete(record.value.clone()));
            }
        }
    }
}

/// Rejects an item that is too large for the history, or has a field that is too long for an index.
fn check_size_limits(derivation: &Derivation, key: &ItemKey, item: &Item) -> Result<(), Rejection> {
    let bytes = item.value.len() + item.state.as_ref().map_or(0, Bytes::len);
    if derivation.history.is_some() && bytes > MAX_HISTORY_ITEM_BYTES {
        return Err(Rejection::ValueRejected(format!(
            "state and value have more than {MAX_HISTORY_ITEM_BYTES} bytes, the limit for a \
             table with history"
        )));
    }
    // Skip the index checks for a short value, which cannot contain an oversized field. This avoids
    // parsing the value twice.
    let indexes = derivation.indexes.iter();
    let mut indexes = indexes.filter(|_| item.value.len() > MAX_FIELD_BYTES);
    indexes.try_for_each(|index| match index.entry_key(key, item) {
        Ok(_) => Ok(()),
        Err(pointer) => Err(Rejection::ValueRejected(format!(
            "{pointer} has more than {MAX_FIELD_BYTES} bytes, the limit for the index {}",
            index.name
        ))),
    })
}
