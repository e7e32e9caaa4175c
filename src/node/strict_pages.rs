//! Pages of strict tables, in the form of those of eventual ones.
//!
//! Promises: what a page has of one partition key is as it was at one moment, between question and
//! answer; a page that cannot be made is refused, never shortened. A page of a whole table asks the
//! leaders of several partitions at once, the more of them the less they have.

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

/// About how many bytes of items a page holds, as in eventual tables. The last item may exceed it.
pub(super) const MAX_PAGE_BYTES: u32 = 4 << 20;
/// How many partitions are asked at a time at most: each answer may have its share of a page.
const MAX_TOGETHER: u32 = 64;
/// How long the node goes on with a page that has something, so that the client sees progress.
const MAX_PAGE_MS: u64 = 1_000;

/// A page that is being made.
struct Making {
    ask: PageAsk,
    items: Vec<PageItem>,
    bytes: usize,
    rows: u64,
    place: Place,
}

/// What comes after a part of a page.
enum Next {
    /// There is room for more, or it is not known yet whether more follows.
    More,
    Enough(Option<Place>),
}

impl Node {
    /// The table with this id, if it is a strict one.
    pub(super) fn strict_table(&self, id: TableId) -> Option<Arc<Table>> {
        let tables = self.tables();
        let mut strict = tables.values().filter(|table| table.definition.is_strict());
        strict.find(|table| table.id == id).cloned()
    }

    /// Makes a page of a strict table.
    pub(super) async fn strict_page(&self, table: &Table, ask: PageAsk) -> Result<Page, Refusal> {
        let begun_ms = self.ports.clock.now().monotonic_ms;
        let partitions = self.partition_count();
        let Some(last) = partitions.checked_sub(1) else {
            return Err(Refusal::NotReady("no layout is known yet".to_owned()));
        };
        let last = ask.last.0.min(last);
        // All of one partition is read at once, or with the next page.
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

    /// What clients see of a data type's item, or why the module does not show it.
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

    /// Too few nodes answered.
    fn unmet(&self) -> Refusal {
        let (copies, _) = self.strict_copies();
        Refusal::unmet(copies / 2 + 1, 0, false)
    }

    /// A refusal of a group, as readers of several items know it.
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

    /// The node that leads a partition of strict tables, as far as this one knows.
    pub fn strict_leader(&self, partition: Partition) -> Option<NodeId> {
        self.machine.lock().strict_leader(partition)
    }
}

impl Making {
    /// The question for the rest of a partition.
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
        // A full page asks for one more item, to know whether anything follows.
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
            // Any key of the table does.
            key: ItemKey::new(table.id, &[0], None),
            ask: Ask::List(listing),
            attempt: None,
            timeout_ms,
        }
    }

    /// Takes what a partition has.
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
            // The list said that more follows here.
            Some(_) if is_full => Next::Enough(Some(self.place.clone())),
            _ => Next::More,
        }
    }

    fn page(self, next: Option<Place>) -> Page {
        Page { items: self.items, next, rows: self.rows, from: None }
    }
}

/// An item as pages have it.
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
