//! Paginated reads of a table or secondary index, for `Query`, `Scan` and PartiQL `SELECT`.
//!
//! Index entries hold primary keys, and the items are then fetched from the table. Results
//! therefore show the current item, and stale index entries are skipped.
//!
//! Guarantees: the order of items depends only on their key attributes, so pagination can resume
//! after any key. A page ends at its item limit, at 1 MB, or after [`MAX_PAGE_DURATION`].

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

/// A page ends once its items reach this size, in bytes.
pub const MAX_BYTES: usize = 1 << 20;
/// A page that has read at least one item ends after this long, so that the client does not time
/// out.
const MAX_PAGE: Duration = Duration::from_secs(2);
/// Bytes of rows requested per round, summed over all partitions. This is about one page in JSON
/// form.
const ROUND_BYTES: u32 = 2 << 20;
/// Maximum number of partitions scanned in parallel. Parallelism grows up to this limit while
/// partitions return few rows.
const MAX_TOGETHER: u32 = 64;
/// Number of items fetched at once for index entries. At the maximum item size, a batch is 25 MB.
const AT_ONCE: usize = 64;
/// Resolution of the hash ring positions that are used to divide a scan into segments.
const STEPS: u32 = 1 << 31;

/// The table or secondary index that a query or scan reads.
#[derive(Clone, Debug)]
pub struct Source {
    pub table: Known,
    /// The index's schema definition and storage layout, or `None` when reading the table itself.
    index: Option<(Index, kept::Index)>,
}

/// A parsed key condition: one partition key, with an optional sort key prefix or range.
#[derive(Clone, Debug)]
pub struct Wanted {
    pub partition: Value,
    pub prefix: Option<Value>,
    pub low: Bound<Value>,
    pub high: Bound<Value>,
}

/// The state of a query or scan that is read page by page.
#[derive(Clone, Debug)]
pub struct Reading<'s> {
    source: &'s Source,
    partitions: RangeInclusive<u32>,
    range: KeyRange,
    /// The exclusive start row within the first remaining partition.
    after: Option<ItemKey>,
    /// The segment index and total segment count of a parallel scan.
    segment: Option<(u64, u64)>,
    pub reverse: bool,
    pub limit: usize,
    /// Whether an index read returns all attributes instead of only the projected ones.
    pub is_whole: bool,
    /// Whether to read at background priority, behind client requests.
    pub background: bool,
}

#[derive(Debug, Default)]
pub struct Page {
    /// The page's items, each with its expiry time in microseconds since the Unix epoch.
    pub items: Vec<(Attributes, Option<u64>)>,
    pub bytes: usize,
    /// The key attributes of the last item read, for `LastEvaluatedKey`.
    pub last: Option<Attributes>,
    /// Whether the page stopped at a limit, so that more items may follow.
    pub is_cut: bool,
}

impl Wanted {
    /// Returns a condition that matches all items with this partition key.
    pub fn all(partition: Value) -> Self {
        Wanted { partition, prefix: None, low: Bound::Unbounded, high: Bound::Unbounded }
    }

    /// Converts the sort key bounds into an inclusive start and an exclusive end. `successor`
    /// returns the next greater key.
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
    /// Returns a target that reads the table itself rather than an index.
    pub fn of(table: Known) -> Self {
        Source { table, index: None }
    }

    /// Returns a target for the table or the named index. Fails if the index does not exist or is
    /// still backfilling.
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

    /// Returns the index if it is a global secondary index, otherwise `None`.
    pub fn global(&self) -> Option<&Index> {
        self.index().filter(|index| !index.is_local)
    }

    /// Returns the key schema of the index or table being read.
    pub fn keys(&self) -> &Keys {
        self.index().map_or(&self.table.shape().keys, |index| &index.keys)
    }

    /// Returns the attributes that determine an item's position in the results: the index key and
    /// the primary key.
    fn key_of(&self, item: &Attributes) -> Attributes {
        only(item, self.keys().iter().chain(self.table.shape().keys.iter()))
    }

    /// Returns a row's position on the hash ring, below [`RING_POSITIONS`]. `key` is the primary
    /// key of the row's item.
    fn step_of(&self, row: &ItemKey, key: &ItemKey) -> u64 {
        u64::from(match self.global() {
            Some(_) => kept::home(row, STEPS).0,
            None => Position::of(&self.table.name, &key.parts().1).partition(STEPS).0,
        })
    }

    /// Returns a paginator over the items that match a key condition.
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

    /// Returns a paginator over all items, or over one segment of a parallel scan. A segment is a
    /// range of the hash ring, so membership changes do not affect it.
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
    /// Resumes after `key` (`ExclusiveStartKey`), which need not exist. Fails if the key is invalid
    /// or outside the range or segment.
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

    /// Reads the next page and advances the paginator.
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
                    // This partition has more rows. Discard the responses of later partitions to
                    // keep the results in order.
                    together = 1;
                    break;
                }
                self.partitions.next();
            }
        }
        Ok(page)
    }

    /// Builds the scan request for the rest of `partition`. The byte budget is split among the
    /// `parallelism` partitions of this round.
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

    /// Appends the items of `rows` to `page`, stopping when the page is full.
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

    /// Resolves each row to its primary key and item. A stale index entry yields `None`.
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
