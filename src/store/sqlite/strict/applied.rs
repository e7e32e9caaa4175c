//! How far each group has applied its log, which nearly every transaction changes for some groups.
//!
//! A row of the table `applied` is about a *block* of groups. Writing each block that has such a group
//! would mean writing nearly all of them each time. So a transaction writes one row, with the groups
//! that moved on *recently*, and their blocks only when that row is full.
//!
//! Promises: what the row of recent groups says of a group holds; of any other group, what its block
//! says.

use std::collections::{BTreeMap, BTreeSet};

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
#[derive(Clone, Copy, Default)]
pub struct Reached {
    /// The last entry that it has applied,
    pub entry: (Index, Term),
    /// and its offset after that, which each entry with several writes raises. Without one, that in
    /// the group's own row holds.
    pub offset: Option<u64>,
}

impl Reached {
    /// How far this group has come.
    pub fn of(group: &Group) -> Self {
        Reached {
            entry: group.applied,
            offset: Some(group.offset),
        }
    }
}

/// What a row holds.
#[derive(Default, Serialize, Deserialize)]
struct Row {
    entries: Vec<(Partition, (Index, Term))>,
    /// In the same order. A row may end before these.
    offsets: Vec<u64>,
}

impl Row {
    fn decode(number: u32, bytes: &[u8]) -> Result<Self, Damage> {
        let about = number.to_le_bytes();
        decode(&about, bytes).or_else(|_| {
            let (entries, offsets) = (decode(&about, bytes)?, Vec::new());
            Ok(Row { entries, offsets })
        })
    }

    fn groups(&self) -> impl Iterator<Item = (Partition, Reached)> {
        let entries = self.entries.iter().enumerate();
        entries.map(|(at, &(group, entry))| {
            let offset = self.offsets.get(at).copied();
            (group, Reached { entry, offset })
        })
    }
}

/// The groups whose blocks are behind.
#[derive(Debug, Default)]
pub struct Recent(BTreeSet<Partition>);

impl Recent {
    /// Writes how far the groups in `moved` have come. `reached` says that of every group of the file.
    pub fn note(
        &mut self,
        connection: &Connection,
        moved: BTreeSet<Partition>,
        reached: impl Fn(Partition) -> Option<Reached>,
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<()> {
        let mut insert = connection
            .prepare_cached("INSERT OR REPLACE INTO applied(block, places) VALUES(?1, ?2)")?;
        let mut write = |number: u32, groups: &mut dyn Iterator<Item = Partition>| {
            let mut row = Row::default();
            for (group, reached) in groups.filter_map(|group| Some((group, reached(group)?))) {
                row.entries.push((group, reached.entry));
                row.offsets.extend(reached.offset);
            }
            encode(&number.to_le_bytes(), &row, buffer);
            insert.execute((number, &buffer[..])).map(drop)
        };
        self.0.extend(moved);
        if self.0.len() > BLOCK as usize {
            let behind = std::mem::take(&mut self.0).into_iter();
            for block in behind.map(|group| group.0 / BLOCK).collect::<BTreeSet<_>>() {
                let mut groups = (0..BLOCK).map(|at| Partition(block * BLOCK + at));
                write(block, &mut groups)?;
            }
        }
        write(RECENT, &mut self.0.iter().copied())
    }
}

/// How far each group has come that has applied anything, and which are recent.
type Loaded = (BTreeMap<Partition, Reached>, Recent);

/// Reads all rows.
pub fn load(connection: &Connection) -> rusqlite::Result<Result<Loaded, Damage>> {
    let (mut reached, mut recent) = Loaded::default();
    let mut select = connection.prepare("SELECT block, places FROM applied ORDER BY block")?;
    let mut rows = select.query([])?;
    while let Some(found) = rows.next()? {
        let number = found.get(0)?;
        let row = match Row::decode(number, found.get_ref(1)?.as_blob()?) {
            Ok(row) => row,
            Err(damage) => return Ok(Err(damage)),
        };
        reached.extend(row.groups());
        if number == RECENT {
            recent.0.extend(row.groups().map(|(group, _)| group));
        }
    }
    Ok(Ok((reached, recent)))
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
