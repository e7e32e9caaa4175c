//! Reads one page of a table or an index, for `Query`, `Scan` and `SELECT`.
//!
//! An index holds the keys of its items, which are then read themselves. So an item is always shown as it is,
//! and one whose entry is out of date is left out.
//!
//! Promises: items come in one order, in which each has a place that follows from its key attributes alone, so
//! a page can go on after any key; a page ends after its limit, or 1 MB, or [`MAX_PAGE`].

use std::ops::{Bound, RangeInclusive};
use std::time::Duration;

use kinfold_attributes::schema::{Index, Keys, partition_key, sort_key};
use kinfold_attributes::{Attributes, Value, json, size_of_item};
use kinfold_node::Node;
use kinfold_protocol::groups::derivations;
use kinfold_protocol::id::{ItemKey, Position};
use kinfold_protocol::range::{KeyRange, SortKeys};
use kinfold_protocol::strict::derived::field::Field;
use kinfold_protocol::strict::derived::index::{self as kept, Entry, Lookup};
use kinfold_protocol::strict::request::{Ask, Item, Listed, Listing, Part, Response, Version};

use tokio::time::Instant;

use crate::context::{Known, question, refused};
use crate::error::{self, Result};
use crate::keys::{Place, check_length, only};
use crate::reads::{attributes, found};

/// After how many bytes of items a page ends.
pub const MAX_BYTES: usize = 1 << 20;
/// After how long a page ends that has read something, so that the client's own timeout does not.
const MAX_PAGE: Duration = Duration::from_secs(2);
/// How many bytes of rows are asked for at a time, of all partitions together: about a page, as JSON.
const ROUND_BYTES: u32 = 2 << 20;
/// How many partitions are asked at a time at most, while they turn out to have little.
const MAX_TOGETHER: u32 = 64;
/// How many items of an index are read at a time: 25 MB, if each is as large as it can be.
const AT_ONCE: usize = 64;
/// In how many steps the ring is cut into segments.
const STEPS: u32 = 1 << 31;

/// A table, or one of its indexes.
#[derive(Clone, Debug)]
pub struct Source {
    pub table: Known,
    /// The index as the schema has it, and as nodes keep it.
    index: Option<(Index, kept::Index)>,
}

/// Which items of one partition key are wanted.
#[derive(Clone, Debug)]
pub struct Wanted {
    pub partition: Value,
    pub prefix: Option<Value>,
    pub low: Bound<Value>,
    pub high: Bound<Value>,
}

/// What is to be read.
#[derive(Clone, Debug)]
pub struct Reading<'s> {
    source: &'s Source,
    partitions: RangeInclusive<u32>,
    range: KeyRange,
    /// The row in the first partition after which it begins.
    after: Option<ItemKey>,
    /// Which of how many segments.
    segment: Option<(u64, u64)>,
    pub reverse: bool,
    pub limit: usize,
    /// Whether an index gives whole items, and not only what it shows of them.
    pub is_whole: bool,
    /// Whether the requests of clients go before it.
    pub background: bool,
}

#[derive(Debug, Default)]
pub struct Page {
    /// Each with the time at which it ends.
    pub items: Vec<(Attributes, Option<u64>)>,
    pub bytes: usize,
    /// The key attributes of the last item that was read.
    pub last: Option<Attributes>,
    /// Whether it ended before the end of what is to be read.
    pub is_cut: bool,
}

impl Wanted {
    /// All items of a partition key.
    pub fn all(partition: Value) -> Self {
        Wanted { partition, prefix: None, low: Bound::Unbounded, high: Bound::Unbounded }
    }

    /// The first sort key, and the one before which they end. `next` gives what comes right after one.
    fn limits<T>(
        &self,
        key: impl Fn(&Value) -> Option<T>,
        next: impl Fn(T) -> T,
    ) -> [Option<T>; 2] {
        [(&self.low, false), (&self.high, true)].map(|(bound, is_high)| match (bound, is_high) {
            (Bound::Unbounded, _) => None,
            (Bound::Included(value), false) | (Bound::Excluded(value), true) => key(value),
            (Bound::Included(value), true) | (Bound::Excluded(value), false) => {
                key(value).map(&next)
            }
        })
    }
}

impl Source {
    /// A table itself.
    pub fn of(table: Known) -> Self {
        Source { table, index: None }
    }

    /// A table, or the index of this name if it has entries for all items.
    pub async fn open(node: &Node, table: Known, index: Option<&str>) -> Result<Self> {
        let Some(name) = index else {
            return Ok(Source::of(table));
        };
        let index = table.shape().indexes.iter().find(|index| index.name == name);
        let index = index.cloned().zip(derivations::index(&table, name));
        let (index, kept) = index.ok_or_else(|| error::no_index(name))?;
        let index = match node.index_progress(&table, &kept).await {
            Ok(None) => Some((index, kept)),
            Ok(Some(_)) => return Err(error::index_filling(name)),
            Err(refusal) => return Err(error::internal(refusal)),
        };
        Ok(Source { table, index })
    }

    pub fn index(&self) -> Option<&Index> {
        self.index.as_ref().map(|(index, _)| index)
    }

    /// The index, if its entries lie elsewhere than their items.
    pub fn global(&self) -> Option<&Index> {
        self.index().filter(|index| !index.is_local)
    }

    /// The keys by which it is ordered.
    pub fn keys(&self) -> &Keys {
        self.index().map_or(&self.table.shape().keys, |index| &index.keys)
    }

    /// The attributes that say where an item is in it.
    fn key_of(&self, item: &Attributes) -> Attributes {
        only(item, self.keys().iter().chain(self.table.shape().keys.iter()))
    }

    /// How far round the ring a row lies, in [`STEPS`]. `key` is that of its item.
    fn step_of(&self, row: &ItemKey, key: &ItemKey) -> u64 {
        u64::from(match self.global() {
            Some(_) => kept::home(row, STEPS).0,
            None => Position::of(&self.table.name, &key.parts().1).partition(STEPS).0,
        })
    }

    /// The items of one partition key.
    pub fn query(&self, node: &Node, wanted: &Wanted) -> Reading<'_> {
        let (table, partition_key) = (&self.table, partition_key(&wanted.partition));
        let mut partition = node.partition(&table.name, &partition_key);
        let range = match &self.index {
            None => {
                let [start, end] =
                    wanted.limits(|it| Some(sort_key(it)), |it| [it, vec![0]].concat());
                let prefix = wanted.prefix.as_ref().map(sort_key).unwrap_or_default();
                KeyRange::of_partition_key(
                    table.id,
                    &partition_key,
                    &SortKeys { prefix, start, end },
                )
            }
            Some((index, kept)) => {
                let field = |value: &Value| Field::of_attribute(value).ok();
                let [start, end] = wanted.limits(field, |field| field.next());
                let lookup = Lookup {
                    partition_key,
                    value: field(&wanted.partition).filter(|_| !index.is_local),
                    prefix: wanted.prefix.as_ref().and_then(field),
                    start,
                    end,
                };
                if !index.is_local {
                    partition = kept.home(&lookup, node.partition_count());
                }
                kept.range(table.id, &lookup)
            }
        };
        Reading { partitions: partition.0..=partition.0, range, ..self.scan(node, None) }
    }

    /// All items, or those of one of several segments. A segment is an arc of the ring, so it holds the same
    /// items whichever nodes come and go.
    pub fn scan(&self, node: &Node, segment: Option<(u64, u64)>) -> Reading<'_> {
        let (count, (nth, total)) =
            (u64::from(node.partition_count().max(1)), segment.unwrap_or((0, 1)));
        let last = ((nth + 1) * count).div_ceil(total) - 1;
        Reading {
            source: self,
            partitions: (nth * count / total) as u32..=last as u32,
            range: match &self.index {
                Some((_, kept)) => kept.shelf.range(self.table.id),
                None => KeyRange::of_table(self.table.id),
            },
            after: None,
            segment,
            reverse: false,
            limit: usize::MAX,
            is_whole: false,
            background: false,
        }
    }
}

impl Reading<'_> {
    /// Begins after the item that has this key, or would have it.
    pub fn begin_after(&mut self, node: &Node, key: &Attributes) -> Result<()> {
        let source = self.source;
        let place = Place::of_item(node, &source.table, key).ok();
        let mut keys = source.keys().iter().zip([false, true]);
        let fits = keys.all(|(it, sorts)| {
            it.of(key).is_some_and(|value| check_length(it, value, sorts).is_ok())
        });
        let bad = || error::bad_start(error::key_mismatch().message);
        let place = place.filter(|_| fits && source.key_of(key) == *key).ok_or_else(bad)?;
        let row = match &source.index {
            None => place.key.clone(),
            Some((_, kept)) => {
                let item = Item {
                    version: Version(0),
                    value: json::write_item(key).into(),
                    content_type: json::CONTENT_TYPE.into(),
                    ends_us: None,
                    written_us: 0,
                    state: None,
                };
                kept.key(&place.key, &item).ok().flatten().ok_or_else(bad)?
            }
        };
        let step = source.step_of(&row, &place.key);
        let partition = (step * u64::from(node.partition_count()) / u64::from(STEPS)) as u32;
        match (self.range.contains(&row), self.partitions.contains(&partition)) {
            (false, _) => return Err(error::start_outside()),
            (true, false) => return Err(error::start_in_other_segment()),
            (true, true) => {}
        }
        self.partitions = partition..=*self.partitions.end();
        self.after = Some(row);
        Ok(())
    }

    /// Reads a page. The next call reads the next one.
    pub async fn page(&mut self, node: &Node) -> Result<Page> {
        let (begun, mut page, mut together) = (Instant::now(), Page::default(), 4);
        while !self.partitions.is_empty() {
            let asked = self.partitions.clone().take(together as usize);
            let left = self.limit - page.items.len();
            let questions =
                asked.map(|it| self.source.table.about(it, self.list(it, left, together)));
            let told = node.stricts(questions.collect()).await;
            together = (together * 4).min(MAX_TOGETHER);
            for response in told {
                let Response::Listed(Listed { items, reached }) = response else {
                    return Err(refused(response));
                };
                let mut rows = &items[..];
                while !rows.is_empty() {
                    let count = rows.len().min(AT_ONCE).min(self.limit - page.items.len());
                    self.take(node, &rows[..count], &mut page).await?;
                    rows = &rows[count..];
                    page.is_cut |= page.last.is_some() && begun.elapsed() > MAX_PAGE;
                    if page.is_cut {
                        return Ok(page);
                    }
                }
                self.after = reached;
                if self.after.is_some() {
                    // What the later partitions said has to wait for the rest of this one.
                    together = 1;
                    break;
                }
                self.partitions.next();
            }
        }
        Ok(page)
    }

    /// The question for the rest of a partition, which is one of several that are asked together.
    fn list(&self, partition: u32, left: usize, together: u32) -> Ask {
        let together = together.min(self.partitions.end() - self.partitions.start() + 1);
        let after = self.after.iter().filter(|_| partition == *self.partitions.start());
        Ask::List(Listing {
            range: after.fold(self.range.clone(), |range, key| range.beyond(key, self.reverse)),
            reverse: self.reverse,
            limit: left.min(1 << 16) as u32,
            max_bytes: ROUND_BYTES / together,
            part: Part::Values,
            background: self.background,
        })
    }

    /// Adds the items of these rows to a page, until it is full.
    async fn take(&mut self, node: &Node, rows: &[(ItemKey, Item)], page: &mut Page) -> Result<()> {
        let source = self.source;
        for ((row, _), found) in rows.iter().zip(self.items_of(node, rows).await?) {
            self.after = Some(row.clone());
            let Some((key, stored)) = found else { continue };
            let mut item = attributes(&stored)?;
            page.last = Some(source.key_of(&item));
            let is_other =
                |(nth, total)| source.step_of(row, &key) * total / u64::from(STEPS) != nth;
            if self.segment.is_some_and(is_other) {
                continue;
            }
            if let (Some(index), false) = (source.index(), self.is_whole) {
                item.retain(|name, _| source.table.shape().shows(index, name));
            }
            page.bytes += size_of_item(&item);
            page.items.push((item, stored.ends_us));
            page.is_cut = page.items.len() >= self.limit || page.bytes >= MAX_BYTES;
            if page.is_cut {
                break;
            }
        }
        Ok(())
    }

    /// The item of each row, with its key; none where the entry of an index is out of date.
    async fn items_of(
        &self,
        node: &Node,
        rows: &[(ItemKey, Item)],
    ) -> Result<Vec<Option<(ItemKey, Item)>>> {
        let Some((_, kept)) = &self.source.index else {
            return Ok(rows.iter().cloned().map(Some).collect());
        };
        let entries: Vec<Option<Entry>> =
            rows.iter().map(|(_, row)| Entry::read(&row.value)).collect();
        let gets = entries.iter().flatten().filter(|entry| entry.item.is_none()).map(|entry| {
            let partition = node.partition(&self.source.table.name, &entry.key.parts().1);
            question(partition, entry.key.clone(), Ask::Get)
        });
        let mut got = node.stricts(gets.collect()).await.into_iter().map(found);
        let item_of = |((row, _), entry): (&(ItemKey, Item), Option<Entry>)| {
            let Some(Entry { key, item }) = entry else {
                return Ok(None);
            };
            let is_its =
                |item: &Item| kept.key(&key, item).is_ok_and(|it| it.as_ref() == Some(row));
            let item = match item {
                None => got.next().transpose()?.flatten().filter(is_its),
                copy => copy,
            };
            Ok(item.map(|item| (key, item)))
        };
        rows.iter().zip(entries).map(item_of).collect()
    }
}
