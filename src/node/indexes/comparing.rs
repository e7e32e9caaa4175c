//! Background task that verifies secondary indexes against their items and repairs mismatches.
//!
//! Entries diverge only through a bug, or when writes are lost in `kinfold cluster recover`, which
//! removes members.
//!
//! Guarantees: verification is read-only. The item's Raft leader repairs a mismatch from the item's
//! current state, so a false positive caused by an in-flight entry is harmless.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;

use super::building::rest;
use super::{about, at_once, chore, question, upkeep};
use crate::Node;
use crate::protocol::catalog::Table;
use crate::protocol::groups::{StrictItem, derivations};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::membership::Status;
use crate::protocol::message::Refusal;
use crate::protocol::scan::KeyRange;
use crate::protocol::strict::derived::Chore;
use crate::protocol::strict::derived::index::{Entry, Index, home};
use crate::protocol::strict::request::{Ask, Item, Part};

/// Interval between full verifications of all secondary indexes.
const EVERY: Duration = Duration::from_secs(24 * 3_600);
const FIRST: Duration = Duration::from_secs(3_600);
/// Interval between checks for a scheduled verification or a removed member.
const LOOK: Duration = Duration::from_secs(10);
/// After each page, verification sleeps for this multiple of the page's duration, to give clients
/// priority.
const REST: u32 = 2;

/// Verifies all indexes periodically and after a member is removed, until the node is dropped. Runs
/// only on the live node with the lowest id.
pub async fn compare(node: Weak<Node>) {
    let (mut due, mut removed) = (Instant::now() + FIRST, None);
    loop {
        let Some(node) = node.upgrade() else { return };
        let now = Some(node.removed_members());
        if std::mem::replace(&mut removed, now).is_some_and(|before| Some(before) != now) {
            due = Instant::now();
        }
        if Instant::now() >= due && node.is_first_up() {
            due = Instant::now() + EVERY;
            for table in node.tables().values() {
                if let Err(error) = node.compare_indexes(table).await {
                    tracing::warn!(table = %table.name, %error, "its indexes are compared later");
                    due = due.min(Instant::now() + FIRST);
                }
            }
        }
        drop(node);
        tokio::time::sleep(LOOK).await;
    }
}

impl Node {
    fn removed_members(&self) -> usize {
        let machine = self.machine.lock();
        let members = machine.membership().members();
        members.filter(|it| it.status == Status::Removed).count()
    }

    /// Verifies a table's complete indexes against its items, and returns the number of entries
    /// repaired.
    pub async fn compare_indexes(&self, table: &Table) -> Result<usize, Refusal> {
        let Some(derivation) = derivations::all(table) else {
            return Ok(0);
        };
        let mut mended = 0;
        for index in &derivation.indexes {
            if self.index_progress(table, index).await?.is_none() {
                for group in self.all_groups() {
                    mended += self.compare_group(table, index, group).await?;
                }
            }
        }
        if mended > 0 {
            tracing::info!(table = %table.name, mended, "entries of indexes were late or wrong");
        }
        self.remove_unused(table, &derivation).await?;
        Ok(mended)
    }

    /// Checks that each item in a Raft group has its index entry, and that each entry has its item.
    /// Returns the number of repairs.
    async fn compare_group(
        &self,
        table: &Table,
        index: &Index,
        group: Partition,
    ) -> Result<usize, Refusal> {
        let mut mended = 0;
        let ranges = [KeyRange::of_table(table.id), index.shelf.range(table.id)];
        for (range, are_items) in ranges.into_iter().zip([true, false]) {
            let mut left = Some(range);
            while let Some(range) = left {
                self.is_unchanged(table)?;
                let begun = Instant::now();
                let list =
                    about(table.id, group, upkeep(range.clone(), at_once(table), Part::Values));
                let listed = self.lists(vec![list]).await?.remove(0);
                left = rest(range, &listed);
                let mends = match are_items {
                    true => self.missing(table, index, group, &listed.items).await?,
                    false => self.stale(table, index, &listed.items).await?,
                };
                mended += self.ask_all(mends.into_iter(), Some).await?.len();
                if !listed.items.is_empty() {
                    tokio::time::sleep(begun.elapsed() * REST).await;
                }
            }
        }
        Ok(mended)
    }

    fn mend(
        &self,
        table: &Table,
        index: &Index,
        key: &ItemKey,
        stale: Option<ItemKey>,
    ) -> StrictItem {
        let index = index.shelf;
        self.about_item(table, key, chore(Chore::Mend { index, stale }))
    }

    /// Returns repair requests for the items whose index entries are missing or incorrect.
    async fn missing(
        &self,
        table: &Table,
        index: &Index,
        group: Partition,
        items: &[(ItemKey, Item)],
    ) -> Result<Vec<StrictItem>, Refusal> {
        let (mut gets, mut wanted) = (Vec::new(), Vec::new());
        for (key, item) in items {
            if let Ok(Some(entry)) = index.key(key, item) {
                let home = match index.is_within {
                    true => group,
                    false => home(&entry, self.partition_count()),
                };
                gets.push(question(home, entry, Ask::Get));
                wanted.push((key, index.value(key, item)));
            }
        }
        let found = self.gets(gets).await?.into_iter().zip(wanted);
        let wrong =
            found.filter(|(row, (_, value))| row.as_ref().is_none_or(|row| row.value != *value));
        Ok(wrong.map(|(_, (key, _))| self.mend(table, index, key, None)).collect())
    }

    /// Returns repair requests for the index entries whose items were deleted or no longer match.
    async fn stale(
        &self,
        table: &Table,
        index: &Index,
        rows: &[(ItemKey, Item)],
    ) -> Result<Vec<StrictItem>, Refusal> {
        let read =
            |(row, entry): &(ItemKey, Item)| Some((row.clone(), Entry::read(&entry.value)?.key));
        let entries: Vec<(ItemKey, ItemKey)> = rows.iter().filter_map(read).collect();
        let gets = entries.iter().map(|(_, key)| self.about_item(table, key, Ask::Get));
        let items = self.gets(gets.collect()).await?;
        let mut mends = Vec::new();
        for ((row, key), item) in entries.into_iter().zip(items) {
            let entry = item.and_then(|item| index.key(&key, &item).ok().flatten());
            if entry.as_ref() != Some(&row) {
                mends.push(self.mend(table, index, &key, Some(row)));
            }
        }
        Ok(mends)
    }
}
