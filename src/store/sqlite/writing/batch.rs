//! One write transaction. Rows are read once, modified in memory, and written once before the
//! commit.
//!
//! New rows are appended to the table and indexed by a later transaction.
//!
//! Guarantees: each write sees the earlier writes of the batch, and reports the row's state hash
//! immediately before and after itself. One hash is computed per write; the stored row's hash comes
//! from its header. Only [`Mutation::Repair`] can overwrite a corrupt row.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use rusqlite::Connection;

use super::change::{Change, Written, is_taken, malformed_set};
use super::filing;
use super::logging;
use super::tools::{Statements, Tools};
use crate::protocol::changes::Logged;
use crate::protocol::effect::{LeafChange, StoreError, StoreReply};
use crate::protocol::id::{ItemKey, NodeId, Partition};
use crate::protocol::older;
use crate::protocol::replica::{Mutation, Outcome, Row, apply};
use crate::protocol::siblings::StateHash;
use crate::row::{self, Damage};
use crate::sqlite::Shared;
use crate::sqlite::files::file::{self, PAGE_BYTES};
use crate::sqlite::older as older_keys;
use crate::sqlite::strict::changes::Applied;
use crate::sqlite::unfiled::{Entry as Unfiling, Unfiled};

/// Approximate limit on the row bytes read and written per transaction, whose dirty pages stay in
/// memory until the commit.
pub const MAX_BATCH_BYTES: usize = 16 * 1024 * 1024;

/// Estimated number of entries from one indexing batch that land on the same index page.
const FILED_A_PAGE: u64 = 8;

/// A write transaction in progress, with a write-back cache of the rows it touches.
pub struct Batch<'t, 'c> {
    pub(super) tools: &'t mut Tools<'c>,
    unfiled: &'t Unfiled,
    rows: BTreeMap<(Partition, ItemKey), Held>,
    /// Approximate total size of the rows that the transaction has read or written.
    bytes: usize,
    /// Estimated number of pages dirtied by hints, metadata and other non-item writes.
    pub(super) other_pages: u64,
    /// Keys of the rows deleted in this transaction.
    pub(super) gone: Vec<(Partition, ItemKey)>,
    /// Whether a key index lookup found nothing, in which case the Bloom filter is worth building.
    asked_in_vain: bool,
    /// Buffered effects of the Raft log entries applied in this transaction.
    strict: Applied,
}

/// A row's current state within the transaction.
pub(super) struct Held {
    /// The row's id in the `items` table, or `None` if it has not been inserted yet.
    pub(super) id: Option<i64>,
    /// The row and its state hash, or `None` if the item is absent or was removed.
    pub(super) row: Option<(Row, StateHash)>,
    pub(super) changed: bool,
    /// Change log sequence number of the row's latest update, if its table has a change feed.
    logged: Option<u64>,
}

/// A stored row that failed to decode.
pub(super) struct Unreadable {
    pub(super) id: i64,
    pub(super) damage: Damage,
}

/// Writes an encoded row under `id`. `is_update` means that the item already had this id.
fn put(
    statements: &mut Statements<'_>,
    (id, is_known): (i64, bool),
    (partition, key): (Partition, &ItemKey),
    bytes: &[u8],
) -> rusqlite::Result<()> {
    // If the update matches nothing, the row was lost to corruption, so reinsert it under its old
    // id.
    if !is_known || statements.update.get()?.execute((id, bytes))? != 1 {
        let row = (id, partition.0, key.as_bytes(), bytes);
        statements.insert.get()?.execute(row)?;
    }
    Ok(())
}

impl<'t, 'c> Batch<'t, 'c> {
    /// Creates an empty batch for a new transaction.
    pub fn new(tools: &'t mut Tools<'c>, unfiled: &'t Unfiled) -> Self {
        Batch {
            tools,
            unfiled,
            rows: BTreeMap::new(),
            bytes: 0,
            other_pages: 0,
            gone: Vec::new(),
            asked_in_vain: false,
            strict: Applied::default(),
        }
    }

    /// Returns the approximate total size of the rows that the transaction has read or written.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Executes one write. An inner error fails only this write; an outer error makes the
    /// transaction unusable.
    pub fn make(
        &mut self,
        change: &Change,
        shared: &Shared,
    ) -> rusqlite::Result<Result<StoreReply, StoreError>> {
        self.bytes += change.size_bytes();
        match change {
            Change::Update { partition, key, mutation, hints } => {
                self.update(*partition, key, mutation, hints, shared)
            }
            Change::AddHints { partition, key, hints } => {
                self.add_hints(*partition, key, hints)?;
                Ok(Ok(StoreReply::Done))
            }
            Change::DropHints(hints) => {
                let mut gone = Vec::new();
                for (id, partition, key, then_drop) in hints {
                    gone.extend(self.drop_hint(*id, *partition, key, *then_drop, shared)?);
                    self.let_go(*partition, key);
                }
                Ok(Ok(StoreReply::Dropped(gone)))
            }
            Change::Forget { partition, items, hints } => {
                let mut gone = Vec::new();
                for (key, state) in items {
                    gone.extend(self.forget(*partition, key, *state, *hints, shared)?);
                    self.let_go(*partition, key);
                }
                Ok(Ok(StoreReply::Dropped(gone)))
            }
            Change::ForgetDamaged { partition, keys } => {
                for key in keys {
                    self.forget_damaged(*partition, key)?;
                    self.let_go(*partition, key);
                }
                Ok(Ok(StoreReply::Dropped(Vec::new())))
            }
            Change::PutMeta { name, bytes, .. } => {
                // Metadata can span many pages, because the cluster record grows with the number of
                // tables and access keys.
                self.other_pages += 2 + bytes.len() as u64 / PAGE_BYTES;
                let mut put = self.connection().prepare_cached(
                    "INSERT INTO meta(name, bytes) VALUES(?1, ?2)
                     ON CONFLICT(name) DO UPDATE SET bytes = excluded.bytes",
                )?;
                put.execute((name, &bytes[..]))?;
                Ok(Ok(StoreReply::Done))
            }
            Change::Keep(retention) => {
                self.other_pages += 2;
                let head = logging::keep(self.tools, retention)?;
                Ok(Ok(StoreReply::Count(head)))
            }
            Change::NoteAgreed { log, period, agreed } => {
                self.other_pages += 1 + agreed.len() as u64 / 64;
                logging::note_agreed(self.connection(), *log, *period, agreed)?;
                Ok(Ok(StoreReply::Done))
            }
            Change::AgeKeys { turn } => {
                self.other_pages += 2;
                let more = older_keys::age(self.tools, *turn)?;
                Ok(Ok(StoreReply::Count(more.into())))
            }
            Change::SetNumber(name, number) => {
                file::set_number(self.connection(), name, *number)?;
                Ok(Ok(StoreReply::Done))
            }
            Change::NoteStrictTables => {
                file::raise_schema(self.connection(), file::WITH_STRICT_TABLES)?;
                Ok(Ok(StoreReply::Done))
            }
            Change::Strict(change) => {
                self.other_pages += 2 + 2 * change.size_bytes() as u64 / PAGE_BYTES;
                self.strict.make(change, self.tools, shared)
            }
        }
    }

    pub(super) fn connection(&self) -> &'c Connection {
        self.tools.statements.connection
    }

    /// Returns the row from the transaction's cache, reading it from the table on first use.
    pub(super) fn hold(
        &mut self,
        partition: Partition,
        key: &ItemKey,
    ) -> rusqlite::Result<Result<&mut Held, Unreadable>> {
        let vacant = match self.rows.entry((partition, key.clone())) {
            Entry::Occupied(held) => return Ok(Ok(held.into_mut())),
            Entry::Vacant(vacant) => vacant,
        };
        let item = (partition.0, key.as_bytes());
        let place = match self.unfiled.place(partition, key) {
            Some(_) if self.gone.contains(vacant.key()) => None,
            place => place,
        };
        if place.is_none() && self.unfiled.rules_out(partition, key) {
            return Ok(Ok(vacant.insert(Held {
                id: None,
                row: None,
                changed: false,
                logged: None,
            })));
        }
        let statements = &mut self.tools.statements;
        let (id, bytes_at) = (0, 1);
        let mut found = match place {
            Some(id) => statements.select_at.get()?.query([id])?,
            None => statements.select.get()?.query(item)?,
        };
        let found = match (place, found.next()?) {
            (None, None) => {
                self.asked_in_vain = true;
                None
            }
            (Some(id), None) => Some((id, Err(Damage::Gone))),
            (_, Some(columns)) => {
                let row = match columns.get_ref(bytes_at)?.as_blob_or_null()? {
                    None => Err(Damage::Gone),
                    Some(bytes) => {
                        self.bytes += bytes.len();
                        row::decode_with_state(key, bytes)
                    }
                };
                Some((columns.get(id)?, row))
            }
        };
        let (id, row) = match found {
            None => (None, None),
            Some((id, Ok(row))) => (Some(id), Some(row)),
            Some((id, Err(damage))) => return Ok(Err(Unreadable { id, damage })),
        };
        Ok(Ok(vacant.insert(Held { id, row, changed: false, logged: None })))
    }

    /// Evicts an unmodified row from the transaction's cache.
    fn let_go(&mut self, partition: Partition, key: &ItemKey) {
        if let Entry::Occupied(held) = self.rows.entry((partition, key.clone()))
            && !held.get().changed
        {
            held.remove();
        }
    }

    fn update(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        mutation: &Mutation,
        hints: &[NodeId],
        shared: &Shared,
    ) -> rusqlite::Result<Result<StoreReply, StoreError>> {
        let held = match self.hold(partition, key)? {
            Ok(held) => held,
            Err(unreadable) => {
                shared.note_unreadable(partition, key, &unreadable.damage);
                return self.mend(partition, key, mutation, hints, shared, unreadable);
            }
        };
        // Applying the mutation consumes the row. If it produces no new row, a clean row can be
        // read again, but a dirty one must be restored from a copy.
        let wanted = held.row.as_ref().map(|row| older::wanted(&row.0.set, mutation));
        let (held, known) = match wanted.filter(|wanted| !wanted.is_empty()) {
            None => (held, Vec::new()),
            Some(wanted) => {
                let known = older_keys::look_up(self.tools, &wanted)?;
                let held = self.rows.get_mut(&(partition, key.clone()));
                (held.expect("it is held"), known)
            }
        };
        let kept = if held.changed { held.row.clone() } else { None };
        let (row, before) = held.row.take().unzip();
        let (made, outcome, let_go) = older::apply_knowing(row, &known, mutation.clone());
        let malformed = made.as_ref().is_some_and(|row| !row.set.is_well_formed());
        let mut after = before;
        match made {
            Some(row) if !malformed => {
                let state = row.set.hash();
                after = Some(state);
                held.row = Some((row, state));
                held.changed = true;
            }
            _ if held.changed => held.row = kept,
            _ => self.let_go(partition, key),
        }
        if malformed {
            return Ok(Err(malformed_set(key)));
        }
        if !let_go.is_empty() {
            self.other_pages += let_go.len() as u64;
            older_keys::keep(self.tools, &let_go)?;
        }
        if is_taken(&outcome) {
            self.add_hints(partition, key, hints)?;
        }
        let leaf = (before != after).then(|| LeafChange {
            partition,
            key: key.clone(),
            before,
            after,
            mended: false,
            logged: self.log(partition, key),
        });
        Ok(Ok(StoreReply::Updated(outcome, leaf)))
    }

    /// Replaces a corrupt row with another replica's full state. Rejects every other mutation of
    /// the row.
    fn mend(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        mutation: &Mutation,
        hints: &[NodeId],
        shared: &Shared,
        Unreadable { id, damage }: Unreadable,
    ) -> rusqlite::Result<Result<StoreReply, StoreError>> {
        let made = match mutation {
            // Never overwrite a row from a newer release: it is intact and may contain data that
            // the peer does not have.
            Mutation::Mend { .. } if !damage.is_newer() => apply(None, mutation.clone()),
            _ => (None, Outcome::Synced { changed: false }),
        };
        // An empty peer state must not repair the row, or the item would wrongly appear absent.
        let (Some(row), outcome) = made else {
            return Ok(Err(StoreError::unreadable(key, &damage)));
        };
        if !row.set.is_well_formed() {
            return Ok(Err(malformed_set(key)));
        }
        let state = row.set.hash();
        self.rows.insert(
            (partition, key.clone()),
            Held { id: Some(id), row: Some((row, state)), changed: true, logged: None },
        );
        shared.note_mended(partition, key);
        self.add_hints(partition, key, hints)?;
        let leaf = LeafChange {
            partition,
            key: key.clone(),
            before: None,
            after: Some(state),
            mended: true,
            logged: self.log(partition, key),
        };
        Ok(Ok(StoreReply::Updated(outcome, Some(leaf))))
    }

    /// Assigns a change log sequence number to a cached row. Returns `None` if its table has no
    /// change feed. Only the row's last update in a transaction is logged.
    fn log(&mut self, partition: Partition, key: &ItemKey) -> Option<Logged> {
        if !self.tools.kept.contains(&key.table()) {
            return None;
        }
        let held = self.rows.get_mut(&(partition, key.clone()))?;
        self.tools.last_change += 1;
        let sequence = self.tools.last_change;
        held.logged = Some(sequence);
        let ends = held.row.as_ref().map(|(row, _)| row.set.ends());
        Some(Logged { sequence, ends: ends.unwrap_or_default() })
    }

    fn add_hints(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        hints: &[NodeId],
    ) -> rusqlite::Result<()> {
        for target in hints {
            self.other_pages += 3;
            let mut add = self.connection().prepare_cached(
                "INSERT OR REPLACE INTO hints(target, partition, key) VALUES(?1, ?2, ?3)",
            )?;
            add.execute((target.0.cast_signed(), partition.0, key.as_bytes()))?;
        }
        Ok(())
    }

    /// Runs any pending indexing, then writes the dirty rows in key order, so that adjacent keys
    /// share pages.
    pub fn write(mut self, shared: &Shared) -> rusqlite::Result<Written> {
        // Index first, so that the deletions below also remove index entries added in this
        // transaction.
        let filed = filing::file(self.tools, self.unfiled, &self.gone, shared)?;
        let mut pages = 2 + self.other_pages + (filed.len() as u64).div_ceil(FILED_A_PAGE);
        let mut made = Vec::with_capacity(self.rows.len());
        let mut has_newer = false;
        for ((partition, key), held) in std::mem::take(&mut self.rows) {
            if !held.changed {
                continue;
            }
            let Some((row, state)) = &held.row else {
                shared.heavy.set(&key, 0);
                if let Some(id) = held.id {
                    self.delete(id, partition, &key)?;
                    pages += 2;
                }
                continue;
            };
            let Tools { statements, buffer, next_id, .. } = &mut *self.tools;
            row::encode(&key, row, *state, buffer);
            has_newer |= !row::is_of_first(buffer);
            pages += 1 + buffer.len() as u64 / PAGE_BYTES;
            shared.heavy.set(&key, buffer.len());
            let id = held.id.unwrap_or(*next_id);
            let is_known = held.id.is_some();
            put(statements, (id, is_known), (partition, &key), buffer)?;
            if let Some(sequence) = held.logged {
                logging::log(statements, sequence, id, (partition, &key, *state))?;
            }
            if held.id.is_none() {
                *next_id += 1;
                // The row may have been deleted and reinserted within this transaction.
                self.gone.retain(|gone| (gone.0, &gone.1) != (partition, &key));
                let bytes = u32::try_from(buffer.len()).unwrap_or(u32::MAX);
                made.push(Unfiling { partition, key, id, bytes });
            }
        }
        let strict = self.strict.write(self.tools, self.unfiled, shared)?;
        made.extend(strict.made);
        for (id, partition, key) in strict.gone {
            self.delete(id, partition, &key)?;
        }
        if has_newer {
            file::raise_schema(self.connection(), file::WITH_NEWER_ROWS)?;
        }
        self.tools.give_back_room();
        Ok(Written {
            pages,
            made,
            filed,
            gone: self.gone,
            asked_in_vain: self.asked_in_vain | strict.asked_in_vain,
            remember_since: self.strict.remember_since,
            last_change: self.tools.last_change,
            older_turn: self.tools.older.map(|older| older.turn),
        })
    }
}
