//! Paginated reads of a table or secondary index, for `Query`, `Scan` and PartiQL `SELECT`.
//!
//! Index entries hold primary keys, and the items are then fetched from the table. Results
//! therefore show the current item, if it still matches. One whose sort key has just changed is
//! found at its old entry, and sorted within its page.
//!
//! Guarantees: the order of items depends only on their key attributes, so pagination can resume
//! after any key. A page ends at its item limit, at 1 MB, or after [`MAX_PAGE_DURATION`].

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use kinfold_attributes::index_keys::IndexKeySchema;
use kinfold_attributes::schema::Index;
use kinfold_attributes::{Attributes, json, size_of_item};
use kinfold_causality::id::{ItemKey, Partition, RingPosition};
use kinfold_causality::range::KeyRange;
use kinfold_node::Node;
use kinfold_node::strict_client::{GroupPage, PageOptions, Pager};
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::index::{self as stored_index, IndexEntry};
use kinfold_strict::request::{Item, RequestKind, ScanProjection, Version};
use tokio::time::Instant;

use crate::context::RequestContext;
use crate::context::{DynamoTable, REQUEST_TIMEOUT_MS, strict_request};
use crate::error::{self, Result};
use crate::key_condition::KeyCondition;
use crate::keys::{ItemLocation, key_attributes};
use crate::reads::{decode_attributes, item_from_response};

/// A page ends once its items reach this size, in bytes.
pub const MAX_PAGE_BYTES: usize = 1 << 20;
/// Time limit for filling a result page that already has an item, so that the client does not time
/// out.
const MAX_PAGE_DURATION: Duration = Duration::from_secs(2);
/// Byte budget for one round of parallel partition scans, summed over all partitions. About the
/// size of one result page as JSON.
const MAX_BYTES_PER_ROUND: u32 = 2 << 20;
/// Maximum number of partitions scanned in parallel. Parallelism grows up to this limit while
/// partitions return few rows.
const MAX_PARALLEL_PARTITIONS: usize = 64;
/// Number of table items fetched per batch when resolving secondary index entries. At the maximum
/// item size, a batch is 25 MB.
const ITEM_FETCH_BATCH_SIZE: usize = 64;
/// Number of positions into which the hash ring is divided when assigning rows to the segments of a
/// parallel scan.
const RING_POSITIONS: u32 = 1 << 31;

/// The table or secondary index that a query or scan reads.
#[derive(Clone, Debug)]
pub struct ScanTarget {
    pub table: DynamoTable,
    /// The index's schema definition and storage layout, or `None` when reading the table itself.
    index: Option<(Index, stored_index::SecondaryIndex)>,
    keys: IndexKeySchema,
}

/// The state of a query or scan that is read page by page.
#[derive(Clone, Debug)]
pub struct Paginator<'s> {
    target: &'s ScanTarget,
    partitions: RangeInclusive<u32>,
    range: KeyRange,
    /// The storage key after which reading resumes in the current partition. `None` starts at the
    /// beginning of the key range.
    start_after: Option<ItemKey>,
    /// The segment index and total segment count of a parallel scan.
    segment: Option<(u64, u64)>,
    pub reverse: bool,
    pub limit: usize,
    /// Whether an index read returns all attributes instead of only the projected ones.
    pub fetch_all_attributes: bool,
}

#[derive(Debug, Default)]
pub struct Page {
    pub items: Vec<Attributes>,
    pub bytes: usize,
    /// The key attributes of the last item read, for `LastEvaluatedKey`.
    pub last_key: Option<Attributes>,
    /// Whether the page stopped at a limit, so that more items may follow.
    pub has_more: bool,
    /// The current index entry of each item, by primary key, with the item's place in `items`.
    entry_keys: BTreeMap<ItemKey, (ItemKey, usize)>,
    /// Whether an item was found at an outdated entry.
    has_moved_item: bool,
}

impl Page {
    /// Orders the items of an index by their current entries, if one of them has moved.
    fn sorted(mut self, reverse: bool) -> Self {
        if self.has_moved_item {
            let mut order = Vec::from_iter(std::mem::take(&mut self.entry_keys).into_values());
            order.sort_unstable();
            if reverse {
                order.reverse();
            }
            let items = order.into_iter().map(|(_, place)| std::mem::take(&mut self.items[place]));
            self.items = items.collect();
        }
        self
    }
}

/// The item that a row of a table or an index stands for.
struct ResolvedRow {
    key: ItemKey,
    item: Item,
    /// The key that the row has for this value of the item.
    current_row: ItemKey,
}

impl ScanTarget {
    /// Returns a target that reads the table itself rather than an index.
    fn from_table(table: DynamoTable) -> Self {
        ScanTarget { keys: table.shape().keys.clone().into(), table, index: None }
    }

    /// Returns a target for the table or the named index. Fails if the index does not exist or is
    /// still backfilling.
    pub async fn open(node: &Node, table: DynamoTable, index: Option<&str>) -> Result<Self> {
        let Some(name) = index else {
            return Ok(ScanTarget::from_table(table));
        };
        let index = table.shape().indexes.iter().find(|index| index.name == name);
        let index = index.cloned().zip(derivations::index_definition(&table, name));
        let (index, stored_index) = index.ok_or_else(|| error::no_index(name))?;
        let keys = index.keys.clone();
        node.indexes.read_barrier(table.id, &stored_index).await.map_err(error::internal)?;
        let index = match node.indexes.backfill_progress(&table, &stored_index).await {
            Ok(None) => Some((index, stored_index)),
            Ok(Some(_)) => return Err(error::index_backfilling(name)),
            Err(rejection) => return Err(error::internal(rejection)),
        };
        Ok(ScanTarget { table, index, keys })
    }

    pub fn index(&self) -> Option<&Index> {
        self.index.as_ref().map(|(index, _)| index)
    }

    /// Returns the index if it is a global secondary index, otherwise `None`.
    pub fn global_index(&self) -> Option<&Index> {
        self.index().filter(|index| !index.is_local)
    }

    /// Returns the key schema of the index or table being read.
    pub fn keys(&self) -> &IndexKeySchema {
        &self.keys
    }

    /// Returns the attributes that determine an item's position in the results: the index key and
    /// the primary key.
    fn pagination_key(&self, item: &Attributes) -> Attributes {
        key_attributes(item, self.keys().iter().chain(self.table.shape().keys.iter()))
    }

    /// Returns a row's position on the hash ring, in the range 0 to [`RING_POSITIONS`] (exclusive).
    /// `key` is the primary key of the row's item.
    fn ring_position(&self, row: &ItemKey, key: &ItemKey) -> u64 {
        u64::from(match self.global_index() {
            Some(_) => stored_index::entry_partition(row, RING_POSITIONS).0,
            None => {
                RingPosition::from_key(&self.table.name, &key.parts().1).partition(RING_POSITIONS).0
            }
        })
    }

    /// Returns a paginator over the items that match a key condition.
    pub fn query(&self, node: &Node, key_condition: &KeyCondition<'_>) -> Paginator<'_> {
        let (table, partition_key) = (&self.table, key_condition.table_partition_key());
        let mut partition = node.cluster.partition(&table.name, &partition_key);
        let range = match &self.index {
            None => KeyRange::for_partition_key(
                table.id,
                &partition_key,
                &key_condition.sort_key_bounds(),
            ),
            Some((index, stored_index)) => {
                let lookup = key_condition.index_lookup(index);
                if !index.is_local {
                    partition =
                        stored_index.lookup_partition(&lookup, node.cluster.partition_count());
                }
                stored_index.query_range(table.id, &lookup)
            }
        };
        Paginator { partitions: partition.0..=partition.0, range, ..self.scan(node, None) }
    }

    /// Returns a paginator over all items, or over one segment of a parallel scan. A segment is a
    /// range of the hash ring, so its items stay the same when cluster membership changes.
    pub fn scan(&self, node: &Node, segment: Option<(u64, u64)>) -> Paginator<'_> {
        let (partition_count, (segment_index, total_segments)) =
            (u64::from(node.cluster.partition_count().max(1)), segment.unwrap_or((0, 1)));
        let last_partition = ((segment_index + 1) * partition_count).div_ceil(total_segments) - 1;
        Paginator {
            target: self,
            partitions: (segment_index * partition_count / total_segments) as u32
                ..=last_partition as u32,
            range: match &self.index {
                Some((_, stored_index)) => stored_index.key_prefix.range(self.table.id),
                None => KeyRange::for_table(self.table.id),
            },
            start_after: None,
            segment,
            reverse: false,
            limit: usize::MAX,
            fetch_all_attributes: false,
        }
    }
}

impl Paginator<'_> {
    /// Resumes after `key` (`ExclusiveStartKey`), which need not exist. Fails if the key is invalid
    /// or outside the range or segment.
    pub fn seek_after(&mut self, node: &Node, key: &Attributes) -> Result<()> {
        let target = self.target;
        let location = ItemLocation::from_item(node, &target.table, key).ok();
        let invalid_key = || error::invalid_start_key(error::key_mismatch().message);
        let location = location
            .filter(|_| target.keys.matches(key) && target.pagination_key(key) == *key)
            .ok_or_else(invalid_key)?;
        let row = match &target.index {
            None => location.key.clone(),
            Some((_, stored_index)) => {
                let item = Item {
                    version: Version(0),
                    value: json::serialize_item(key).into(),
                    content_type: json::CONTENT_TYPE.into(),
                    expires_at_us: None,
                    written_us: 0,
                    state: None,
                };
                stored_index
                    .entry_key(&location.key, &item)
                    .ok()
                    .flatten()
                    .ok_or_else(invalid_key)?
            }
        };
        let position = target.ring_position(&row, &location.key);
        let partition = (position * u64::from(node.cluster.partition_count())
            / u64::from(RING_POSITIONS)) as u32;
        // Only the emulator's pages always end at a key of their own segment: see `fill_page`.
        let is_in_segment = self.partitions.contains(&partition)
            && (!node.indexes.is_emulator() || self.is_in_segment(&row, &location.key));
        match (self.range.contains(&row), is_in_segment) {
            (false, _) => return Err(error::start_key_out_of_range()),
            (true, false) => return Err(error::start_in_other_segment()),
            (true, true) => {}
        }
        self.partitions = partition..=*self.partitions.end();
        self.start_after = Some(row);
        Ok(())
    }

    /// Returns false if a row belongs to another segment of a parallel scan. `key` is the primary
    /// key of the row's item.
    fn is_in_segment(&self, row: &ItemKey, key: &ItemKey) -> bool {
        self.segment.is_none_or(|(segment_index, total)| {
            self.target.ring_position(row, key) * total / u64::from(RING_POSITIONS) == segment_index
        })
    }

    /// Reads the next page and advances the paginator.
    pub async fn next_page(&mut self, context: &RequestContext<'_>) -> Result<Page> {
        // The rows of an index are small, and its items are reserved when they are fetched.
        let (node, table) = (context.node, self.target.table.id);
        let _reads = match self.target.index {
            Some(_) => None,
            None => Some(context.reserve_page(table).await?),
        };
        let (started_at, mut page, mut parallelism) = (Instant::now(), Page::default(), 4);
        let groups = self.partitions.clone().map(Partition);
        let mut pager =
            Pager::new(table, self.range.clone(), groups).after(self.start_after.clone());
        while !pager.is_done() {
            let options = PageOptions {
                groups: parallelism,
                rows: (self.limit - page.items.len()).min(1 << 16),
                bytes: MAX_BYTES_PER_ROUND,
                projection: ScanProjection::Values,
                reverse: self.reverse,
                background: false,
                timeout_ms: REQUEST_TIMEOUT_MS,
            };
            parallelism = (parallelism * 4).min(MAX_PARALLEL_PARTITIONS);
            for result in pager.next_in_order(node.strict(), options).await {
                let GroupPage { items, resume_after, .. } = result?;
                let mut rows = &items[..];
                while !rows.is_empty() {
                    let count =
                        rows.len().min(ITEM_FETCH_BATCH_SIZE).min(self.limit - page.items.len());
                    let fetch_count = if self.target.index.is_some() { count } else { 0 };
                    let _reads = context.reserve_reads(&vec![table; fetch_count]).await?;
                    self.fill_page(context, &rows[..count], &mut page).await?;
                    rows = &rows[count..];
                    page.has_more |=
                        page.last_key.is_some() && started_at.elapsed() > MAX_PAGE_DURATION;
                    if page.has_more {
                        return Ok(page.sorted(self.reverse));
                    }
                }
                self.start_after = resume_after;
                if self.start_after.is_some() {
                    parallelism = 1;
                } else {
                    self.partitions.next();
                }
            }
        }
        Ok(page.sorted(self.reverse))
    }

    /// Appends the items of `rows` to `page`, stopping when the page is full.
    async fn fill_page(
        &mut self,
        context: &RequestContext<'_>,
        rows: &[(ItemKey, Item)],
        page: &mut Page,
    ) -> Result<()> {
        let (node, target) = (context.node, self.target);
        for ((row, _), resolved_item) in rows.iter().zip(self.resolve_items(node, rows).await?) {
            self.start_after = Some(row.clone());
            let Some(ResolvedRow { key, item: stored_item, current_row }) = resolved_item else {
                continue;
            };
            context.permit.record_value(target.table.id, stored_item.value.len());
            let mut item = decode_attributes(&stored_item)?;
            // Skip an item that predates the index and has an oversized index key.
            if target.index.is_some() && !target.keys.matches(&item) {
                continue;
            }
            // Segments can share a partition. In a large table, a page must be able to end at
            // another segment's key to meet its time limit.
            let is_in_segment = self.is_in_segment(row, &key);
            if is_in_segment || !node.indexes.is_emulator() {
                let mut last_key = target.pagination_key(&item);
                if current_row != *row {
                    // Resume after the entry. The item's new place can be anywhere.
                    last_key.extend(
                        stored_index::sort_attributes(row, &target.keys.sort).unwrap_or_default(),
                    );
                    page.has_moved_item = true;
                }
                page.last_key = Some(last_key);
            }
            // An item that is moving has two entries.
            if !is_in_segment || page.entry_keys.contains_key(&key) {
                continue;
            }
            if target.index.is_some() {
                page.entry_keys.insert(key, (current_row, page.items.len()));
            }
            if let (Some(index), false) = (target.index(), self.fetch_all_attributes) {
                item.retain(|name, _| target.table.shape().is_projected(index, name));
            }
            page.bytes += size_of_item(&item);
            page.items.push(item);
            page.has_more = page.items.len() >= self.limit || page.bytes >= MAX_PAGE_BYTES;
            if page.has_more {
                break;
            }
        }
        Ok(())
    }

    /// Resolves each row to its item, or to `None` if that no longer matches.
    async fn resolve_items(
        &self,
        node: &Node,
        rows: &[(ItemKey, Item)],
    ) -> Result<Vec<Option<ResolvedRow>>> {
        let Some((_, stored_index)) = &self.target.index else {
            let resolve = |(key, item): (ItemKey, Item)| {
                Some(ResolvedRow { current_row: key.clone(), key, item })
            };
            return Ok(rows.iter().cloned().map(resolve).collect());
        };
        let entries: Vec<Option<IndexEntry>> =
            rows.iter().map(|(_, row)| IndexEntry::decode(&row.value)).collect();
        let gets = entries.iter().flatten().filter(|entry| entry.item.is_none()).map(|entry| {
            let partition = node.cluster.partition(&self.target.table.name, &entry.key.parts().1);
            strict_request(partition, entry.key.clone(), RequestKind::Get)
        });
        let mut fetched_items = node
            .requests
            .execute_strict_batch(gets.collect())
            .await
            .into_iter()
            .map(item_from_response);
        let resolve = |((row, _), entry): (&(ItemKey, Item), Option<IndexEntry>)| {
            let Some(IndexEntry { key, item }) = entry else {
                return Ok(None);
            };
            if let Some(item) = item {
                return Ok(Some(ResolvedRow { key, item, current_row: row.clone() }));
            }
            Ok(fetched_items.next().transpose()?.flatten().and_then(|item| {
                let current_row =
                    stored_index.current_entry_key((row, &self.range), &key, &item)?;
                Some(ResolvedRow { key, item, current_row })
            }))
        };
        rows.iter().zip(entries).map(resolve).collect()
    }
}
