//! Executes the writes of Raft groups inside the writer's transaction.
//!
//! Guarantees: a write that is invalid for its group is rejected without failing the rest of the
//! batch. An item modified by several log entries in one transaction is written only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use rusqlite::Connection;

use super::answers::AnswerWriter;
use super::applied::Reached;
use super::bytes::encode_item;
use super::cleaning::Cleaning;
use super::ends::Ends;
use super::logs::{self, Logs};
use super::notes;
use crate::protocol::changes::Retention;
use crate::protocol::effect::{StoreError, StoreReply, Stored};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::strict::apply;
use crate::protocol::strict::entry::{Answer, Change, Entry, Members, Write};
use crate::protocol::strict::request::{Item, Version};
use crate::protocol::strict::storage::{Commit, Copied, Kept, Note, StrictReply};
use crate::sqlite::Shared;
use crate::sqlite::unfiled::{Entry as Unfiling, Unfiled};
use crate::sqlite::writing::tools::Tools;
use crate::strict::{Group, size_bytes, unknown};

/// A write queued for the strict store's writer thread.
pub enum StrictChange {
    Note {
        founding: Bytes,
        groups: Vec<(Partition, Members)>,
        offset: u64,
    },
    Commit {
        commit: Commit,
        /// Approximate size of the commit. Cached because it is needed several times and summing
        /// the entries is slow.
        bytes: usize,
    },
    /// Deletes change records that are past their retention period.
    Age(Retention),
    /// Runs one step of garbage collection of expired responses and orphaned change records.
    Clean,
}

impl StrictChange {
    /// Wraps a Raft group's commit and computes its size.
    pub fn commit(commit: Commit) -> Self {
        let entries = commit.append.iter().chain(&commit.apply);
        let bytes: usize = entries.map(|entry| size_bytes(entry)).sum();
        let copied = commit.copied.as_ref();
        let bytes = bytes + copied.map_or(0, |copied| copied_bytes(copied));
        StrictChange::Commit { commit, bytes }
    }

    /// Returns the write's approximate size in memory.
    pub fn size_bytes(&self) -> usize {
        match self {
            StrictChange::Note { founding, groups, .. } => founding.len() + groups.len() * 200,
            StrictChange::Commit { bytes, .. } => *bytes,
            StrictChange::Age(retention) => retention.tables.len() * 16,
            StrictChange::Clean => 0,
        }
    }

    /// Returns whether the write adds values and may therefore be rejected on a nearly full disk.
    /// Applying logged entries is always allowed, or the log could never be compacted.
    pub fn brings_values(&self) -> bool {
        let StrictChange::Commit { commit, .. } = self else {
            return false;
        };
        let is_put = |entry: &Arc<Entry>| {
            let mut writes = entry.command.writes().iter();
            writes.any(|write| matches!(write.change, Change::Put { .. }))
        };
        let copied = commit.copied.as_ref();
        commit.append.iter().any(is_put) || copied.is_some_and(|copied| !copied.items.is_empty())
    }

    /// Returns whether the write may be delayed to share an fsync with later writes.
    pub fn may_wait(&self) -> bool {
        match self {
            StrictChange::Commit { commit, .. } => commit.may_wait,
            StrictChange::Age(_) | StrictChange::Clean => true,
            StrictChange::Note { .. } => false,
        }
    }
}

/// Returns the approximate size of a snapshot chunk in memory.
fn copied_bytes(copied: &Copied) -> usize {
    let items = copied.items.iter();
    let items = items.map(|(key, item)| key.as_bytes().len() + item.value.len() + 200);
    let others = copied.gone.len() + copied.answers.len() + copied.notes.len();
    items.sum::<usize>() + 100 * others
}

/// State that the strict store's writer keeps between transactions.
#[derive(Debug)]
pub struct Groups {
    pub(super) logs: Logs,
    answers: AnswerWriter,
    ends: Ends,
    /// The Raft group at which expiry of change records resumes.
    aged: u32,
    pub(super) cleaning: Cleaning,
}

impl Groups {
    /// Loads the writer's state from the database. The inner error reports corruption.
    pub fn load(connection: &Connection) -> rusqlite::Result<Result<Self, StoreError>> {
        let answers = AnswerWriter::new(connection)?;
        let logs = logs::load(connection)?;
        let ends = Ends::load(connection)?;
        Ok(logs.map(|logs| Groups { logs, answers, ends, aged: 0, cleaning: Cleaning::default() }))
    }

    /// Returns the change record for an applied write, or `None` if the table's change feed is off
    /// or the update is not a write.
    fn note(&self, group: Partition, fate: &Fate) -> Option<Note> {
        let Fate::Written(write, at) = fate else {
            return None;
        };
        let group = &self.logs.groups.get(&group)?.group;
        group.state.followed.get(&write.key.table())?;
        Some(Note::of(write, *at))
    }

    /// Marks all Raft groups as needing their deduplication table from peers. Returns false if any
    /// group has no peers.
    pub fn lack_answers(&mut self, connection: &Connection) -> rusqlite::Result<bool> {
        self.logs.lack_answers(connection)
    }

    /// Returns each Raft group's expiry cutoff for deduplicated responses.
    pub fn remember_since(&self) -> Vec<(Partition, u64)> {
        let groups = self.logs.groups.iter();
        groups.map(|(group, kin)| (*group, kin.group.state.forgotten_us)).collect()
    }

    /// Reads the bootstrap record and the state of all Raft groups for node startup.
    pub fn kept(
        &self,
        connection: &Connection,
        life: u64,
    ) -> rusqlite::Result<Result<Kept, StoreError>> {
        self.logs.kept(connection, life)
    }

    /// Reads about `max_bytes` of a group's Raft log starting at `from`, as a store reply.
    pub fn entries(
        &self,
        connection: &Connection,
        group: Partition,
        from: u64,
        max_bytes: usize,
    ) -> rusqlite::Result<Stored> {
        let read = self.logs.read(connection, group, from, max_bytes)?;
        Ok(read.map(|entries| StoreReply::Strict(StrictReply::Entries(entries))))
    }
}

/// A pending update of a strict-table item's row.
enum Fate {
    /// The row is the result of this write, applied at this item version.
    Written(Arc<Write>, Version),
    /// The row is copied from another member's snapshot.
    Copied(Item),
    Gone,
}

impl Fate {
    /// Marks the row as repaired if it is being replaced from a snapshot.
    fn tell(&self, shared: &Shared, partition: Partition, key: &ItemKey) {
        if let Fate::Copied(_) = self {
            shared.note_mended(partition, key);
        }
    }

    /// Returns the item's new state, or `None` if its row is deleted.
    fn item(&self) -> Option<Item> {
        match self {
            Fate::Written(write, version) => write.made(*version).flatten(),
            Fate::Copied(item) => Some(item.clone()),
            Fate::Gone => None,
        }
    }
}

/// The effects of the Raft log entries applied in one transaction, buffered until it commits.
#[derive(Default)]
pub struct Applied {
    /// The latest pending update of each item.
    items: BTreeMap<(Partition, ItemKey), Fate>,
    answers: Vec<(Partition, Answer)>,
    /// Change records received in snapshot chunks.
    notes: Vec<(Partition, Vec<Note>)>,
    /// The Raft groups that applied entries, with their new applied positions, in order of
    /// application.
    moved: Vec<(Partition, Reached)>,
    /// New response expiry cutoffs of Raft groups that were bootstrapped or expired responses.
    pub remember_since: Vec<(Partition, u64)>,
}

/// The strict-table rows that a transaction inserts and deletes.
#[derive(Default)]
pub struct Rows {
    pub made: Vec<Unfiling>,
    /// Row id, partition and key of each row to delete.
    pub gone: Vec<(i64, Partition, ItemKey)>,
    pub asked_in_vain: bool,
}

impl Applied {
    /// Executes a write. Item updates are buffered until [`StrictBatch::flush`].
    pub fn make(
        &mut self,
        change: &StrictChange,
        tools: &mut Tools<'_>,
        shared: &Shared,
    ) -> rusqlite::Result<Stored> {
        if let Err(error) = tools.groups()? {
            return Ok(Err(error));
        }
        let Tools { statements, groups: Some(groups), buffer, .. } = tools else {
            unreachable!("the groups were just read");
        };
        let done = Ok(Ok(StoreReply::Strict(StrictReply::Done)));
        let (commit, bytes) = match change {
            StrictChange::Commit { commit, bytes } => (commit, *bytes),
            StrictChange::Note { founding, groups: founded, offset } => {
                let logs = &mut groups.logs;
                logs.found(statements.connection, founding, founded, *offset)?;
                self.remember_since = groups.remember_since();
                return done;
            }
            StrictChange::Age(retention) => {
                let Groups { logs, aged, .. } = groups;
                notes::age(statements.connection, logs, aged, retention)?;
                return done;
            }
            StrictChange::Clean => {
                let has_more = groups.clean(statements, &shared.answers, buffer)?;
                let more = Ok(Ok(StoreReply::Strict(StrictReply::More)));
                return if has_more { more } else { done };
            }
        };
        let group = commit.group;
        let Some(kin) = groups.logs.groups.get_mut(&group) else {
            return Ok(Err(unknown(group)));
        };
        if let Err(error) = kin.group.admit(commit, kin.last()) {
            return Ok(Err(error));
        }
        let is_unsettled = self.apply(&mut kin.group, commit);
        let logs = &mut groups.logs;
        if is_unsettled {
            logs.settle(statements.connection, group, buffer)?;
        }
        let copied = commit.copied.as_ref();
        if let Some((state, keeps)) = copied.and_then(|copied| copied.state.as_ref()) {
            logs.begin_after(statements.connection, group, state.applied.0, *keeps)?;
        }
        logs.append(statements, group, &commit.append, buffer)?;
        logs.trim(statements.connection, group, commit.trim_before, bytes)?;
        done
    }

    /// Applies a commit to the group's state, and buffers its item updates and responses. Returns
    /// whether the group's metadata row must be rewritten.
    fn apply(&mut self, group: &mut Group, commit: &Commit) -> bool {
        let partition = commit.group;
        let mut is_unsettled = commit.vote.is_some() || commit.copied.is_some();
        group.vote = commit.vote.unwrap_or(group.vote);
        let forgotten_us = group.state.forgotten_us;
        if let Some(copied) = &commit.copied {
            group.copy(copied);
            self.copy(partition, copied);
        }
        for entry in &commit.apply {
            let applied = group.apply(entry);
            is_unsettled |= applied.changes_metadata();
            if let apply::Applied::Drop(dropped) = applied {
                let gone = dropped.keys.iter();
                let gone = gone.map(|key| ((partition, key.clone()), Fate::Gone));
                self.items.extend(gone);
            }
            for (write, version) in applied.writes() {
                if !matches!(write.change, Change::Keep) {
                    let item = (partition, write.key.clone());
                    let fate = Fate::Written(write.clone(), version);
                    self.items.insert(item, fate);
                }
                let answer = write.remembered().cloned();
                self.answers.extend(answer.map(|answer| (partition, answer)));
            }
        }
        if group.state.forgotten_us != forgotten_us {
            self.remember_since.push((partition, group.state.forgotten_us));
        }
        if !commit.apply.is_empty() || commit.copied.is_some() {
            self.moved.push((partition, Reached::of(group)));
        }
        is_unsettled
    }

    /// Buffers the items, responses and change records of a snapshot chunk.
    fn copy(&mut self, group: Partition, copied: &Copied) {
        let gone = copied.gone.iter().map(|key| (key, Fate::Gone));
        let items = copied.items.iter();
        let items = items.map(|(key, item)| (key, Fate::Copied(item.clone())));
        for (key, fate) in gone.chain(items) {
            self.items.insert((group, key.clone()), fate);
        }
        let answers = copied.answers.iter().cloned();
        self.answers.extend(answers.map(|answer| (group, answer)));
        if !copied.notes.is_empty() {
            self.notes.push((group, copied.notes.clone()));
        }
    }

    /// Writes the change records received in snapshots, and new ones for tables that have a change
    /// feed.
    fn write_notes(&mut self, tools: &Tools<'_>) -> rusqlite::Result<()> {
        let connection = tools.statements.connection;
        for (group, copied) in std::mem::take(&mut self.notes) {
            notes::write(connection, group, &copied)?;
        }
        let Some(groups) = &tools.groups else {
            return Ok(());
        };
        for ((group, _), fate) in &self.items {
            notes::write(connection, *group, &groups.note(*group, fate))?;
        }
        Ok(())
    }

    /// Writes the buffered item rows, change records, deduplicated responses and applied indexes.
    pub fn write(
        &mut self,
        tools: &mut Tools<'_>,
        unfiled: &Unfiled,
        shared: &Shared,
    ) -> rusqlite::Result<Rows> {
        let mut rows = Rows::default();
        if self.moved.is_empty() {
            // No Raft group applied an entry in this transaction.
            return Ok(rows);
        }
        self.write_notes(tools)?;
        for ((partition, key), fate) in std::mem::take(&mut self.items) {
            let place = match unfiled.place(partition, &key) {
                None if unfiled.rules_out(partition, &key) => None,
                None => {
                    let find = tools.statements.find.get()?;
                    let mut found = find.query((partition.0, key.as_bytes()))?;
                    let place: Option<i64> = found.next()?.map(|row| row.get(0)).transpose()?;
                    rows.asked_in_vain |= place.is_none();
                    place
                }
                place => place,
            };
            let Some(item) = fate.item() else {
                shared.heavy.set(&key, 0);
                if let (Some(id), Some(groups)) = (place, &mut tools.groups) {
                    groups.ends.set(tools.statements.connection, id, None)?;
                }
                rows.gone.extend(place.map(|id| (id, partition, key)));
                continue;
            };
            fate.tell(shared, partition, &key);
            let id = place.unwrap_or(tools.next_id);
            if let Some(groups) = &mut tools.groups {
                let connection = tools.statements.connection;
                groups.ends.set(connection, id, item.ends_us)?;
            }
            encode_item(&key, &item, &mut tools.buffer);
            let row = &tools.buffer[..];
            shared.heavy.set(&key, row.len());
            let statements = &mut tools.statements;
            if place.is_some() && statements.update.get()?.execute((id, row))? == 1 {
                continue;
            }
            // Insert a new row, or recreate a lost row under the id that the index still has for
            // it.
            let insert = statements.insert.get()?;
            insert.execute((id, partition.0, key.as_bytes(), row))?;
            if place.is_none() {
                tools.next_id += 1;
                rows.made.push(Unfiling {
                    partition,
                    key,
                    id,
                    bytes: u32::try_from(row.len()).unwrap_or(u32::MAX),
                });
            }
        }
        if let Some(groups) = &mut tools.groups {
            let (statements, buffer) = (&mut tools.statements, &mut tools.buffer);
            let kept = &mut groups.answers;
            kept.keep(statements, &shared.answers, &self.answers, buffer)?;
            let moved = std::mem::take(&mut self.moved);
            (groups.logs.progress).note(statements.connection, &moved, buffer)?;
        }
        Ok(rows)
    }
}
