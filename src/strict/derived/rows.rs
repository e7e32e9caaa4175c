//! Computes the history, index and outbox rows for a write.
//!
//! A write intent is not a change yet, so history and outbox records come from the write that
//! resolves it. Local index entries get their own intents together with the item, so a transaction
//! becomes visible to index scans and item reads atomically.

use std::sync::Arc;

use bytes::Bytes;

use super::super::entry::{Answer, Change, Write};
use super::super::id::ItemKey;
use super::super::judge::{Outcome, Present};
use super::super::request::{Item, Left, Name, Refusal, Request, Verdict, Version};
use super::super::transactions::claim::{After, Claim};
use super::field::MAX_BYTES;
use super::history::Record;
use super::index::Index;
use super::outbox::{self, Letter};
use super::{Chore, Derivation};

/// The maximum item size in a table with a history. A log entry contains the item three times and
/// must fit into a network frame.
const MAX_RECORDED_BYTES: usize = 16 << 20;
/// The content type of all derived rows.
const ROW: &str = "application/octet-stream";

/// The derived rows of one log entry, which follow the item writes in that entry.
#[derive(Debug)]
pub struct Rows {
    /// The version of the next row.
    next: Version,
    now_us: u64,
    pub writes: Vec<Arc<Write>>,
}

/// An item write from which history and index rows are derived.
#[derive(Clone, Copy, Debug)]
pub struct Written<'w> {
    pub write: &'w Write,
    pub version: Version,
    /// The item's row before the write, which may be a write intent.
    pub before: Option<&'w Item>,
    /// The id of the enclosing transaction, if it is a single-group transaction without write
    /// intents.
    pub transaction: Option<Name>,
}

/// Creates a write that has no client and therefore stores no deduplication record.
pub fn unasked(key: ItemKey, change: Change, now_us: u64) -> Write {
    Write {
        key,
        change,
        at_us: now_us,
        answer: Answer {
            name: Name([0; 16]),
            digest: 0,
            sent_us: 0,
            verdict: Verdict::Done { version: Version(0) },
        },
    }
}

/// Returns a put of a derived row with this value, or a delete for `None`.
pub fn change(value: Option<Bytes>) -> Change {
    value.map_or(Change::Delete, |value| Change::Put {
        value,
        content_type: ROW.into(),
        ends_us: None,
        state: None,
    })
}

/// Evaluates an index task. An outbox delivery advances the watermark row, and other tasks leave
/// the item unchanged. Derived rows are added when the write is proposed.
pub fn judge(request: &Request, chore: &Chore, present: &Present<'_>) -> Outcome {
    if let Some(claim) = present.item.and_then(Claim::of) {
        return Outcome::Claimed(Box::new(claim));
    }
    let changed = match chore {
        Chore::Deliver { letters, .. } => {
            let news = outbox::news(outbox::mark(present.item), letters).last();
            let mark = news.map(|last| Bytes::copy_from_slice(&last.number.0.to_be_bytes()));
            mark.map_or(Change::Keep, |mark| change(Some(mark)))
        }
        _ => Change::Keep,
    };
    let mut write = unasked(request.key.clone(), changed, present.now_us);
    write.answer.verdict = Verdict::Done { version: present.next };
    Outcome::Log { write, present: None }
}

/// Returns the key and value of an item's index entry, or `None` if it has none. An item with an
/// oversized field predates the index and is skipped.
fn entry(index: &Index, key: &ItemKey, item: Option<&Item>) -> Option<(ItemKey, Bytes)> {
    let item = item?;
    Some((index.key(key, item).ok()??, index.value(key, item)))
}

impl Rows {
    /// Creates an empty batch whose first row gets `next_version`.
    pub fn new(next: Version, now_us: u64) -> Self {
        Rows { next, now_us, writes: Vec::new() }
    }

    /// Appends a write of one derived row.
    pub fn add(&mut self, key: ItemKey, change: Change) {
        self.writes.push(Arc::new(unasked(key, change, self.now_us)));
        self.next.0 += 1;
    }

    /// Adds the history, index and outbox rows for a write. Fails if the item exceeds a history or
    /// index size limit.
    pub fn derive(&mut self, derivation: &Derivation, written: Written<'_>) -> Result<(), Refusal> {
        let (write, key) = (written.write, &written.write.key);
        let Some(new) = write.made(written.version) else {
            return Ok(());
        };
        if let Some(claim) = new.as_ref().and_then(Claim::of) {
            return self.claim(derivation, key, claim);
        }
        if let (Change::Put { .. }, Some(new)) = (&write.change, &new) {
            check(derivation, key, new)?;
        }
        let claim = written.before.and_then(Claim::of);
        let old = claim.as_ref().map_or(written.before, |it| it.before.as_ref());
        let (claimed, new) = (claim.clone().and_then(|it| it.left(true)), new.as_ref());
        for index in &derivation.indexes {
            let [old, claimed, new] = [old, claimed.as_ref(), new].map(|it| entry(index, key, it));
            if index.is_within {
                let stale = [old, claimed].into_iter().flatten();
                self.set(index, stale.map(|(key, _)| key), new);
            } else if old != new {
                self.set(index, old.map(|(key, _)| key), new);
            }
        }
        let is_change = claim.is_none() || old != new;
        if let Some(history) = derivation.history.filter(|_| is_change) {
            let claimed_at = written.before.filter(|_| claim.is_some());
            let record = Record {
                key: key.clone(),
                version: new.or(claimed_at).map_or(written.version, |it| it.version),
                old: old.cloned(),
                new: match (new, &write.change) {
                    (Some(item), _) => Left::Item(Box::new(Item { state: None, ..item.clone() })),
                    (None, Change::End) => Left::Ended,
                    (None, _) => Left::Nothing,
                },
                transaction: claim.as_ref().map(|it| it.of.name).or(written.transaction),
            };
            let put = Change::Put {
                value: record.write(),
                content_type: ROW.into(),
                ends_us: Some(self.now_us.saturating_add(history.for_us)),
                state: None,
            };
            self.add(history.shelf.record(key.table(), self.next), put);
        }
        Ok(())
    }

    /// Adds write intents for the local index entries of an item that gets a write intent.
    fn claim(
        &mut self,
        derivation: &Derivation,
        key: &ItemKey,
        claim: Claim,
    ) -> Result<(), Refusal> {
        let new = match &claim.after {
            After::Same => return Ok(()),
            After::Gone => None,
            After::Item(item) => check(derivation, key, item).map(|()| Some(item))?,
        };
        let at_us = self.now_us;
        for index in derivation.indexes.iter().filter(|index| index.is_within) {
            let both = [claim.before.as_ref(), new].map(|item| entry(index, key, item));
            let mut keys: Vec<&ItemKey> = both.iter().flatten().map(|(key, _)| key).collect();
            keys.dedup();
            for key in keys {
                let [before, after] = both.each_ref().map(|entry| {
                    let (_, value) = entry.as_ref().filter(|(it, _)| it == key)?;
                    let put = unasked(key.clone(), change(Some(value.clone())), at_us);
                    put.made(Version(0)).flatten()
                });
                let of_entry =
                    Claim { of: claim.of, before, after: after.map_or(After::Gone, After::Item) };
                self.add(key.clone(), of_entry.lay(None));
            }
        }
        Ok(())
    }

    /// Rewrites an item's index entry, and deletes the `stale` entry if it differs.
    pub fn mend(
        &mut self,
        index: &Index,
        key: &ItemKey,
        item: Option<&Item>,
        stale: Option<&ItemKey>,
    ) {
        self.set(index, stale.cloned(), entry(index, key, item));
    }

    /// Replaces an item's `stale` index entries with `new`: directly in a local index, through the
    /// outbox in a global one.
    fn set(
        &mut self,
        index: &Index,
        stale: impl IntoIterator<Item = ItemKey>,
        new: Option<(ItemKey, Bytes)>,
    ) {
        let mut stale: Vec<ItemKey> = stale.into_iter().collect();
        stale.dedup();
        stale.retain(|key| new.as_ref().is_none_or(|(new, _)| new != key));
        let gone = stale.into_iter().map(|key| (key, None));
        for (entry, value) in gone.chain(new.map(|(key, value)| (key, Some(value)))) {
            if index.is_within {
                self.add(entry, change(value));
                continue;
            }
            let number = self.next;
            let letter = Letter { number, entry, value };
            self.add(Letter::key(number), change(Some(letter.write())));
        }
    }

    /// Adds the index updates from the outbox records above the watermark, skipping entries for
    /// which `should_apply` is false.
    pub fn take(
        &mut self,
        mark: Option<&Item>,
        letters: &[Letter],
        wants: impl Fn(&ItemKey) -> bool,
    ) {
        for letter in outbox::news(outbox::mark(mark), letters) {
            if wants(&letter.entry) {
                self.add(letter.entry.clone(), change(letter.value.clone()));
            }
        }
    }
}

/// Rejects an item that is too large for the history, or has a field that is too long for an index.
fn check(derivation: &Derivation, key: &ItemKey, item: &Item) -> Result<(), Refusal> {
    let bytes = item.value.len() + item.state.as_ref().map_or(0, Bytes::len);
    if derivation.history.is_some() && bytes > MAX_RECORDED_BYTES {
        return Err(Refusal::ValueRefused(format!(
            "state and value have more than {MAX_RECORDED_BYTES} bytes, which a history does not take"
        )));
    }
    // A short value cannot contain an oversized field, so avoid parsing it twice.
    let indexes = derivation.indexes.iter();
    let mut indexes = indexes.filter(|_| item.value.len() > MAX_BYTES);
    indexes.try_for_each(|index| match index.key(key, item) {
        Ok(_) => Ok(()),
        Err(pointer) => Err(Refusal::ValueRefused(format!(
            "{pointer} has more than {MAX_BYTES} bytes, which the index {} does not take",
            index.name
        ))),
    })
}
