//! Scans strict tables and returns pages in the same format as for eventual tables.
//!
//! Guarantees: a page's items for one partition key form a linearizable snapshot. If a partition
//! cannot be read, the request fails instead of omitting items. A full-table scan queries several
//! partition leaders in parallel, and increases the fan-out while partitions are sparse.

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_cluster::catalog::Table;
use kinfold_protocol::effect::{PageItem, ScanPage, ScanPageRequest, ScanPosition};
use kinfold_protocol::message::{Rejection, Response};
use kinfold_protocol::strict_tables::conversions;
use kinfold_strict::request::{Item, ScanProjection, size_bytes};

use crate::Scans;
use crate::strict_client::{GroupPage, PageOptions, Pager};

/// Approximate size limit of a page, the same as for eventual tables. The last item may exceed it.
pub(crate) const MAX_PAGE_BYTES: u32 = 4 << 20;
/// Maximum number of partitions scanned in parallel. Each partition gets an equal part of the
/// page's size limit.
const MAX_SCAN_FAN_OUT: usize = 64;
/// Time after which a non-empty page is returned even if it is not full, so that the client sees
/// progress.
const PAGE_TIME_BUDGET_MS: u64 = 1_000;

/// Accumulates the results of partition scans into one page.
struct PageBuilder {
    request: ScanPageRequest,
    items: Vec<PageItem>,
    bytes: usize,
    rows_scanned: u64,
    cursor: ScanPosition,
}

/// Whether a page is complete after adding a partition's results.
enum PageProgress {
    /// The page is not full, or it is not known yet whether more items follow.
    NeedsMore,
    Full(Option<ScanPosition>),
}

impl Scans {
    /// Scans one page of a strict table.
    pub(crate) async fn scan_strict_page(
        &self,
        table: &Table,
        request: ScanPageRequest,
    ) -> Result<ScanPage, Rejection> {
        let start_ms = self.cluster.now_ms();
        let partition_count = self.cluster.partition_count();
        let Some(last_partition) = partition_count.checked_sub(1) else {
            return Err(Rejection::NotReady("no layout is known yet".to_owned()));
        };
        let last_partition = request.last_partition.0.min(last_partition);
        // If the scan covers one partition, return the first non-empty read as the page, so that
        // the page is a consistent snapshot.
        let is_single_partition = request.position.partition.0 == last_partition;
        let groups = (request.position.partition.0..=last_partition).map(Partition);
        let mut pager = Pager::new(table.id, request.range.clone(), groups)
            .after(request.position.after.clone());
        let mut builder = PageBuilder {
            cursor: request.position.clone(),
            items: Vec::new(),
            bytes: 0,
            rows_scanned: 0,
            request,
        };
        let mut fan_out = 1;
        loop {
            let elapsed_ms = self.cluster.now_ms() - start_ms;
            if elapsed_ms >= builder.request.timeout_ms {
                return Err(self.requests.quorum_unmet_error());
            }
            let options = builder.options(fan_out, builder.request.timeout_ms - elapsed_ms);
            let mut is_truncated = false;
            for result in pager.next_in_order(self.requests.strict(), options).await {
                let partition_page =
                    result.map_err(|rejection| self.requests.to_scan_rejection(rejection))?;
                is_truncated = partition_page.resume_after.is_some();
                if let PageProgress::Full(next_position) = builder.append(partition_page) {
                    return Ok(builder.finish(next_position));
                }
            }
            let next_position =
                Some(builder.cursor.clone()).filter(|cursor| cursor.partition.0 <= last_partition);
            let elapsed_ms = self.cluster.now_ms() - start_ms;
            let is_over_budget =
                builder.bytes >= MAX_PAGE_BYTES as usize || elapsed_ms >= PAGE_TIME_BUDGET_MS;
            if next_position.is_none()
                || !builder.items.is_empty() && (is_single_partition || is_over_budget)
            {
                return Ok(builder.finish(next_position));
            }
            fan_out = if is_truncated { 1 } else { (fan_out * 4).min(MAX_SCAN_FAN_OUT) };
        }
    }
}

impl PageBuilder {
    /// Returns the options for reading the rest of the page from `groups` partitions.
    fn options(&self, groups: usize, timeout_ms: u64) -> PageOptions {
        let request = &self.request;
        PageOptions {
            groups,
            // If the page is full, still request one item, to find out whether more follow.
            rows: (request.limit as usize).saturating_sub(self.items.len()).max(1),
            bytes: MAX_PAGE_BYTES,
            projection: match (request.hash_only, request.raw) {
                (true, _) => ScanProjection::Metadata,
                (false, true) => ScanProjection::ValuesAndState,
                (false, false) => ScanProjection::Values,
            },
            reverse: request.reverse,
            background: request.low_priority,
            timeout_ms,
        }
    }

    /// Adds a partition's results to the page and advances the cursor.
    fn append(&mut self, partition_page: GroupPage) -> PageProgress {
        let partition = self.cursor.partition;
        for (key, item) in partition_page.items {
            if self.items.len() >= self.request.limit as usize {
                return PageProgress::Full(Some(self.cursor.clone()));
            }
            self.rows_scanned += 1;
            let buckets = self.request.buckets.as_ref();
            if buckets.is_none_or(|buckets| buckets.contains(&key)) {
                self.bytes += size_bytes(&key, &item);
                self.items.push(to_page_item(&self.request, key.clone(), item));
            }
            self.cursor.after = Some(key);
        }
        self.cursor = match partition_page.resume_after {
            Some(resume_after) => ScanPosition { partition, after: Some(resume_after) },
            None => ScanPosition { partition: Partition(partition.0 + 1), after: None },
        };
        let is_full = self.items.len() >= self.request.limit as usize;
        match &self.cursor.after {
            // The page is full and this partition has more items.
            Some(_) if is_full => PageProgress::Full(Some(self.cursor.clone())),
            _ => PageProgress::NeedsMore,
        }
    }

    fn finish(self, next_position: Option<ScanPosition>) -> ScanPage {
        ScanPage {
            items: self.items,
            next_position,
            rows_scanned: self.rows_scanned,
            source_node: None,
        }
    }
}

/// Converts a strict-table item to the format used in scan pages.
pub(crate) fn to_page_item(request: &ScanPageRequest, key: ItemKey, item: Item) -> PageItem {
    let (written_at_us, set) = (item.written_us, conversions::to_sibling_set(&item));
    PageItem {
        key,
        written_at_us,
        state_hash: set.hash(),
        response: if request.raw {
            Response::Siblings { set, reason: None, raw: true }
        } else {
            Response::Value(conversions::to_value_response(item))
        },
        is_expired: false,
    }
}
