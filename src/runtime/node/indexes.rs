//! Secondary index queries on strict tables.
//!
//! Guarantees: an item returned with its value matches the query, and is not omitted because its sort
//! field has changed. An index can be queried only once its backfill is complete.

mod read_barrier;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::StateHash;
use kinfold_cluster::catalog::{MAX_INDEXES, MAX_TABLES, Table};
use kinfold_protocol::effect::{PageItem, ScanPageRequest, ScanPosition};
use kinfold_protocol::message::{Rejection, Response};
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::derived::KeyPrefix;
use kinfold_strict::derived::index::{IndexEntry, SecondaryIndex};
use kinfold_strict::request::{Item, RequestKind, size_bytes};

use crate::scans::strict::{MAX_PAGE_BYTES, to_page_item};
use crate::strict_client::{GroupPage, PageOptions, Pager, read_batch_size};
use crate::{ClusterState, Requests, lock};

/// Cache of the secondary indexes whose backfill is known to be complete.
#[derive(Default)]
pub(crate) struct CompleteIndexes(Mutex<BTreeSet<KeyPrefix>>);

/// An item's place in an index.
#[derive(Clone, Debug)]
pub struct EntryKeys {
    /// The entry at which a query has found the item, and after which it resumes.
    pub found: ItemKey,
    /// The entry for the value that was read, which determines the item's order.
    pub current: ItemKey,
}

/// One page of an index query.
#[derive(Debug)]
pub struct IndexPage {
    /// The items, in the order in which they were found. One can be found twice.
    pub items: Vec<(PageItem, EntryKeys)>,
    /// The start of the next page, or `None` after the last one.
    pub next_position: Option<ScanPosition>,
}

/// Queries secondary indexes.
pub struct Indexes {
    cluster: Arc<ClusterState>,
    requests: Arc<Requests>,
    complete_indexes: CompleteIndexes,
    /// Whether the node is `kinfold dynamodb`.
    is_emulator: AtomicBool,
}

impl Indexes {
    pub(crate) fn new(cluster: &Arc<ClusterState>, requests: &Arc<Requests>) -> Arc<Self> {
        Arc::new(Indexes {
            cluster: cluster.clone(),
            requests: requests.clone(),
            complete_indexes: CompleteIndexes::default(),
            is_emulator: AtomicBool::default(),
        })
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
        let strict = self.requests.strict();
        let groups = strict.sync_index_definitions(table, strict.groups(), None).await?;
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
    ) -> Result<IndexPage, Rejection> {
        self.read_barrier(table.id, index).await?;
        let strict = self.requests.strict();
        let (partition, timeout_ms) = (request.position.partition, request.timeout_ms);
        let with_timeout = |strict_request| StrictItemRequest { timeout_ms, ..strict_request };
        let options = PageOptions {
            rows: request.limit as usize,
            reverse: request.reverse,
            background: request.low_priority,
            timeout_ms,
            ..PageOptions::default()
        };
        let mut pager = Pager::new(table.id, request.range.clone(), [partition])
            .after(request.position.after.clone());
        let GroupPage { items: rows, mut resume_after, .. } =
            pager.next(strict, options).await?.remove(0);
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
                with_timeout(strict.item_request(table, &entry.key, RequestKind::Get))
            });
            let mut fetched_items = strict.get_all(get_requests.collect()).await?.into_iter();
            for (entry_key, entry) in entries {
                let item = if needs_fetch(entry) {
                    fetched_items.next().flatten()
                } else {
                    entry.item.clone()
                };
                let keys = |current| EntryKeys { found: entry_key.clone(), current };
                match item {
                    Some(item) => {
                        // The item may have changed since the entry was written.
                        let current = if needs_fetch(entry) {
                            index.current_entry_key((entry_key, &request.range), &entry.key, &item)
                        } else {
                            Some(entry_key.clone())
                        };
                        let Some(current) = current else { continue };
                        page_bytes += size_bytes(entry_key, &item);
                        items
                            .push((to_page_item(&request, entry.key.clone(), item), keys(current)));
                    }
                    None if request.hash_only => {
                        items.push((key_only_item(entry.key.clone()), keys(entry_key.clone())));
                    }
                    None => {}
                }
                if page_bytes >= MAX_PAGE_BYTES as usize {
                    resume_after = Some(entry_key.clone());
                    break 'page;
                }
            }
        }
        let next_position = resume_after.map(|key| ScanPosition { partition, after: Some(key) });
        Ok(IndexPage { items, next_position })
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
