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

use kinfold_causality::id::Partition;
use kinfold_strict::entry::{Index, Term};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::encoding::{decode, encode};
use crate::row::RowDecodeError;
use crate::strict::GroupRecord;

/// Number of Raft groups whose applied indexes share one SQLite row. Rewriting a few hundred bytes
/// costs less than running another statement.
const GROUPS_PER_BLOCK: u32 = 64;

/// Id of the row that holds the recently changed applied indexes. Sorts after all other rows, so
/// its entries take precedence when loading.
const RECENT_ROW_ID: u32 = u32::MAX;

/// A Raft group's last applied log entry, and the offset between its log indexes and item versions.
#[derive(Clone, Copy, Debug)]
pub struct AppliedPosition {
    /// Index and term of the last applied log entry.
    pub last_applied: (Index, Term),
    /// Item version minus Raft log index. Grows whenever one log entry contains several writes. The
    /// group's metadata row also stores this offset, and the higher value wins.
    pub version_offset: u64,
}

impl AppliedPosition {
    /// Returns the Raft group's current applied position.
    pub fn from_group(group: &GroupRecord) -> Self {
        AppliedPosition {
            last_applied: group.state.applied,
            version_offset: group.state.version_offset,
        }
    }
}

/// One row of the `applied` table: the applied positions of several Raft groups, sorted by group.
#[derive(Debug, Default, Serialize, Deserialize)]
struct AppliedIndexRow {
    entries: Vec<(Partition, (Index, Term))>,
    /// For each Raft group in `entries`: the item version minus the log index. Defaults to 0 in
    /// rows that omit this field.
    offsets: Vec<u64>,
}

impl AppliedIndexRow {
    fn decode(row_id: u32, bytes: &[u8]) -> Result<Self, RowDecodeError> {
        let checksum_context = row_id.to_le_bytes();
        decode(&checksum_context, bytes).or_else(|_| {
            let entries: Vec<_> = decode(&checksum_context, bytes)?;
            let offsets = vec![0; entries.len()];
            Ok(AppliedIndexRow { entries, offsets })
        })
    }

    fn groups(&self) -> impl Iterator<Item = (Partition, AppliedPosition)> {
        let groups = self.entries.iter().zip(&self.offsets);
        groups.map(|(&(group, last_applied), &version_offset)| {
            (group, AppliedPosition { last_applied, version_offset })
        })
    }

    fn set(
        &mut self,
        group: Partition,
        AppliedPosition { last_applied, version_offset }: AppliedPosition,
    ) {
        match self.entries.binary_search_by_key(&group, |(entry_group, _)| *entry_group) {
            Ok(index) => {
                (self.entries[index].1, self.offsets[index]) = (last_applied, version_offset)
            }
            Err(index) => {
                self.entries.insert(index, (group, last_applied));
                self.offsets.insert(index, version_offset);
            }
        }
    }
}

/// In-memory copy of the `applied` table. Collecting the positions from the individual groups would
/// cost more in CPU cache misses than writing the row.
#[derive(Debug, Default)]
pub struct AppliedIndexTable {
    blocks: BTreeMap<u32, AppliedIndexRow>,
    /// The recently advanced applied indexes. These are persisted in one shared row until that row
    /// fills up and is flushed to the rows in `blocks`.
    recent_positions: AppliedIndexRow,
}

impl AppliedIndexTable {
    /// Returns a Raft group's applied position, or `None` if it has not applied any entry.
    pub fn get(&self, group: Partition) -> Option<AppliedPosition> {
        let mut groups = self.blocks.get(&(group.0 / GROUPS_PER_BLOCK))?.groups();
        groups.find_map(|(other_group, position)| (other_group == group).then_some(position))
    }

    fn set(&mut self, group: Partition, position: AppliedPosition) {
        let block = self.blocks.entry(group.0 / GROUPS_PER_BLOCK).or_default();
        block.set(group, position);
    }

    /// Persists the new applied positions of the given Raft groups.
    pub fn persist(
        &mut self,
        connection: &Connection,
        new_positions: &[(Partition, AppliedPosition)],
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<()> {
        let mut insert = connection
            .prepare_cached("INSERT OR REPLACE INTO applied(block, places) VALUES(?1, ?2)")?;
        let mut write_row = |row_id: u32, row: &AppliedIndexRow| {
            encode(&row_id.to_le_bytes(), row, buffer);
            insert.execute((row_id, &buffer[..])).map(drop)
        };
        for &(group, position) in new_positions {
            self.set(group, position);
            self.recent_positions.set(group, position);
        }
        if self.recent_positions.entries.len() > GROUPS_PER_BLOCK as usize {
            let unflushed_entries = std::mem::take(&mut self.recent_positions).entries;
            let mut dirty_block_ids: Vec<u32> =
                unflushed_entries.iter().map(|(group, _)| group.0 / GROUPS_PER_BLOCK).collect();
            dirty_block_ids.dedup();
            for block in dirty_block_ids {
                write_row(block, &self.blocks[&block])?;
            }
        }
        write_row(RECENT_ROW_ID, &self.recent_positions)
    }
}

/// Loads the applied positions of all Raft groups.
pub fn load(
    connection: &Connection,
) -> rusqlite::Result<Result<AppliedIndexTable, RowDecodeError>> {
    let mut table = AppliedIndexTable::default();
    let mut select = connection.prepare("SELECT block, places FROM applied ORDER BY block")?;
    let mut rows = select.query([])?;
    while let Some(sql_row) = rows.next()? {
        let row_id = sql_row.get(0)?;
        let row = match AppliedIndexRow::decode(row_id, sql_row.get_ref(1)?.as_blob()?) {
            Ok(row) => row,
            Err(corruption) => return Ok(Err(corruption)),
        };
        for (group, position) in row.groups() {
            table.set(group, position);
        }
        if row_id == RECENT_ROW_ID {
            table.recent_positions = row;
        }
    }
    Ok(Ok(table))
}

/// Reads a Raft group's applied position from the connection's snapshot. Returns `None` if it has
/// not applied any entry.
pub fn read(
    connection: &Connection,
    group: Partition,
) -> rusqlite::Result<Result<Option<AppliedPosition>, RowDecodeError>> {
    let mut select = connection.prepare_cached("SELECT places FROM applied WHERE block = ?1")?;
    for row_id in [RECENT_ROW_ID, group.0 / GROUPS_PER_BLOCK] {
        let mut rows = select.query([row_id])?;
        let Some(sql_row) = rows.next()? else { continue };
        let row = match AppliedIndexRow::decode(row_id, sql_row.get_ref(0)?.as_blob()?) {
            Ok(row) => row,
            Err(corruption) => return Ok(Err(corruption)),
        };
        if let Some((_, position)) = row.groups().find(|(other_group, _)| *other_group == group) {
            return Ok(Ok(Some(position)));
        }
    }
    Ok(Ok(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_row_without_offsets() {
        let mut bytes = Vec::new();
        let entries: Vec<(Partition, (Index, Term))> = vec![(Partition(3), (7, 2))];
        encode(&0_u32.to_le_bytes(), &entries, &mut bytes);
        let row = AppliedIndexRow::decode(0, &bytes).expect("decode row");
        assert_eq!((row.entries, row.offsets), (entries, vec![0]));
    }
}
