//! Computes the history, index and outbox rows for a write.
//!
//! A write intent is not a change yet, so history and outbox records come from the write that
//! resolves it. Local index entries get their own intents together with the item, so a transaction
//! becomes visible to index scans and item reads atomically.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::ItemKey;

use super::field::MAX_FIELD_BYTES;
use super::history::{HistoryRecord, RecordTrailer};
use super::index::SecondaryIndex;
use super::outbox::{self, OutboxRecord};
use super::{Derivation, IndexTask};
use crate::entry::{Change, DedupRecord, Write};
use crate::evaluate::{Evaluation, EvaluationContext};
use crate::request::{
    Item, ItemAfterChange, Rejection, Request, StrictRequestId, Version, WriteOutcome,
};
use crate::transactions::intent::{IntentEffect, WriteIntent};

/// The maximum item size in a table with a change history. One Raft log entry holds up to three
/// copies (the item, and the history record's old and new values), and must fit in a network frame.
const MAX_HISTORY_ITEM_BYTES: usize = 16 << 20;
/// The content type of all derived rows.
const ROW_CONTENT_TYPE: &str = "application/octet-stream";

/// The history, index and outbox rows that are appended to a Raft log entry after its item writes.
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
    pub previous_item: Option<&'w Item>,
    /// The id of the enclosing transaction, if it is a single-group transaction without write
    /// intents, or a replicated one.
    pub transaction: Option<StrictRequestId>,
    /// See [`HistoryRecord::has_known_origin`].
    pub has_known_origin: bool,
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

/// Evaluates an index maintenance request. Only a delivery of global index updates changes the
/// request's row, which holds the last delivered sequence number. The index rows themselves are
/// added when the write is proposed.
pub fn evaluate_index_task(
    request: &Request,
    task: &IndexTask,
    context: &EvaluationContext<'_>,
) -> Evaluation {
    if let Some(intent) = context.item.and_then(WriteIntent::from_row) {
        return Evaluation::BlockedByIntent(Box::new(intent));
    }
    let item_change = match task {
        IndexTask::DeliverOutbox { records, .. } => {
            let last_unapplied_record =
                outbox::unapplied_records(outbox::watermark(context.item), records).last();
            let watermark = last_unapplied_record
                .map(|last_record| Bytes::copy_from_slice(&last_record.sequence.0.to_be_bytes()));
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
    pub fn add_row(&mut self, key: ItemKey, change: Change) {
        self.add_write(Arc::new(internal_write(key, change, self.now_us)));
    }

    /// Appends a write, which takes the next version.
    pub(crate) fn add_write(&mut self, write: Arc<Write>) {
        self.writes.push(write);
        self.next_version.0 += 1;
    }

    /// Adds the history, index and outbox rows for a write. Fails if the item exceeds a history or
    /// index size limit.
    pub fn add_rows_for_write(
        &mut self,
        derivation: &Derivation,
        source: SourceWrite<'_>,
    ) -> Result<(), Rejection> {
        let (write, key) = (source.write, &source.write.key);
        let Some(new_value) = write.resulting_item(source.version) else {
            return Ok(());
        };
        if let Some(intent) = new_value.as_ref().and_then(WriteIntent::from_row) {
            return self.add_index_intents(derivation, key, intent);
        }
        if let (Change::Put { .. }, Some(new_value)) = (&write.change, &new_value) {
            check_size_limits(derivation, new_value, source.previous_item)?;
        }
        let intent = source.previous_item.and_then(WriteIntent::from_row);
        let old_value = intent.as_ref().map_or(source.previous_item, |row| row.before.as_ref());
        let (provisional_value, new_value) =
            (intent.clone().and_then(|row| row.resolved_item(true)), new_value.as_ref());
        for index in &derivation.indexes {
            let [old_value, provisional_value, new_value] =
                [old_value, provisional_value.as_ref(), new_value]
                    .map(|row| index_entry(index, key, row));
            if index.is_local {
                let stale_entries = [old_value, provisional_value].into_iter().flatten();
                self.replace_entry(index, stale_entries.map(|(key, _)| key), new_value);
            } else if old_value != new_value {
                self.replace_entry(index, old_value.map(|(key, _)| key), new_value);
            }
        }
        let changes_item = intent.is_none() || old_value != new_value;
        if let Some(history) = derivation.history.filter(|_| changes_item) {
            let intent_row = source.previous_item.filter(|_| intent.is_some());
            let record = HistoryRecord {
                key: key.clone(),
                version: new_value.or(intent_row).map_or(source.version, |row| row.version),
                old: old_value.cloned(),
                new: match (new_value, &write.change) {
                    (Some(item), _) => {
                        ItemAfterChange::Item(Box::new(Item { state: None, ..item.clone() }))
                    }
                    (None, Change::Expire) => ItemAfterChange::Expired,
                    (None, _) => ItemAfterChange::Deleted,
                },
                transaction: intent.as_ref().map(|row| row.txn.request_id).or(source.transaction),
            };
            let trailer = RecordTrailer {
                new_state: new_value.and_then(|item| item.state.clone()),
                record_partition: intent.as_ref().map(|row| row.txn.record_partition),
            };
            let history_put = Change::Put {
                value: if source.has_known_origin {
                    record.encode_with_known_origin(&trailer)
                } else {
                    record.encode(&trailer)
                },
                content_type: ROW_CONTENT_TYPE.into(),
                expires_at_us: Some(self.now_us.saturating_add(history.retention_us)),
                state: None,
            };
            self.add_row(
                history.key_prefix.history_key(key.table(), self.next_version),
                history_put,
            );
        }
        Ok(())
    }

    /// Adds write intents (provisional transactional writes) for an item's local index entries,
    /// mirroring the write intent on the item itself.
    fn add_index_intents(
        &mut self,
        derivation: &Derivation,
        key: &ItemKey,
        intent: WriteIntent,
    ) -> Result<(), Rejection> {
        let new_item = match &intent.after {
            IntentEffect::Keep => return Ok(()),
            IntentEffect::Delete => None,
            IntentEffect::Put(item) => {
                check_size_limits(derivation, item, intent.before.as_ref()).map(|()| Some(item))?
            }
        };
        let now_us = self.now_us;
        for index in derivation.indexes.iter().filter(|index| index.is_local) {
            let old_and_new_entries =
                [intent.before.as_ref(), new_item].map(|item| index_entry(index, key, item));
            let mut keys: Vec<&ItemKey> =
                old_and_new_entries.iter().flatten().map(|(key, _)| key).collect();
            keys.dedup();
            for key in keys {
                let [entry_before, entry_after] = old_and_new_entries.each_ref().map(|entry| {
                    let (_, value) = entry.as_ref().filter(|(entry_key, _)| entry_key == key)?;
                    let entry_write =
                        internal_write(key.clone(), put_or_delete(Some(value.clone())), now_us);
                    entry_write.resulting_item(Version(0)).flatten()
                });
                let entry_intent = WriteIntent {
                    txn: intent.txn,
                    before: entry_before,
                    after: entry_after.map_or(IntentEffect::Delete, IntentEffect::Put),
                };
                self.add_row(key.clone(), entry_intent.to_change(None));
            }
        }
        Ok(())
    }

    /// Rewrites an item's index entry. Also deletes the entry at `stale_key`, unless that is the
    /// rewritten entry's key.
    pub fn repair_entry(
        &mut self,
        index: &SecondaryIndex,
        key: &ItemKey,
        item: Option<&Item>,
        stale_key: Option<&ItemKey>,
    ) {
        self.replace_entry(index, stale_key.cloned(), index_entry(index, key, item));
    }

    /// Deletes an item's outdated index entries and writes the current entry. A local index is
    /// updated directly, and a global index through the outbox.
    fn replace_entry(
        &mut self,
        index: &SecondaryIndex,
        stale_keys: impl IntoIterator<Item = ItemKey>,
        new_entry: Option<(ItemKey, Bytes)>,
    ) {
        let mut stale_keys: Vec<ItemKey> = stale_keys.into_iter().collect();
        stale_keys.dedup();
        stale_keys.retain(|key| new_entry.as_ref().is_none_or(|(new_entry, _)| new_entry != key));
        let deletions = stale_keys.into_iter().map(|key| (key, None));
        // Write the new entry first. Two outbox records can be delivered apart, and the item must have
        // an entry in between.
        let insertion = new_entry.map(|(key, value)| (key, Some(value)));
        for (entry_key, value) in insertion.into_iter().chain(deletions) {
            if index.is_local {
                self.add_row(entry_key, put_or_delete(value));
                continue;
            }
            let sequence = self.next_version;
            let record = OutboxRecord { sequence, entry_key, value };
            self.add_row(OutboxRecord::key(sequence), put_or_delete(Some(record.encode())));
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
                self.add_row(record.entry_key.clone(), put_or_delete(record.value.clone()));
            }
        }
    }
}

/// Rejects an item that is too large for the history, or has a changed field that is too long for
/// an index.
fn check_size_limits(
    derivation: &Derivation,
    item: &Item,
    old_item: Option<&Item>,
) -> Result<(), Rejection> {
    let item_bytes = item.value.len() + item.state.as_ref().map_or(0, Bytes::len);
    if derivation.history.is_some() && item_bytes > MAX_HISTORY_ITEM_BYTES {
        return Err(Rejection::ValueRejected(format!(
            "state and value have more than {MAX_HISTORY_ITEM_BYTES} bytes, the limit for a \
             table with history"
        )));
    }
    // Skip the index checks for a short value, which cannot contain an oversized field. This avoids
    // parsing the value twice.
    let indexes = derivation.indexes.iter();
    let mut indexes = indexes.filter(|_| item.value.len() > MAX_FIELD_BYTES);
    indexes.try_for_each(|index| match index.oversized_new_field(item, old_item) {
        None => Ok(()),
        Some(pointer) => Err(Rejection::ValueRejected(format!(
            "{pointer} has more than {MAX_FIELD_BYTES} bytes, the limit for the index {}",
            index.name
        ))),
    })
}
