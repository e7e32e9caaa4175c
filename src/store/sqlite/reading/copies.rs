//! Reads a Raft group's items and deduplication table in pages, for snapshot transfer.
//!
//! Guarantees: a page is at least as recent as the group state it carries, and no more recent than
//! the log index it reports. An unreadable item causes an error and is never treated as absent.

use std::ops::ControlFlow;

use super::walk::{Found, Walk};
use crate::protocol::effect::{StoreError, StoreReply, Stored};
use crate::protocol::id::ItemKey;
use crate::protocol::scan::KeyRange;
use crate::protocol::strict::request::{Listed, Listing, Part};
use crate::protocol::strict::storage::{Mark, Page, State, StrictReply};
use crate::sqlite::strict::{bytes, logs, notes};
use crate::strict::unknown;

/// Maximum number of items per snapshot page. Reading them takes a few milliseconds; a longer read
/// transaction would delay WAL checkpoints.
const MAX_ITEMS: u32 = 1_000;
/// Maximum row bytes checked for corruption per request, so that the read transaction does not
/// delay WAL checkpoints.
const MAX_BYTES: usize = 4 << 20;

impl Walk<'_> {
    /// Reads the Raft group's current applied state.
    fn state(&self) -> rusqlite::Result<Result<State, StoreError>> {
        let _snapshot = self.connection.unchecked_transaction()?;
        let state = logs::state(self.connection, self.partition)?;
        Ok(state.and_then(|state| state.ok_or_else(|| unknown(self.partition))))
    }

    /// Reads the snapshot page that starts at `from`: items first, then deduplicated responses,
    /// then change records.
    pub fn page(&mut self, from: &Mark, max_bytes: usize) -> rusqlite::Result<Stored> {
        let state = match self.state()? {
            Ok(state) => state,
            Err(error) => return Ok(Err(error)),
        };
        let mut page = Page {
            state,
            items: Vec::new(),
            answers: Vec::new(),
            notes: Vec::new(),
            next: None,
            until: 0,
        };
        let read = match from {
            Mark::Items { .. } => self.add_items(from, max_bytes, &mut page)?,
            Mark::State => Ok(()),
            Mark::Answers { after } if notes::is_place(*after) => {
                let followed = &page.state.followed;
                let (noted, next) = notes::page(self.connection, self.partition, followed, *after)?;
                page.notes = noted;
                page.next = next.map(|after| Mark::Answers { after });
                Ok(())
            }
            Mark::Answers { after } => self.add_answers(*after, max_bytes, &mut page)?,
        };
        Ok(match (read, self.state()?) {
            (Err(error), _) | (_, Err(error)) => Err(error),
            (Ok(()), Ok(state)) => {
                page.until = state.applied.0;
                Ok(StoreReply::Strict(StrictReply::Page(Box::new(page))))
            }
        })
    }

    fn add_items(
        &mut self,
        from: &Mark,
        max_bytes: usize,
        page: &mut Page,
    ) -> rusqlite::Result<Result<(), StoreError>> {
        let Mark::Items { after } = from else {
            return Ok(Ok(()));
        };
        // Items deleted concurrently are omitted from the page, but count toward its limit.
        let listing = Listing {
            range: KeyRange::after(after.as_ref()),
            reverse: false,
            limit: MAX_ITEMS,
            max_bytes: u32::try_from(max_bytes).unwrap_or(u32::MAX),
            part: Part::States,
            background: true,
        };
        let Listed { items, reached } = match self.items(&listing)? {
            Ok(listed) => listed,
            Err(error) => return Ok(Err(error)),
        };
        page.items = items;
        page.next = Some(match reached {
            None => Mark::Answers { after: 0 },
            after => Mark::Items { after },
        });
        Ok(Ok(()))
    }

    fn add_answers(
        &mut self,
        after: u128,
        max_bytes: usize,
        page: &mut Page,
    ) -> rusqlite::Result<Result<(), StoreError>> {
        let after = i64::try_from(after).unwrap_or(i64::MAX);
        let known = &self.shared.answers;
        let read = known.page(self.connection, self.partition, after, max_bytes)?;
        Ok(read.map(|(answers, next)| {
            page.answers = answers;
            let next = next.map(|after| u128::from(after.cast_unsigned()));
            let next = next.or_else(|| notes::first_place(&page.state.followed));
            page.next = next.map(|after| Mark::Answers { after });
        }))
    }

    /// Checks one batch of rows following `after`, and returns the corrupt keys and the key at
    /// which to resume.
    pub fn damaged(&mut self, after: Option<&ItemKey>) -> rusqlite::Result<StoreReply> {
        let (mut keys, mut seen, mut size, mut last) = (Vec::new(), 0, 0, None);
        let range = KeyRange::after(after);
        let limit = MAX_ITEMS as usize;
        let is_done = self.entries(&range, false, limit, |walk, spot, key| {
            if seen >= limit || size >= MAX_BYTES {
                return Ok(ControlFlow::Break(()));
            }
            seen += 1;
            let found = walk.at(spot, &key, |row| {
                size += row.len();
                match bytes::decode_item(&key, row) {
                    // A row written by a newer release is not corrupt.
                    Err(damage) if !damage.is_newer() => Err(damage),
                    _ => Ok(()),
                }
            })?;
            if let Found::Damaged = found {
                keys.push(key.clone());
            }
            last = Some(key);
            Ok(ControlFlow::Continue(()))
        })?;
        let reached = last.filter(|_| !is_done);
        Ok(StoreReply::Strict(StrictReply::Damaged { keys, reached }))
    }

    /// Returns the first `limit` item keys of the Raft group.
    pub fn keys(&mut self, limit: usize) -> rusqlite::Result<StoreReply> {
        let mut keys = Vec::new();
        self.entries(&KeyRange::default(), false, limit, |_, _, key| {
            if keys.len() >= limit {
                return Ok(ControlFlow::Break(()));
            }
            keys.push(key);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(StoreReply::Strict(StrictReply::Keys(keys)))
    }
}
