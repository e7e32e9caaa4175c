//! Secondary index queries on strict tables. The submodules backfill new indexes and verify
//! existing ones.
//!
//! Guarantees: an item returned with its value matches the queried fields. An index can be queried
//! only once its backfill is complete.

mod building;
mod comparing;

use std::collections::BTreeSet;
use std::sync::Mutex;

pub(crate) use self::building::build;
pub(crate) use self::comparing::compare;
use super::strict_pages::{MAX_PAGE_BYTES, shown};
use super::{Node, lock};
use crate::protocol::catalog::{MAX_INDEXES, MAX_TABLES, Table};
use crate::protocol::effect::{Page, PageAsk, PageItem, Place};
use crate::protocol::groups::StrictItem;
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::message::{Refusal, Response};
use crate::protocol::scan::KeyRange;
use crate::protocol::siblings::StateHash;
use crate::protocol::strict::derived::index::{Entry, Index};
use crate::protocol::strict::derived::{Chore, Shelf};
use crate::protocol::strict::request::{
    Ask, Item, Listed, Listing, Part, Response as Told, size_bytes,
};

/// Memory limit for one batch of item reads, assuming that every item has the table's maximum size.
const MAX_READ_BYTES: u64 = 128 << 20;
/// Maximum number of concurrent internal scans. Each uses a page's worth of the capacity shared
/// with client requests.
const LISTS: usize = 8;
/// Timeout of background requests for index maintenance.
const UPKEEP_MS: u64 = 10_000;

/// Cache of the secondary indexes whose backfill is known to be complete.
#[derive(Default)]
pub(crate) struct Complete(Mutex<BTreeSet<Shelf>>);

/// Returns the number of items to read per batch, based on the table's maximum value size.
fn at_once(table: &Table) -> usize {
    (MAX_READ_BYTES / table.definition.max_value_bytes.max(1)).clamp(1, 512) as usize
}

fn question(partition: Partition, key: ItemKey, ask: Ask) -> StrictItem {
    StrictItem { partition, key, ask, attempt: None, timeout_ms: UPKEEP_MS }
}

/// Builds a request to a Raft group that concerns an entire table rather than one item.
pub(crate) fn about(table: TableId, partition: Partition, ask: Ask) -> StrictItem {
    // Placeholder key: only its table id is used.
    question(partition, ItemKey::new(table, &[0], None), ask)
}

fn chore(chore: Chore) -> Ask {
    Ask::Chore(Box::new(chore))
}

/// Builds a low-priority range scan for background work.
pub(crate) fn upkeep(range: KeyRange, limit: usize, part: Part) -> Ask {
    Ask::List(Listing {
        range,
        reverse: false,
        limit: limit as u32,
        max_bytes: MAX_PAGE_BYTES,
        part,
        background: true,
    })
}

impl Node {
    /// Sends the requests concurrently and applies `extract` to each response. Fails with the first
    /// rejection.
    pub(crate) async fn ask_all<T>(
        &self,
        questions: impl Iterator<Item = StrictItem>,
        read: impl Fn(Told) -> Option<T>,
    ) -> Result<Vec<T>, Refusal> {
        let told = self.stricts(questions.collect()).await.into_iter();
        told.map(|told| match told {
            Told::Refused(refusal) => Err(self.in_words_of_pages(refusal)),
            told => read(told).ok_or(Refusal::Overloaded),
        })
        .collect()
    }

    pub(crate) async fn lists(&self, questions: Vec<StrictItem>) -> Result<Vec<Listed>, Refusal> {
        let read = |told| match told {
            Told::Listed(listed) => Some(listed),
            _ => None,
        };
        let mut questions = questions.into_iter();
        let mut lists = Vec::with_capacity(questions.len());
        while questions.len() > 0 {
            let turn: Vec<StrictItem> = questions.by_ref().take(LISTS).collect();
            lists.extend(self.ask_all(turn.into_iter(), read).await?);
        }
        Ok(lists)
    }

    async fn gets(&self, questions: Vec<StrictItem>) -> Result<Vec<Option<Item>>, Refusal> {
        let read = |told| match told {
            Told::Item(item) => Some(item),
            _ => None,
        };
        self.ask_all(questions.into_iter(), read).await
    }

    /// Makes the Raft groups apply the table's current index and history definitions, optionally
    /// marking the index `built` as complete. Returns each group's complete indexes.
    async fn adopt(
        &self,
        table: &Table,
        groups: Vec<Partition>,
        built: Option<Shelf>,
    ) -> Result<Vec<Vec<Shelf>>, Refusal> {
        let ask = |group| about(table.id, group, chore(Chore::Adopt { built }));
        let read = |told| match told {
            Told::Built(built) => Some(built),
            _ => None,
        };
        self.ask_all(groups.into_iter().map(ask), read).await
    }

    pub(crate) fn all_groups(&self) -> Vec<Partition> {
        (0..self.partition_count()).map(Partition).collect()
    }

    /// Builds a request for an item, addressed to the partition that stores its key.
    fn about_item(&self, table: &Table, key: &ItemKey, ask: Ask) -> StrictItem {
        let (_, partition_key, _) = key.parts();
        question(self.partition(&table.name, &partition_key), key.clone(), ask)
    }

    /// Returns the number of partitions in which the index is backfilled, or `None` if it is
    /// complete in all of them.
    pub async fn index_progress(
        &self,
        table: &Table,
        index: &Index,
    ) -> Result<Option<u32>, Refusal> {
        if index.is_born_with_table || lock(&self.complete.0).contains(&index.shelf) {
            return Ok(None);
        }
        let groups = self.adopt(table, self.all_groups(), None).await?;
        let built = groups.iter().filter(|built| built.contains(&index.shelf));
        let built = built.count();
        if built < groups.len() || built == 0 {
            return Ok(Some(built as u32));
        }
        let mut complete = lock(&self.complete.0);
        if complete.len() >= MAX_TABLES * MAX_INDEXES {
            // A full cache must contain dropped indexes, so clear it to bound its size.
            complete.clear();
        }
        complete.insert(index.shelf);
        Ok(None)
    }

    /// Scans a range of a secondary index in one partition, and returns a page of the matching
    /// items.
    pub async fn index_page(
        &self,
        table: &Table,
        index: &Index,
        ask: PageAsk,
    ) -> Result<Page, Refusal> {
        let (partition, timeout_ms) = (ask.place.partition, ask.timeout_ms);
        let in_time = |question| StrictItem { timeout_ms, ..question };
        let rest = |range: KeyRange, key| range.beyond(key, ask.reverse);
        let listing = Listing {
            range: ask.place.after.iter().fold(ask.range.clone(), rest),
            reverse: ask.reverse,
            limit: ask.limit,
            max_bytes: MAX_PAGE_BYTES,
            part: Part::Values,
            background: ask.background,
        };
        let list = in_time(about(table.id, partition, Ask::List(listing)));
        let Listed { items: rows, mut reached } = self.lists(vec![list]).await?.remove(0);
        let read = |(row, entry): (ItemKey, Item)| Some((row, Entry::read(&entry.value)?));
        let entries: Vec<(ItemKey, Entry)> = rows.into_iter().filter_map(read).collect();
        let (mut items, mut bytes) = (Vec::new(), 0);
        'page: for entries in entries.chunks(at_once(table)) {
            let is_read = |entry: &Entry| entry.item.is_none() && !ask.brief;
            let lacking = entries.iter().filter(|(_, entry)| is_read(entry));
            let gets =
                lacking.map(|(_, entry)| in_time(self.about_item(table, &entry.key, Ask::Get)));
            let mut got = self.gets(gets.collect()).await?.into_iter();
            for (row, entry) in entries {
                let item = match is_read(entry) {
                    true => got.next().flatten(),
                    false => entry.item.clone(),
                };
                // Recheck the index key: the item may have changed since the entry was read, or the
                // entry's deletion may be in flight.
                let is_its = |item: &Item| {
                    index.key(&entry.key, item).is_ok_and(|it| it.as_ref() == Some(row))
                };
                match item {
                    Some(item) if !is_read(entry) || is_its(&item) => {
                        bytes += size_bytes(row, &item);
                        items.push(shown(&ask, entry.key.clone(), item));
                    }
                    None if ask.brief => items.push(key_alone(entry.key.clone())),
                    _ => {}
                }
                if bytes >= MAX_PAGE_BYTES as usize {
                    reached = Some(row.clone());
                    break 'page;
                }
            }
        }
        Ok(Page {
            items,
            next: reached.map(|key| Place { partition, after: Some(key) }),
            rows: entries.len() as u64,
            from: None,
        })
    }
}

/// Returns a page item that carries only a key.
fn key_alone(key: ItemKey) -> PageItem {
    PageItem {
        key,
        written_at_us: 0,
        state: StateHash::OF_NOTHING,
        response: Response::Absent { context: None },
        expired: false,
    }
}
