//! Persists the applied log index of each Raft group. Nearly every transaction advances it for some
//! groups.
//!
//! Each row of the `applied` table covers a *block* of groups. Updating blocks directly would
//! rewrite almost all of them in every transaction. Instead, a transaction writes one row of
//! *recently* advanced groups, and flushes it to the blocks only when it is full.
//!
//! Invariant: a group's entry in the row of recent groups takes precedence over its entry in its
//! block.

use std::collections::BTreeMap;

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::bytes::{decode, encode};
use crate::protocol::id::Partition;
use crate::protocol::strict::entry::{Index, Term};
use crate::row::Damage;
use crate::strict::Group;

/// Number of Raft groups per row. Writing a few hundred bytes costs less than running another
/// statement.
const BLOCK: u32 = 64;

/// Row id for the recently advanced Raft groups. Sorts after every block.
const RECENT: u32 = u32::MAX;

/// A Raft group's last applied log entry and version offset.
#[derive(Clone, Copy, Debug)]
pub struct Reached {
    /// Index and term of the last applied log entry.
    pub entry: (Index, Term),
    /// Difference between item versions and log indexes, which grows with each multi-write entry.
    /// The value in the group's metadata row takes precedence if it is higher.
    pub offset: u64,
}

impl Reached {
    /// Returns the Raft group's current applied position.
    pub fn of(group: &Group) -> Self {
        Reached { entry: group.state.applied, offset: group.state.offset }
    }
}

/// One row of the `applied` table: the applied positions of several Raft groups, sorted by group.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Row {
    entries: Vec<(Partition, (Index, Term))>,
    /// The version offset of each group in `entries`. Rows that omit this field decode with all
    /// offsets 0.
    offsets: Vec<u64>,
}

impl Row {
    fn decode(number: u32, bytes: &[u8]) -> Result<Self, Damage> {
        let about = number.to_le_bytes();
        decode(&about, bytes).or_else(|_| {
            let entries: Vec<_> = decode(&about, bytes)?;
            let offsets = vec![0; entries.len()];
            Ok(Row { entries, offsets })
        })
    }

    fn groups(&self) -> impl Iterator<Item = (Partition, Reached)> {
        let groups = self.entries.iter().zip(&self.offsets);
        groups.map(|(&(group, entry), &offset)| (group, Reached { entry, offset }))
    }

    fn set(&mut self, group: Partition, Reached { entry, offset }: Reached) {
        match self.entries.binary_search_by_key(&group, |(it, _)| *it) {
            Ok(at) => (self.entries[at].1, self.offsets[at]) = (entry, offset),
            Err(at) => {
                self.entries.insert(at, (group, entry));
                self.offsets.insert(at, offset);
            }
        }
    }
}

/// In-memory copy of the `applied` table. Collecting the positions from the individual groups would
/// cost more in CPU cache misses than writing the row.
#[derive(Debug, Default)]
pub struct Progress {
    blocks: BTreeMap<u32, Row>,
    /// The Raft groups whose applied index is newer than in their on-disk block.
    recent: Row,
}

impl Progress {
    /// Returns a Raft group's applied position, or `None` if it has not applied any entry.
    pub fn of(&self, group: Partition) -> Option<Reached> {
        let mut groups = self.blocks.get(&(group.0 / BLOCK))?.groups();
        groups.find_map(|(other, reached)| (other == group).then_some(reached))
    }

    fn set(&mut self, group: Partition, reached: Reached) {
        let block = self.blocks.entry(group.0 / BLOCK).or_default();
        block.set(group, reached);
    }

    /// Persists the new applied positions of the given Raft groups.
    pub fn note(
        &mut self,
        connection: &Connection,
        moved: &[(Partition, Reached)],
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<()> {
        let mut insert = connection
            .prepare_cached("INSERT OR REPLACE INTO applied(block, places) VALUES(?1, ?2)")?;
        let mut write = |number: u32, row: &Row| {
            encode(&number.to_le_bytes(), row, buffer);
            insert.execute((number, &buffer[..])).map(drop)
        };
        for &(group, reached) in moved {
            self.set(group, reached);
            self.recent.set(group, reached);
        }
        if self.recent.entries.len() > BLOCK as usize {
            let behind = std::mem::take(&mut self.recent).entries;
            let mut blocks: Vec<u32> = behind.iter().map(|(group, _)| group.0 / BLOCK).collect();
            blocks.dedup();
            for block in blocks {
                write(block, &self.blocks[&block])?;
            }
        }
        write(RECENT, &self.recent)
    }
}

/// Loads the applied positions of all Raft groups.
pub fn load(connection: &Connection) -> rusqlite::Result<Result<Progress, Damage>> {
    let mut progress = Progress::default();
    let mut select = connection.prepare("SELECT block, places FROM applied ORDER BY block")?;
    let mut rows = select.query([])?;
    while let Some(found) = rows.next()? {
        let number = found.get(0)?;
        let row = match Row::decode(number, found.get_ref(1)?.as_blob()?) {
            Ok(row) => row,
            Err(damage) => return Ok(Err(damage)),
        };
        for (group, reached) in row.groups() {
            progress.set(group, reached);
        }
        if number == RECENT {
            progress.recent = row;
        }
    }
    Ok(Ok(progress))
}

/// Reads a Raft group's applied position from the connection's snapshot. Returns `None` if it has
/// not applied any entry.
pub fn read(
    connection: &Connection,
    group: Partition,
) -> rusqlite::Result<Result<Option<Reached>, Damage>> {
    let mut select = connection.prepare_cached("SELECT places FROM applied WHERE block = ?1")?;
    for number in [RECENT, group.0 / BLOCK] {
        let mut rows = select.query([number])?;
        let Some(found) = rows.next()? else { continue };
        let row = match Row::decode(number, found.get_ref(0)?.as_blob()?) {
            Ok(row) => row,
            Err(damage) => return Ok(Err(damage)),
        };
        if let Some((_, reached)) = row.groups().find(|(other, _)| *other == group) {
            return Ok(Ok(Some(reached)));
        }
    }
    Ok(Ok(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_without_offsets_is_read() {
        let mut bytes = Vec::new();
        let entries: Vec<(Partition, (Index, Term))> = vec![(Partition(3), (7, 2))];
        encode(&0_u32.to_le_bytes(), &entries, &mut bytes);
        let row = Row::decode(0, &bytes).expect("it is sound");
        assert_eq!((row.entries, row.offsets), (entries, vec![0]));
    }
}
