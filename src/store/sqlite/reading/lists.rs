//! Range scans and change feed reads for strict tables.
//!
//! Guarantees: a scan is a consistent snapshot, except for rows inserted or deleted while it runs,
//! which the Raft group tracks itself. An unreadable item causes an error and is never treated as
//! absent.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::walk::{Found, Walk};
use crate::protocol::effect::{StoreError, StoreReply, Stored};
use crate::protocol::id::{ItemKey, TableId};
use crate::protocol::strict::request::{
    Changed, Followed, Left, Listed, Listing, Version, size_bytes,
};
use crate::protocol::strict::storage::{Fate, Note, StrictReply};
use crate::sqlite::strict::{bytes, logs, notes};
use crate::strict::unknown;

/// Maximum number of change records scanned per response, including superseded ones.
const MAX_NOTES: u32 = 4_096;

impl Walk<'_> {
    /// Executes a range scan of a strict table and wraps the page in a store reply.
    pub fn list(&mut self, listing: &Listing) -> rusqlite::Result<Stored> {
        let listed = self.items(listing)?;
        Ok(listed.map(|listed| StoreReply::Strict(StrictReply::Listed(listed))))
    }

    /// Reads one page of strict-table items, for a range scan or a snapshot transfer.
    pub fn items(&mut self, listing: &Listing) -> rusqlite::Result<Result<Listed, StoreError>> {
        let limit = listing.limit as usize;
        let (mut items, mut seen, mut size, mut last) = (Vec::new(), 0, 0, None);
        let mut damaged = None;
        let is_done = self.entries(&listing.range, listing.reverse, limit, |walk, spot, key| {
            if seen >= limit || size >= listing.max_bytes as usize {
                return Ok(ControlFlow::Break(()));
            }
            seen += 1;
            match walk.at(spot, &key, |row| bytes::decode_item(&key, row))? {
                Found::Row(item) => {
                    let item = listing.part.of(item);
                    size += size_bytes(&key, &item);
                    items.push((key.clone(), item));
                }
                Found::Gone => {}
                Found::Damaged => {
                    damaged = Some(key);
                    return Ok(ControlFlow::Break(()));
                }
            }
            last = Some(key);
            Ok(ControlFlow::Continue(()))
        })?;
        if let Some(key) = damaged {
            return Ok(Err(StoreError::Corrupt(format!("{key:?}"))));
        }
        let reached = last.filter(|_| !is_done);
        Ok(Ok(Listed { items, reached }))
    }

    /// Reads one page of a strict table's change feed. The reply holds `None` if the changes after
    /// the cursor are no longer retained.
    pub fn changes(
        &mut self,
        (table, after): (TableId, Option<Version>),
        (limit, max_bytes): (u32, u32),
    ) -> rusqlite::Result<Stored> {
        let snapshot = self.connection.unchecked_transaction()?;
        let state = match logs::state(self.connection, self.partition)? {
            Ok(Some(state)) => state,
            Ok(None) => return Ok(Err(unknown(self.partition))),
            Err(error) => return Ok(Err(error)),
        };
        // The table may be missing here if the log entry that enables its change feed has not been
        // applied yet.
        let first = state.followed.get(&table).copied();
        if after.is_some_and(|after| first.is_some_and(|first| after < first)) {
            return Ok(Ok(StoreReply::Strict(StrictReply::Changes(None))));
        }
        let after = after.or(first).unwrap_or_default();
        let place = (table, after);
        let (noted, is_whole) = notes::read(self.connection, self.partition, place, MAX_NOTES)?;
        // Items are read in their current state. One that has changed again is returned with its
        // later change record.
        drop(snapshot);
        let applied = Version(state.applied.0 + state.offset);
        let mut told = Followed { changes: Vec::new(), reached: after, done: is_whole };
        let last: BTreeMap<&ItemKey, Version> =
            noted.iter().map(|note| (&note.key, note.at)).collect();
        let mut size = 0;
        for note in &noted {
            if last[&note.key] == note.at {
                let is_full = told.changes.len() >= limit as usize || size >= max_bytes as usize;
                if is_full && !told.changes.is_empty() {
                    told.done = false;
                    return Ok(Ok(StoreReply::Strict(StrictReply::Changes(Some(told)))));
                }
                match self.left(note) {
                    Ok(None) => {}
                    Ok(Some(changed)) => {
                        size += changed.size_bytes();
                        told.changes.push(changed);
                    }
                    Err(error) => return Ok(Err(error)),
                }
            }
            told.reached = note.at;
        }
        if is_whole {
            told.reached = told.reached.max(applied);
        }
        Ok(Ok(StoreReply::Strict(StrictReply::Changes(Some(told)))))
    }

    /// Joins a change record with its item. Returns `None` if a later change has superseded the
    /// record.
    fn left(&self, note: &Note) -> Result<Option<Changed>, StoreError> {
        let place = self.unfiled().place(self.partition, &note.key);
        let item = (self.partition, &note.key, place);
        let item = self.shared.read_row(self.connection, item, bytes::decode_item)?;
        let left = match (note.fate, item) {
            (Fate::Lives(version), Some(item)) if item.version == version => {
                Left::Item(Box::new(item))
            }
            (Fate::Deleted, None) => Left::Nothing,
            (Fate::Ended, None) => Left::Ended,
            _ => return Ok(None),
        };
        Ok(Some(Changed { key: note.key.clone(), at: note.at, at_us: note.at_us, left }))
    }
}
