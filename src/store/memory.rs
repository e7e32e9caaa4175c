//! An in-memory store for simulations, the model checker and tests.
//!
//! It provides the guarantees of [`Store`]. Every request completes before `submit` returns, and
//! replies are deterministic and in write order as long as one thread submits at a time.
//!
//! Simulations inject disk faults: [`MemoryStore::snapshot`] and [`MemoryStore::restore`] save and
//! roll back the entire store, [`MemoryStore::corrupt_row`] corrupts a row, and
//! [`StoreSnapshot::restore_file`] rolls back a single file.

mod changes;
mod hints;
mod older;
mod strict;
mod walk;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use self::changes::Changes;
use self::older::OlderKeys;
use self::strict::Strict;
use super::{Done, Figures, Store};
use crate::protocol::changes::Reached;
use crate::protocol::effect::{LeafChange, StoreError, StoreReply, StoreRequest};
use crate::protocol::id::{ItemKey, NodeId, Partition, TableId};
use crate::protocol::older::{apply_knowing, wanted};
use crate::protocol::replica::{Mutation, Outcome, Row};
use crate::protocol::sabotage::{Variant, broken};
use crate::protocol::siblings::StateHash;
use crate::protocol::strict::storage::Kept as StrictKept;

/// Number of simulated database files, each of which can lose data independently. Partitions are
/// spread over them as in the SQLite store, and the first also holds the metadata.
pub const FILES: u32 = 4;

/// Index of the simulated file for strict tables.
pub const STRICT_FILE: u32 = FILES;

/// Returns the index of the file that stores `partition`.
pub fn file_of(partition: Partition) -> u32 {
    partition.0 % FILES
}

/// A row with its state hash, which is computed on write as in the SQLite store.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Kept {
    row: Row,
    state: StateHash,
    /// Whether reads of this row fail with a simulated corruption error.
    damaged: bool,
}

impl Kept {
    fn sound(&self) -> Option<&Kept> {
        (!self.damaged).then_some(self)
    }
}

/// A point-in-time copy of everything in a [`MemoryStore`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    incarnation: u64,
    rows: BTreeMap<(Partition, ItemKey), Kept>,
    /// Hints by sequence number.
    hints: BTreeMap<i64, (NodeId, Partition, ItemKey)>,
    /// Reverse index of `hints`: the sequence number by partition, key and target node.
    sequences: BTreeMap<(Partition, ItemKey, NodeId), i64>,
    last_sequence: i64,
    meta: BTreeMap<String, Vec<u8>>,
    changes: Changes,
    older: OlderKeys,
    strict: Strict,
}

impl Snapshot {
    /// Replaces the contents of one simulated file with its contents in `other`.
    pub fn take_file(&mut self, file: u32, other: &Snapshot) {
        if file == STRICT_FILE {
            self.strict = other.strict.clone();
            return;
        }
        let lies_here = |partition: Partition| file_of(partition) == file;
        self.rows.retain(|(partition, _), _| !lies_here(*partition));
        let rows = other.rows.iter();
        let rows = rows.filter(|((partition, _), _)| lies_here(*partition));
        self.rows.extend(rows.map(|(item, kept)| (item.clone(), kept.clone())));
        self.hints.retain(|_, (_, partition, _)| !lies_here(*partition));
        self.sequences.retain(|(partition, ..), _| !lies_here(*partition));
        for (sequence, hint) in &other.hints {
            let (target, partition, key) = hint;
            if lies_here(*partition) {
                let named = (*partition, key.clone(), *target);
                self.sequences.insert(named, *sequence);
                self.hints.insert(*sequence, hint.clone());
            }
        }
        self.last_sequence = self.last_sequence.max(other.last_sequence);
        self.changes.take_file(file, &other.changes);
        self.older.take_file(file, &other.older);
        if file == 0 {
            self.meta = other.meta.clone();
            self.incarnation = other.incarnation;
        }
    }
}

/// An in-memory [`Store`] with fault injection.
pub struct MemoryStore {
    state: Mutex<Content>,
}

struct Content {
    stored: Snapshot,
    figures: Figures,
    closed: bool,
    full: bool,
}

impl MemoryStore {
    /// Creates an empty store.
    pub fn new(incarnation: u64) -> Self {
        MemoryStore {
            state: Mutex::new(Content {
                stored: Snapshot {
                    incarnation,
                    strict: Strict::new(incarnation),
                    ..Snapshot::default()
                },
                figures: Figures::default(),
                closed: false,
                full: false,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, Content> {
        self.state.lock().expect("no code panics under this lock")
    }

    /// Returns a copy of the store's current contents.
    pub fn snapshot(&self) -> Snapshot {
        self.state().stored.clone()
    }

    /// Restores a snapshot, including its incarnation, and reopens the store. Simulates a crash
    /// that lost all later writes.
    pub fn restore(&self, snapshot: Snapshot) {
        let mut state = self.state();
        state.stored = snapshot;
        state.closed = false;
    }

    /// Returns all readable rows, ordered by partition, table, partition key and sort key.
    pub fn rows(&self) -> Vec<(Partition, ItemKey, Row)> {
        let state = self.state();
        let rows = state.stored.rows.iter();
        let sound = rows.filter(|(_, kept)| !kept.damaged);
        sound.map(|((partition, key), kept)| (*partition, key.clone(), kept.row.clone())).collect()
    }

    /// Returns a row, or `None` if it is absent or corrupt.
    pub fn row(&self, partition: Partition, key: &ItemKey) -> Option<Row> {
        let state = self.state();
        let kept = state.stored.rows.get(&(partition, key.clone()))?;
        kept.sound().map(|kept| kept.row.clone())
    }

    /// Marks a row as corrupt until it is repaired. Returns false if it does not exist.
    pub fn damage(&self, partition: Partition, key: &ItemKey) -> bool {
        let mut state = self.state();
        let kept = state.stored.rows.get_mut(&(partition, key.clone()));
        kept.map(|kept| kept.damaged = true).is_some()
    }

    /// Marks a strict table's item as corrupt until it is overwritten. Returns false if it does not
    /// exist.
    pub fn damage_strict(&self, group: Partition, key: &ItemKey) -> bool {
        self.state().stored.strict.damage(group, key)
    }

    /// Silently removes a row, simulating a torn write. Returns false if it does not exist.
    pub fn take_away(&self, partition: Partition, key: &ItemKey) -> bool {
        let item = (partition, key.clone());
        self.state().stored.rows.remove(&item).is_some()
    }

    /// Returns the keys of the corrupt rows, in order.
    pub fn damaged(&self) -> Vec<(Partition, ItemKey)> {
        let state = self.state();
        let rows = state.stored.rows.iter();
        rows.filter(|(_, kept)| kept.damaged).map(|(place, _)| place.clone()).collect()
    }

    /// Simulates a full disk, which rejects writes but still serves reads.
    #[cfg(test)]
    pub fn set_full(&self, full: bool) {
        self.state().full = full;
    }
}

impl Content {
    fn carry_out(&mut self, request: StoreRequest) -> Result<StoreReply, StoreError> {
        if self.closed {
            return Err(StoreError::Io("the store is closed".into()));
        }
        let damaged = &mut self.figures.damaged_rows;
        let stored = &mut self.stored;
        let request = match request {
            StoreRequest::Strict(request) => {
                if self.full && Strict::is_change(&request) {
                    return Err(StoreError::Full);
                }
                return stored.strict.carry_out(request).map(StoreReply::Strict);
            }
            StoreRequest::Read { partition, key } => {
                let kept = stored.rows.get(&(partition, key.clone()));
                let row = sound_or_corrupt(kept, &key, damaged)?;
                let row = row.map(|kept| (kept.row.clone(), kept.state));
                return Ok(StoreReply::Row(row));
            }
            StoreRequest::ReadState { partition, key } => {
                let kept = stored.rows.get(&(partition, key.clone()));
                let row = sound_or_corrupt(kept, &key, damaged)?;
                return Ok(StoreReply::State(row.map(|kept| kept.state)));
            }
            StoreRequest::Recall { partition, key, once, brief } => {
                let kept = stored.rows.get(&(partition, key.clone()));
                let row = sound_or_corrupt(kept, &key, damaged)?;
                return Ok(stored.recall(partition, row, once, brief));
            }
            StoreRequest::Hints { target, limit } => {
                return Ok(StoreReply::Hints(stored.hints_for(target, limit, damaged)));
            }
            StoreRequest::CountHints => {
                return Ok(StoreReply::HintCounts(stored.count_hints()));
            }
            StoreRequest::CountHintsOf { partition } => {
                let hints = stored.hints.values();
                let count = hints.filter(|hint| hint.1 == partition).count();
                return Ok(StoreReply::Count(count as u64));
            }
            StoreRequest::Derive { partition, after, limit } => {
                return Ok(stored.derive(partition, after, limit, damaged));
            }
            StoreRequest::Leaves { partition, buckets, width, limit } => {
                return Ok(stored.leaves(partition, &buckets, width, limit, damaged));
            }
            StoreRequest::ReadMany { partition, keys, max_bytes } => {
                return Ok(stored.read_many(partition, keys, max_bytes, damaged));
            }
            StoreRequest::Scan { partition, scan } => {
                return stored.scan(partition, &scan, damaged);
            }
            StoreRequest::Changes { ask, class, max_bytes } => {
                return Ok(stored.changes(&ask, class, max_bytes, damaged));
            }
            change => change,
        };
        if self.full {
            return Err(StoreError::Full);
        }
        let reply = stored.change(request, damaged)?;
        self.figures.commits += 1;
        self.figures.changes += 1;
        self.figures.batch_sizes[0] += 1;
        Ok(reply)
    }
}

fn corrupt(key: &ItemKey) -> StoreError {
    StoreError::Corrupt(format!("{key:?}: damaged at will"))
}

/// Passes an optional row through, or counts the corruption and returns an error if the row is
/// corrupt.
fn sound_or_corrupt<'a>(
    kept: Option<&'a Kept>,
    key: &ItemKey,
    damaged: &mut u64,
) -> Result<Option<&'a Kept>, StoreError> {
    let Some(kept) = kept else { return Ok(None) };
    match kept.sound() {
        None => {
            *damaged += 1;
            Err(corrupt(key))
        }
        sound => Ok(sound),
    }
}

impl Snapshot {
    fn change(
        &mut self,
        request: StoreRequest,
        damaged: &mut u64,
    ) -> Result<StoreReply, StoreError> {
        match request {
            StoreRequest::Update { partition, key, mutation, hints } => {
                self.update(partition, key, mutation, &hints, damaged)
            }
            StoreRequest::AddHints { partition, key, hints } => {
                self.add_hints(partition, &key, &hints);
                Ok(StoreReply::Done)
            }
            StoreRequest::DropHints { hints } => {
                let mut gone = Vec::new();
                for (id, partition, key, then_drop) in hints {
                    gone.extend(self.drop_hint(id, partition, key, then_drop, damaged));
                }
                Ok(StoreReply::Dropped(gone))
            }
            StoreRequest::Forget { partition, items, hints } => {
                let mut gone = Vec::new();
                for (key, state) in items {
                    gone.extend(self.forget((partition, key), state, hints, damaged));
                }
                Ok(StoreReply::Dropped(gone))
            }
            StoreRequest::ForgetDamaged { partition, keys } => {
                self.forget_damaged(partition, keys);
                Ok(StoreReply::Dropped(Vec::new()))
            }
            StoreRequest::PutMeta { name, bytes } => {
                self.meta.insert(name.to_owned(), bytes.to_vec());
                Ok(StoreReply::Done)
            }
            StoreRequest::KeepChanges(retention) => {
                let reached = self.changes.keep(&retention, self.rows.is_empty());
                let log = self.incarnation;
                Ok(StoreReply::Kept(Reached { log, ..reached }))
            }
            StoreRequest::AgeKeys { turn } => {
                if turn {
                    self.older.begin_turn();
                }
                Ok(StoreReply::Count(0))
            }
            StoreRequest::NoteAgreed { log, period, agreed } => {
                self.changes.note_agreed(log, period, agreed);
                Ok(StoreReply::Done)
            }
            other => unreachable!("{other:?} changes nothing and was answered before"),
        }
    }

    fn forget_damaged(&mut self, partition: Partition, keys: Vec<ItemKey>) {
        for key in keys {
            let place = (partition, key);
            if self.rows.get(&place).is_some_and(|kept| kept.damaged) {
                self.rows.remove(&place);
                self.drop_hints_of(&place);
            }
        }
    }

    fn update(
        &mut self,
        partition: Partition,
        key: ItemKey,
        mutation: Mutation,
        hints: &[NodeId],
        damaged: &mut u64,
    ) -> Result<StoreReply, StoreError> {
        let item = (partition, key);
        let kept = self.rows.get(&item);
        let mended = kept.is_some_and(|kept| kept.damaged);
        let kept = match sound_or_corrupt(kept, &item.1, damaged) {
            Err(_) if matches!(mutation, Mutation::Mend { .. }) => None,
            sound => sound?,
        };
        let before = kept.map(|kept| kept.state);
        let is_brought = matches!(mutation, Mutation::Sync { .. });
        let row = kept.map(|kept| kept.row.clone());
        let asked = row.as_ref().map(|row| wanted(&row.set, &mutation));
        let known = self.older.find(partition, &asked.unwrap_or_default());
        let (made, outcome, let_go) = apply_knowing(row, &known, mutation);
        // A peer's empty state cannot repair a corrupt row, because the item would then appear
        // absent.
        if mended && made.is_none() {
            return Err(corrupt(&item.1));
        }
        let mut after = before;
        let mut logged = None;
        if let Some(row) = made {
            if !row.set.is_well_formed() {
                let key = item.1;
                return Err(StoreError::Corrupt(format!(
                    "{key:?}: the change makes a sibling set that is not well formed"
                )));
            }
            let state = row.set.hash();
            after = Some(state);
            if before != after && !(is_brought && broken(Variant::TransferUnlogged)) {
                logged = self.changes.log(partition, &item.1, state, &row.set);
            }
            let kept = Kept { row, state, damaged: false };
            self.rows.insert(item.clone(), kept);
        }
        self.older.keep(partition, &let_go);
        if let Outcome::Written(_) | Outcome::Synced { .. } | Outcome::Replaced = outcome {
            self.add_hints(partition, &item.1, hints);
        }
        let leaf = (before != after).then_some(LeafChange {
            partition,
            key: item.1,
            before,
            after,
            mended,
            logged,
        });
        Ok(StoreReply::Updated(outcome, leaf))
    }

    /// Removes a row if its state hash is `state`. Returns the Merkle leaf change, if any, and
    /// whether the row is now absent.
    fn remove_at(
        &mut self,
        item: &(Partition, ItemKey),
        state: StateHash,
        damaged: &mut u64,
    ) -> (Option<LeafChange>, bool) {
        match sound_or_corrupt(self.rows.get(item), &item.1, damaged) {
            Ok(None) => (None, true),
            Ok(Some(kept)) if kept.state == state => {
                self.rows.remove(item);
                let leaf = LeafChange {
                    partition: item.0,
                    key: item.1.clone(),
                    before: Some(state),
                    after: None,
                    mended: false,
                    logged: None,
                };
                (Some(leaf), true)
            }
            Ok(Some(_)) | Err(_) => (None, false),
        }
    }

    fn forget(
        &mut self,
        item: (Partition, ItemKey),
        state: StateHash,
        hints: bool,
        damaged: &mut u64,
    ) -> Option<LeafChange> {
        let (leaf, is_gone) = self.remove_at(&item, state, damaged);
        if hints && is_gone {
            self.drop_hints_of(&item);
        }
        leaf
    }
}

impl Store for MemoryStore {
    fn submit(&self, request: StoreRequest, done: Done) {
        // Release the lock before the callback, which may submit another request.
        let reply = self.state().carry_out(request);
        done(reply);
    }

    fn weight(&self, key: &ItemKey) -> u64 {
        self.state().stored.heaviest(|other| other == key)
    }

    fn heaviest(&self, table: TableId) -> u64 {
        self.state().stored.heaviest(|key| key.table() == table)
    }

    fn incarnation(&self) -> u64 {
        self.state().stored.incarnation
    }

    fn renew_incarnation(&self, incarnation: u64) -> Result<(), StoreError> {
        let mut state = self.state();
        if state.full {
            return Err(StoreError::Full);
        }
        state.stored.incarnation = incarnation;
        Ok(())
    }

    fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.state().stored.meta.get(name).cloned())
    }

    fn strict(&self) -> Result<StrictKept, StoreError> {
        Ok(self.state().stored.strict.kept())
    }

    fn figures(&self) -> Figures {
        self.state().figures.clone()
    }

    fn close(&self) {
        self.state().closed = true;
    }
}
