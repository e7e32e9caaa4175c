//! Coordinates paginated scans for clients, dry runs and backups.
//!
//! The caller holds the cursor, and the node keeps no state between pages.
//!
//! Guarantees: each item appears as a GET would have returned it at some time during the request.
//! Deleted items are omitted, and no item appears twice. A page that misses its quorum is rejected,
//! never truncated.
//!
//! A page can be short or empty once it has scanned enough rows. A scan is not a consistent
//! snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};
use kinfold_cluster::catalog::Table;

use super::range_read::{JoinedRow, QuorumRangeRead, QuorumStatus};
use super::renderer::PageRenderer;
use crate::anti_entropy::estimate_row_bytes;
use crate::effect::{
    Effect, ModuleResponse, PageItem, RequestId, ScanPage, ScanPageRequest, ScanPosition,
};
use crate::io::{InternalEvent, Io, Job};
use crate::item::rendering::unknown_cluster_time;
use crate::message::{MessageId, Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::scan::{KeyRange, ScanRequest, ScanResponse};

/// Maximum number of scan pages that a node builds concurrently; further requests are rejected.
/// Each page reads about 256 KiB from each primary at a time.
pub const MAX_CONCURRENT_PAGES: usize = 512;
/// Soft limit on the bytes buffered by all unfinished pages. At the limit, pages are returned early
/// and new requests are rejected.
const MAX_BUFFERED_BYTES: u64 = 256 << 20;
/// Soft limit on the size of a page. The last item may exceed it.
const MAX_PAGE_BYTES: u64 = 4 << 20;
/// Maximum rows scanned per page, including tombstones. Reading them takes tens of milliseconds.
const MAX_PAGE_ROWS: usize = 20_000;
/// Time after which a partial page is returned, so that the client sees progress.
const MAX_PAGE_MS: u64 = 1_000;
/// Delay before a range read is hedged to another primary. A range read normally takes a few
/// milliseconds, but can take 100 times as long as a point read if the data is not cached.
const HEDGE_DELAY_MS: u64 = 250;

/// The state of a scan page that is being built.
struct PendingPage {
    request_id: RequestId,
    params: ScanPageRequest,
    table: Arc<Table>,
    /// The current scan position.
    position: ScanPosition,
    range: KeyRange,
    range_read: Option<QuorumRangeRead>,
    pending_rpcs: Vec<MessageId>,
    /// The items collected so far, in scan order.
    items: Vec<JoinedRow>,
    /// The partition of each item, so that the page can end after any of them.
    item_partitions: Vec<Partition>,
    /// Number of rows scanned for this page, including tombstones and expired items.
    rows_scanned: usize,
    buffered_bytes: u64,
    source_node: Option<NodeId>,
    started_ms: u64,
    hedge_at_ms: u64,
    deadline_ms: u64,
    /// The start of the next page, set once this page has been read.
    next_position: Option<ScanPosition>,
    renderer: PageRenderer,
}

/// Tracks the scan pages that this node is building.
#[derive(Default)]
pub(crate) struct ScanCoordinator {
    pages: BTreeMap<u64, PendingPage>,
    buffered_bytes: u64,
}

impl ScanCoordinator {
    /// Returns the number of pages in progress.
    pub fn len(&self) -> usize {
        self.pages.len()
    }

    /// Starts building a scan page, or rejects the request.
    pub fn on_request(&mut self, io: &mut Io<'_>, request_id: RequestId, params: ScanPageRequest) {
        let is_overloaded =
            self.pages.len() >= MAX_CONCURRENT_PAGES || self.buffered_bytes >= MAX_BUFFERED_BYTES;
        let table =
            match (io.cluster.table(params.table), io.cluster.readiness(io.now.monotonic_ms)) {
                (None, _) => Err(Rejection::NoSuchTable),
                (_, Err(reason)) => Err(Rejection::NotReady(reason.to_string())),
                _ if is_overloaded => Err(Rejection::Overloaded),
                (Some(table), Ok(())) => Ok(table.clone()),
            };
        let table = match table {
            Ok(table) => table,
            Err(rejection) => {
                let page = Err(rejection);
                return io.effects.push(Effect::ScanPage { request: request_id, page });
            }
        };
        let page_id = io.next_id();
        let started_ms = io.now.monotonic_ms;
        let position = params.position.clone();
        let pending_page = PendingPage {
            request_id,
            table,
            range: remaining_range(&params, &position),
            position,
            range_read: None,
            pending_rpcs: Vec::new(),
            items: Vec::new(),
            item_partitions: Vec::new(),
            rows_scanned: 0,
            buffered_bytes: 0,
            source_node: None,
            started_ms,
            hedge_at_ms: u64::MAX,
            deadline_ms: started_ms + params.timeout_ms.max(1),
            next_position: None,
            renderer: PageRenderer::default(),
            params,
        };
        self.pages.insert(page_id, pending_page);
        self.start_range_read(io, page_id);
    }

    /// Starts a quorum range read at the current position, or completes the page if no partitions
    /// remain.
    fn start_range_read(&mut self, io: &mut Io<'_>, page_id: u64) {
        let Some(pending_page) = self.pages.get_mut(&page_id) else {
            return;
        };
        let Some(ring) = io.cluster.read_ring() else {
            let rejection = Rejection::NotReady("no layout is known yet".to_owned());
            return self.finish_page(io, page_id, Err(rejection));
        };
        if pending_page.position.partition > pending_page.params.last_partition
            || pending_page.position.partition.0 >= ring.layout().partitions()
        {
            return self.render_page(io, page_id, None);
        }
        let preference_list = ring.preference_list(pending_page.position.partition);
        let (replication_factor, read_quorum) =
            io.cluster.read_quorum(&pending_page.table, preference_list, pending_page.params.r);
        let strict_quorum = pending_page.params.strict_quorum;
        let is_up = |node| io.cluster.is_up(node);
        let range_read = QuorumRangeRead::new(
            &io.cluster.local_zone_first(preference_list, replication_factor),
            replication_factor,
            read_quorum,
            strict_quorum,
            io.me,
            is_up,
        );
        pending_page.range_read =
            Some(if pending_page.params.hash_only { range_read.hashes_only() } else { range_read });
        let allowance_ms =
            io.cluster.latency_allowance_ms(pending_page.position.partition, replication_factor);
        pending_page.hedge_at_ms = io.now.monotonic_ms + HEDGE_DELAY_MS + allowance_ms;
        self.advance_range_read(io, page_id);
    }

    /// Sends the replica requests that the range read needs, and consumes its rows once the quorum
    /// is met.
    fn advance_range_read(&mut self, io: &mut Io<'_>, page_id: u64) {
        let Some(pending_page) = self.pages.get_mut(&page_id) else {
            return;
        };
        let Some(range_read) = &mut pending_page.range_read else {
            return;
        };
        if range_read.quorum_status() == QuorumStatus::Met {
            range_read.refetch_mismatches();
        }
        for (node, hash_only) in range_read.next_requests() {
            let params = ScanRequest {
                partition: pending_page.position.partition,
                range: pending_page.range.clone(),
                buckets: pending_page.params.buckets.clone(),
                reverse: pending_page.params.reverse,
                // Request one extra item to detect whether there is a next page.
                limit: (pending_page.params.limit + 1)
                    .saturating_sub(pending_page.items.len() as u32),
                background: pending_page.params.low_priority,
                hashes_only: hash_only,
            };
            let message_id = io.send_request(node, page_id, params);
            pending_page.pending_rpcs.push(message_id);
        }
        match range_read.quorum_status() {
            QuorumStatus::Waiting => {}
            QuorumStatus::Unmet(response_count) => {
                io.counters.quorum_unmet += 1;
                let rejection =
                    Rejection::quorum_unmet(pending_page.params.r, response_count, false);
                self.finish_page(io, page_id, Err(rejection));
            }
            QuorumStatus::Met => self.finish_range_read(io, page_id),
        }
    }

    /// Adds the rows of a completed quorum range read to the page, and starts another range read
    /// unless the page is full.
    fn finish_range_read(&mut self, io: &mut Io<'_>, page_id: u64) {
        let Some(pending_page) = self.pages.get_mut(&page_id) else {
            return;
        };
        let Some(range_read) = pending_page.range_read.take() else {
            return;
        };
        for message_id in pending_page.pending_rpcs.drain(..) {
            io.take_pending_rpc(message_id);
        }
        pending_page.source_node = range_read.source_node();
        let range_result = range_read.join(pending_page.params.reverse);
        pending_page.rows_scanned += range_result.rows.len();
        let limit = pending_page.params.limit as usize;
        let (previous_item_count, has_scanned_rows) =
            (pending_page.items.len(), !range_result.rows.is_empty());
        let now_us = io.cluster_time_us();
        let has_ttl = |row: &super::range_read::JoinedRow| {
            row.visible_until_us.is_some_and(|until_us| until_us > 0)
        };
        if now_us == 0
            && !pending_page.params.include_deleted
            && range_result.rows.iter().any(has_ttl)
        {
            return self.finish_page(io, page_id, Err(unknown_cluster_time()));
        }
        for row in range_result.rows {
            let key = row.key.clone();
            let is_visible = row.visible_until_us.is_none_or(|until_us| until_us > now_us);
            if is_visible || pending_page.params.include_deleted {
                if pending_page.items.len() == limit {
                    // The page is full, so this item starts the next one.
                    let mut next_position = pending_page.position.clone();
                    if is_planted(PlantedBug::CursorSkips) {
                        next_position.after = Some(key);
                    }
                    return self.render_page(io, page_id, Some(next_position));
                }
                let set = row.set.as_ref();
                let row_bytes = set.map_or(0, |set| estimate_row_bytes(&key, set));
                pending_page.buffered_bytes += row_bytes;
                self.buffered_bytes += row_bytes;
                pending_page.items.push(row);
                pending_page.item_partitions.push(pending_page.position.partition);
            }
            pending_page.position.after = Some(key);
        }
        if has_scanned_rows
            && pending_page.items.len() == previous_item_count
            && is_planted(PlantedBug::StopsAtTombstones)
        {
            return self.render_page(io, page_id, None);
        }
        match range_result.last_key {
            Some(key) => pending_page.position.after = Some(key),
            None => {
                pending_page.position.partition.0 += 1;
                pending_page.position.after = None;
            }
        }
        pending_page.range = remaining_range(&pending_page.params, &pending_page.position);
        let is_scan_complete = pending_page.position.partition > pending_page.params.last_partition;
        let is_page_full = pending_page.rows_scanned >= MAX_PAGE_ROWS
            || pending_page.buffered_bytes >= MAX_PAGE_BYTES
            || self.buffered_bytes >= MAX_BUFFERED_BYTES
            || io.now.monotonic_ms >= pending_page.started_ms + MAX_PAGE_MS;
        if is_page_full && !is_scan_complete {
            let position = pending_page.position.clone();
            return self.render_page(io, page_id, Some(position));
        }
        self.start_range_read(io, page_id);
    }

    /// Starts rendering the collected rows, merging siblings where needed.
    fn render_page(&mut self, io: &mut Io<'_>, page_id: u64, next_position: Option<ScanPosition>) {
        let Some(pending_page) = self.pages.get_mut(&page_id) else {
            return;
        };
        pending_page.next_position = next_position;
        for row in std::mem::take(&mut pending_page.items) {
            let set = row.set.unwrap_or_default();
            let state_hash = row.state_hash.unwrap_or_else(|| set.hash());
            let item = (row.key, state_hash, set);
            pending_page.renderer.add_item(io, &pending_page.table, item, pending_page.params.raw);
        }
        self.merge_next(io, page_id);
    }

    /// Submits the page's next sibling merges, or returns the page once all merges are done.
    fn merge_next(&mut self, io: &mut Io<'_>, page_id: u64) {
        let Some(pending_page) = self.pages.get_mut(&page_id) else {
            return;
        };
        let job_for_item = |index| Job::ScanMerge(page_id, index);
        if pending_page.renderer.submit_merges(io, job_for_item) {
            let (items, rejection) = pending_page.renderer.take_items();
            if let Some(rejection) = rejection {
                // Return a short page if possible, so that a scan with slow merges makes progress.
                let Some(last_item) = items.last() else {
                    return self.finish_page(io, page_id, Err(rejection));
                };
                pending_page.next_position = Some(ScanPosition {
                    partition: pending_page.item_partitions[items.len() - 1],
                    after: Some(last_item.key.clone()),
                });
            }
            let is_visible = |item: &PageItem| !matches!(item.response, Response::Absent { .. });
            let page = ScanPage {
                items: items.into_iter().filter(is_visible).collect(),
                next_position: pending_page.next_position.take(),
                rows_scanned: pending_page.rows_scanned as u64,
                source_node: pending_page.source_node,
            };
            self.finish_page(io, page_id, Ok(page));
        }
    }

    /// Handles the merge result for one item of a page.
    pub fn on_module_response(
        &mut self,
        io: &mut Io<'_>,
        page_id: u64,
        index: usize,
        reply: ModuleResponse,
    ) {
        let Some(pending_page) = self.pages.get_mut(&page_id) else {
            return;
        };
        pending_page.renderer.on_module_response(io, &pending_page.table, index, reply);
        self.merge_next(io, page_id);
    }

    /// Handles a replica's response to a range read.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        page_id: u64,
        from: NodeId,
        response: Result<ScanResponse, Rejection>,
    ) {
        let Some(pending_page) = self.pages.get_mut(&page_id) else {
            return;
        };
        if let Some(range_read) = &mut pending_page.range_read {
            match response {
                Ok(rows) => {
                    range_read.on_rows(from, &pending_page.range, pending_page.params.reverse, rows)
                }
                Err(_) => range_read.on_failure(from),
            }
        }
        self.advance_range_read(io, page_id);
    }

    /// Handles a range read request that will get no response.
    pub fn on_lost(&mut self, io: &mut Io<'_>, page_id: u64, node: NodeId) {
        let pending_page = self.pages.get_mut(&page_id);
        if let Some(range_read) =
            pending_page.and_then(|pending_page| pending_page.range_read.as_mut())
        {
            range_read.on_failure(node);
        }
        self.advance_range_read(io, page_id);
    }

    /// Hedges slow range reads, and ends pages whose deadline has passed.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let is_due = |(_, pending_page): &(&u64, &PendingPage)| {
            now_ms >= pending_page.hedge_at_ms.min(pending_page.deadline_ms)
        };
        let due_page_ids: Vec<u64> =
            self.pages.iter().filter(is_due).map(|(page_id, _)| *page_id).collect();
        for page_id in due_page_ids {
            let Some(pending_page) = self.pages.get_mut(&page_id) else {
                continue;
            };
            if now_ms < pending_page.deadline_ms {
                pending_page.hedge_at_ms = u64::MAX;
                if let Some(range_read) = &mut pending_page.range_read {
                    io.counters.hedged += 1;
                    range_read.on_hedge();
                }
                self.advance_range_read(io, page_id);
                continue;
            }
            let Some(_) = &pending_page.range_read else {
                pending_page.renderer.on_timeout();
                self.merge_next(io, page_id);
                continue;
            };
            for message_id in &pending_page.pending_rpcs {
                if let Some(node) = io.pending_rpc_target(*message_id) {
                    io.queue_event(InternalEvent::PeerTimedOut(node));
                }
            }
            io.counters.quorum_unmet += 1;
            let rejection = Rejection::quorum_unmet(pending_page.params.r, 0, false);
            self.finish_page(io, page_id, Err(rejection));
        }
    }

    fn finish_page(&mut self, io: &mut Io<'_>, page_id: u64, page: Result<ScanPage, Rejection>) {
        if let Some(pending_page) = self.pages.remove(&page_id) {
            self.buffered_bytes -= pending_page.buffered_bytes;
            for message_id in pending_page.pending_rpcs {
                io.take_pending_rpc(message_id);
            }
            let request = pending_page.request_id;
            io.effects.push(Effect::ScanPage { request, page });
        }
    }
}

/// Returns the key range that remains to be scanned after `position`.
fn remaining_range(params: &ScanPageRequest, position: &ScanPosition) -> KeyRange {
    match &position.after {
        Some(last_scanned_key) => {
            params.range.clone().advance_past(last_scanned_key, params.reverse)
        }
        None => params.range.clone(),
    }
}
