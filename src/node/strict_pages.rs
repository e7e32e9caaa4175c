//! Scans strict tables and returns pages in the same format as for eventual tables.
//!
//! Guarantees: a page's items for one partition key form a linearizable snapshot. If a partition
//! cannot be read, the request fails instead of omitting items. A full-table scan queries several
//! partition leaders in parallel, and increases the fan-out while partitions are sparse.

use std::sync::{Arc, mpsc};

use super::Node;
use crate::protocol::catalog::Table;
use crate::protocol::effect::{GuestReply, Page, PageAsk, PageItem, Place, StoreError};
use crate::protocol::groups::{StrictItem, forms};
use crate::protocol::id::{ItemKey, NodeId, Partition, TableId};
use crate::protocol::message::{Refusal, Response, ValueResponse};
use crate::protocol::siblings::SiblingSet;
use crate::protocol::strict::request::{
    Ask, Item, Listed, Listing, Part, Refusal as StrictRefusal, Response as Told, size_bytes,
};
use crate::protocol::told;

/// Approximate size limit of a page, the same as for eventual tables. The last item may exceed it.
pub(super) const MAX_PAGE_BYTES: u32 = 4 << 20;
/// Maximum number of partitions queried in parallel. They share the page's size limit equally.
const MAX_TOGETHER: u32 = 64;
/// Time after which a non-empty page is returned even if it is not full, so that the client sees
/// progress.
const MAX_PAGE_MS: u64 = 1_000;

/// Accumulates the results of partition scans into one page.
struct Making {
    ask: PageAsk,
    items: Vec<PageItem>,
    bytes: usize,
    rows: u64,
    place: Place,
}

/// Whether a page is complete after adding a partition's results.
enum Next {
    /// The page is not full, or it is not known yet whether more items follow.
    More,
    Enough(Option<Place>),
}

impl Node {
    /// Returns the table with this id, or `None` if it does not exist or is not strict.
    pub(super) fn strict_table(&self, id: TableId) -> Option<Arc<Table>> {
        let tables = self.tables();
        let mut strict = tables.values().filter(|table| table.definition.is_strict());
        strict.find(|table| table.id == id).cloned()
    }

    /// Scans one page of a strict table.
    pub(super) async fn strict_page(&self, table: &Table, ask: PageAsk) -> Result<Page, Refusal> {
        let begun_ms = self.ports.clock.now().monotonic_ms;
        let partitions = self.partition_count();
        let Some(last) = partitions.checked_sub(1) else {
            return Err(Refusal::NotReady("no layout is known yet".to_owned()));
        };
        let last = ask.last.0.min(last);
        // A single-partition page comes from one read, which keeps it a consistent snapshot.
        let is_one = ask.place.partition.0 == last;
        let mut making =
            Making { place: ask.place.clone(), items: Vec::new(), bytes: 0, rows: 0, ask };
        let mut together = 1;
        loop {
            let spent_ms = self.ports.clock.now().monotonic_ms - begun_ms;
            if spent_ms >= making.ask.timeout_ms {
                return Err(self.unmet());
            }
            let first = making.place.partition.0;
            let until = last.min(first.saturating_add(together - 1));
            let asks = (first..=until).map(|partition| {
                let left_ms = making.ask.timeout_ms - spent_ms;
                making.question(table, Partition(partition), together, left_ms)
            });
            let mut is_cut = false;
            for told in self.stricts(asks.collect()).await {
                let listed = match told {
                    Told::Listed(listed) => listed,
                    Told::Refused(refusal) => return Err(self.in_words_of_pages(refusal)),
                    other => unreachable!("a list is not answered by {other:?}"),
                };
                is_cut = listed.reached.is_some();
                if let Next::Enough(next) = making.take(listed) {
                    return Ok(making.page(next));
                }
                if is_cut {
                    break;
                }
            }
            let next = Some(making.place.clone()).filter(|place| place.partition.0 <= last);
            let spent_ms = self.ports.clock.now().monotonic_ms - begun_ms;
            let is_enough = making.bytes >= MAX_PAGE_BYTES as usize || spent_ms >= MAX_PAGE_MS;
            if next.is_none() || !making.items.is_empty() && (is_one || is_enough) {
                return Ok(making.page(next));
            }
            together = match is_cut {
                true => 1,
                false => (together * 4).min(MAX_TOGETHER),
            };
        }
    }

    /// Renders a data type's stored state as the value that clients see, or returns the module's
    /// error.
    pub async fn view(
        &self,
        table: &Table,
        key: &ItemKey,
        set: SiblingSet,
    ) -> Result<ValueResponse, String> {
        let (table, key, guests) = (table.clone(), key.clone(), self.ports.guests.clone());
        let shown = self.runtime.spawn_blocking(move || {
            told(&table, &key, set, |request| {
                let (answer, answered) = mpsc::channel();
                let done = move |reply, _| drop(answer.send(reply));
                guests.submit(request.clone(), Box::new(done));
                answered.recv().unwrap_or(GuestReply::Overloaded)
            })
        });
        match shown.await {
            Ok(Response::Value(value)) => Ok(value),
            Ok(Response::Siblings { reason, .. }) => Err(reason.unwrap_or_default()),
            Ok(_) => Err("it shows nothing".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns the rejection for a Raft group whose majority did not respond.
    fn unmet(&self) -> Refusal {
        let (copies, _) = self.strict_copies();
        Refusal::unmet(copies / 2 + 1, 0, false)
    }

    /// Converts a Raft group's rejection to the error type of scans and change feeds.
    pub(super) fn in_words_of_pages(&self, refusal: StrictRefusal) -> Refusal {
        match refusal {
            StrictRefusal::QuorumUnmet { .. } => self.unmet(),
            StrictRefusal::Overloaded => Refusal::Overloaded,
            StrictRefusal::NotReady(why) => Refusal::NotReady(why),
            StrictRefusal::ChangesGone => Refusal::ChangesGone,
            StrictRefusal::Storage(why) => Refusal::Storage(StoreError::Io(why)),
            other => Refusal::NotReady(other.to_string()),
        }
    }

    /// Returns the partition's Raft leader, or `None` if this node does not know it.
    pub fn strict_leader(&self, partition: Partition) -> Option<NodeId> {
        self.machine.lock().strict_leader(partition)
    }
}

impl Making {
    /// Builds the scan request for the unread part of a partition.
    fn question(
        &self,
        table: &Table,
        partition: Partition,
        together: u32,
        timeout_ms: u64,
    ) -> StrictItem {
        let ask = &self.ask;
        let after = self.place.after.as_ref();
        let after = after.filter(|_| partition == self.place.partition);
        let range = match after {
            Some(after) => ask.range.clone().beyond(after, ask.reverse),
            None => ask.range.clone(),
        };
        // If the page is full, still request one item, to find out whether more follow.
        let left = ask.limit.saturating_sub(self.items.len() as u32);
        let listing = Listing {
            range,
            reverse: ask.reverse,
            limit: left.max(1),
            max_bytes: MAX_PAGE_BYTES / together,
            part: match (ask.brief, ask.raw) {
                (true, _) => Part::Heads,
                (false, true) => Part::States,
                (false, false) => Part::Values,
            },
            background: ask.background,
        };
        StrictItem {
            partition,
            // Placeholder key: only its table id is used.
            key: ItemKey::new(table.id, &[0], None),
            ask: Ask::List(listing),
            attempt: None,
            timeout_ms,
        }
    }

    /// Adds a partition's results to the page and advances the cursor.
    fn take(&mut self, listed: Listed) -> Next {
        let partition = self.place.partition;
        for (key, item) in listed.items {
            if self.items.len() >= self.ask.limit as usize {
                return Next::Enough(Some(self.place.clone()));
            }
            self.rows += 1;
            let buckets = self.ask.buckets.as_ref();
            if buckets.is_none_or(|buckets| buckets.contain(&key)) {
                self.bytes += size_bytes(&key, &item);
                self.items.push(shown(&self.ask, key.clone(), item));
            }
            self.place.after = Some(key);
        }
        self.place = match listed.reached {
            Some(reached) => Place { partition, after: Some(reached) },
            None => Place { partition: Partition(partition.0 + 1), after: None },
        };
        let is_full = self.items.len() >= self.ask.limit as usize;
        match &self.place.after {
            // The page is full and this partition has more items.
            Some(_) if is_full => Next::Enough(Some(self.place.clone())),
            _ => Next::More,
        }
    }

    fn page(self, next: Option<Place>) -> Page {
        Page { items: self.items, next, rows: self.rows, from: None }
    }
}

/// Converts a strict-table item to the format used in scan pages.
pub(super) fn shown(ask: &PageAsk, key: ItemKey, item: Item) -> PageItem {
    let (written_at_us, set) = (item.written_us, forms::set(&item));
    PageItem {
        key,
        written_at_us,
        state: set.hash(),
        response: match ask.raw {
            true => Response::Siblings { set, reason: None, raw: true },
            false => Response::Value(forms::value(item)),
        },
        expired: false,
    }
}
