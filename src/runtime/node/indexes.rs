//! Secondary index queries on strict tables. The submodules backfill new indexes and verify
//! existing ones.
//!
//! Guarantees: an item returned with its value matches the queried fields. An index can be queried
//! only once its backfill is complete.

mod backfill;
mod read_barrier;
mod verification;

use std::collections::BTreeSet;
use std::sync::Mutex;

pub(crate) use self::backfill::run_index_backfill;
pub(crate) use self::verification::run_index_verification;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::siblings::StateHash;
use kinfold_cluster::catalog::{MAX_INDEXES, MAX_TABLES, Table};
use kinfold_protocol::effect::{PageItem, ScanPage, ScanPageRequest, ScanPosition};
use kinfold_protocol::message::{Rejection, Response};
use kinfold_protocol::scan::KeyRange;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::derived::index::{IndexEntry, SecondaryIndex};
use kinfold_strict::derived::{IndexTask, KeyPrefix};
use kinfold_strict::request::{
    Item, RangeScan, RangeScanPage, RequestKind, Response as StrictResponse, ScanProjection,
    size_bytes,
};

use crate::strict_scans::{MAX_PAGE_BYTES, to_page_item};
use crate::{Node, lock};

/// Memory limit for one batch of item reads, assuming that every item has the table's maximum size.
const MAX_READ_BYTES: u64 = 128 << 20;
/// Maximum number of concurrent internal scans. Each scan reserves a full page's size from the read
/// memory budget, which client requests also use.
const MAX_CONCURRENT_SCANS: usize = 8;
/// Timeout of background requests for index maintenance.
const BACKGROUND_TIMEOUT_MS: u64 = 10_000;

/// Cache of the secondary indexes whose backfill is known to be complete.
#[derive(Default)]
pub(crate) struct CompleteIndexes(Mutex<BTreeSet<KeyPrefix>>);

/// Returns the number of items to read per batch, based on the table's maximum value size.
pub(crate) fn read_batch_size(table: &Table) -> usize {
    (MAX_READ_BYTES / table.definition.max_value_bytes.max(1)).clamp(1, 512) as usize
}

pub(crate) fn background_request(
    partition: Partition,
    key: ItemKey,
    kind: RequestKind,
) -> StrictItemRequest {
    StrictItemRequest { partition, key, kind, attempt: None, timeout_ms: BACKGROUND_TIMEOUT_MS }
}

/// Builds a request to a Raft group that concerns an entire table rather than one item.
pub(crate) fn table_request(
    table: TableId,
    partition: Partition,
    kind: RequestKind,
) -> StrictItemRequest {
    // Use a placeholder item key: the Raft group reads only the table id from the key.
    background_request(partition, ItemKey::new(table, &[0], None), kind)
}

fn maintenance_request(operation: IndexTask) -> RequestKind {
    RequestKind::IndexTask(Box::new(operation))
}

/// Builds a low-priority range scan for background work.
pub(crate) fn background_scan(
    range: KeyRange,
    limit: usize,
    projection: ScanProjection,
) -> RequestKind {
    RequestKind::Scan(RangeScan {
        range,
        reverse: false,
        limit: limit as u32,
        max_bytes: MAX_PAGE_BYTES,
        projection,
        background: true,
    })
}

impl Node {
    /// Sends the requests concurrently and applies `extract` to each response. Fails with the first
    /// rejection.
    pub(crate) async fn request_all<T>(
        &self,
        requests: impl Iterator<Item = StrictItemRequest>,
        extract: impl Fn(StrictResponse) -> Option<T>,
    ) -> Result<Vec<T>, Rejection> {
        let response = self.execute_strict_batch(requests.collect()).await.into_iter();
        response
            .map(|response| match response {
                StrictResponse::Rejected(rejection) => Err(self.to_scan_rejection(rejection)),
                response => extract(response).ok_or(Rejection::Overloaded),
            })
            .collect()
    }

    pub(crate) async fn scan_all(
        &self,
        requests: Vec<StrictItemRequest>,
    ) -> Result<Vec<RangeScanPage>, Rejection> {
        let extract = |response| match response {
            StrictResponse::ScanPage(page) => Some(page),
            _ => None,
        };
        let mut requests = requests.into_iter();
        let mut pages = Vec::with_capacity(requests.len());
        while requests.len() > 0 {
            let batch: Vec<StrictItemRequest> =
                requests.by_ref().take(MAX_CONCURRENT_SCANS).collect();
            pages.extend(self.request_all(batch.into_iter(), extract).await?);
        }
        Ok(pages)
    }

    pub(crate) async fn get_all(
        &self,
        requests: Vec<StrictItemRequest>,
    ) -> Result<Vec<Option<Item>>, Rejection> {
        let extract = |response| match response {
            StrictResponse::Item(item) => Some(item),
            _ => None,
        };
        self.request_all(requests.into_iter(), extract).await
    }

    /// Makes the Raft groups apply the table's current secondary index and history definitions, and
    /// marks `built_index`, if given, as backfilled. Returns each group's backfilled indexes.
    pub(crate) async fn sync_index_definitions(
        &self,
        table: &Table,
        groups: Vec<Partition>,
        built_index: Option<KeyPrefix>,
    ) -> Result<Vec<Vec<KeyPrefix>>, Rejection> {
        let build_request = |group| {
            table_request(
                table.id,
                group,
                maintenance_request(IndexTask::SetDerivation { built_index }),
            )
        };
        let extract = |response| match response {
            StrictResponse::BuiltIndexes(built_indexes) => Some(built_indexes),
            _ => None,
        };
        self.request_all(groups.into_iter().map(build_request), extract).await
    }

    pub(crate) fn all_groups(&self) -> Vec<Partition> {
        (0..self.partition_count()).map(Partition).collect()
    }

    /// Builds a request for an item, addressed to the partition that stores its key.
    fn item_request(&self, table: &Table, key: &ItemKey, kind: RequestKind) -> StrictItemRequest {
        let (_, partition_key, _) = key.parts();
        background_request(self.partition(&table.name, &partition_key), key.clone(), kind)
    }

    /// Returns the number of partitions in which the index is backfilled, or `None` if it is
    /// complete in all of them.
    pub async fn backfill_progress(
        &self,
        table: &Table,
        index: &SecondaryIndex,
    ) -> Result<Option<u32>, Rejection> {
        if index.created_with_table || lock(&self.complete_indexes.0).contains(&index.key_prefix) {
            return Ok(None);
        }
        let groups = self.sync_index_definitions(table, self.all_groups(), None).await?;
        let built = groups.iter().filter(|built| built.contains(&index.key_prefix));
        let built = built.count();
        if built < groups.len() || built == 0 {
            return Ok(Some(built as u32));
        }
        let mut complete_indexes = lock(&self.complete_indexes.0);
        if complete_indexes.len() >= MAX_TABLES * MAX_INDEXES {
            // Clear the cache to bound its size: the cache is full, typically because it still
            // lists dropped indexes.
            complete_indexes.clear();
        }
        complete_indexes.insert(index.key_prefix);
        Ok(None)
    }

    /// Scans a range of a secondary index in one partition, and returns a page of the matching
    /// items.
    pub async fn query_index(
        &self,
        table: &Table,
        index: &SecondaryIndex,
        request: ScanPageRequest,
    ) -> Result<ScanPage, Rejection> {
        self.index_read_barrier(table.id, index).await?;
        let (partition, timeout_ms) = (request.position.partition, request.timeout_ms);
        let with_timeout = |strict_request| StrictItemRequest { timeout_ms, ..strict_request };
        let range_after = |range: KeyRange, key| range.advance_past(key, request.reverse);
        let scan = RangeScan {
            range: request.position.after.iter().fold(request.range.clone(), range_after),
            reverse: request.reverse,
            limit: request.limit,
            max_bytes: MAX_PAGE_BYTES,
            projection: ScanProjection::Values,
            background: request.low_priority,
        };
        let scan_request =
            with_timeout(table_request(table.id, partition, RequestKind::Scan(scan)));
        let RangeScanPage { items: rows, mut resume_after } =
            self.scan_all(vec![scan_request]).await?.remove(0);
        let decode_entry = |(entry_key, entry): (ItemKey, Item)| {
            Some((entry_key, IndexEntry::decode(&entry.value)?))
        };
        let entries: Vec<(ItemKey, IndexEntry)> =
            rows.into_iter().filter_map(decode_entry).collect();
        let (mut items, mut page_bytes) = (Vec::new(), 0);
        'page: for entries in entries.chunks(read_batch_size(table)) {
            let needs_fetch = |entry: &IndexEntry| entry.item.is_none() && !request.hash_only;
            let entries_to_fetch = entries.iter().filter(|(_, entry)| needs_fetch(entry));
            let get_requests = entries_to_fetch.map(|(_, entry)| {
                with_timeout(self.item_request(table, &entry.key, RequestKind::Get))
            });
            let mut fetched_items = self.get_all(get_requests.collect()).await?.into_iter();
            for (entry_key, entry) in entries {
                let item = if needs_fetch(entry) {
                    fetched_items.next().flatten()
                } else {
                    entry.item.clone()
                };
                // Recheck the index key: the item may have changed since the entry was read, or the
                // entry's deletion may be in flight.
                let matches_entry = |item: &Item| {
                    index
                        .entry_key(&entry.key, item)
                        .is_ok_and(|index_key| index_key.as_ref() == Some(entry_key))
                };
                match item {
                    Some(item) if !needs_fetch(entry) || matches_entry(&item) => {
                        page_bytes += size_bytes(entry_key, &item);
                        items.push(to_page_item(&request, entry.key.clone(), item));
                    }
                    None if request.hash_only => items.push(key_only_item(entry.key.clone())),
                    _ => {}
                }
                if page_bytes >= MAX_PAGE_BYTES as usize {
                    resume_after = Some(entry_key.clone());
                    break 'page;
                }
            }
        }
        Ok(ScanPage {
            items,
            next_position: resume_after.map(|key| ScanPosition { partition, after: Some(key) }),
            rows_scanned: entries.len() as u64,
            source_node: None,
        })
    }
}

/// Returns a page item that carries only a key.
fn key_only_item(key: ItemKey) -> PageItem {
    PageItem {
        key,
        written_at_us: 0,
        state_hash: StateHash::EMPTY,
        response: Response::Absent { context: None },
        is_expired: false,
    }
}
