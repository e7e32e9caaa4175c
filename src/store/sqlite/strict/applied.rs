//! How far each group has applied its log, which nearly every transaction changes for some groups.
//!
//! A row of the table `applied` is about a *block* of groups. Writing each block that has such a group
//! would mean writing nearly all of them each time. So a transaction writes one row, with the groups
//! that moved on *recently*, and their blocks only when that row is full.
//!
//! Promises: what the row of recent groups says of a group holds; of any other group, what its block
//! says.

use std::collections::BTreeMap;

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::bytes::{decode, encode};
use crate::protocol::id::Partition;
use crate::protocol::strict::entry::{Index, Term};
use crate::row::Damage;
use crate::strict::Group;

/// How many groups share a row at most: some hundred bytes, which cost less than a statement.
const BLOCK: u32 = 64;

/// The number of the row of recent groups, which is above that of every block.
const RECENT: u32 = u32::MAX;

/// How far a group has come.
#[derive(Clone, Copy, Debug)]
pub struct Reached {
    /// The last entry that it has applied,
    pub entry: (Index, Term),
    /// and its offset after that, which each entry with several writes raises. That in the group's own
    /// row holds if it is higher.
    pub offset: u64,
}

impl Reached {
    /// How far this group has come.
    pub fn of(group: &Group) -> Self {
        Reached { entry: group.state.applied, offset: group.state.offset }
    }
}

/// What a row holds, in the order of the groups.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Row {
    entries: Vec<(Partition, (Index, Term))>,
    /// A row may end before these, which then are 0.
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

/// The rows as they are to be written. Memory has all of them, since the groups lie all over it, and
/// looking at each would cost more than writing the row.
#[derive(Debug, Default)]
pub struct Progress {
    blocks: BTreeMap<u32, Row>,
    /// The groups whose blocks are behind on the disk.
    recent: Row,
}

impl Progress {
    /// How far a group has come; none if it has applied nothing.
    pub fn of(&self, group: Partition) -> Option<Reached> {
        let mut groups = self.blocks.get(&(group.0 / BLOCK))?.groups();
        groups.find_map(|(other, reached)| (other == group).then_some(reached))
    }

    fn set(&mut self, group: Partition, reached: Reached) {
        let block = self.blocks.entry(group.0 / BLOCK).or_default();
        block.set(group, reached);
    }

    /// Writes how far these groups have come.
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

/// Reads all rows.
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

/// How far a group has come in the snapshot of this connection; none if it has applied nothing.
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
