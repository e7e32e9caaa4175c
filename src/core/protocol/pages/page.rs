//! Coordinates paginated scans for clients, dry runs and backups.
//!
//! The caller holds the cursor, and the node keeps no state between pages.
//!
//! Guarantees: each item appears as a GET would have returned it at some time during the request.
//! Deleted items are omitted, and no item appears twice. A page that misses its quorum is rejected,
//! never truncated.
//!
//! A page consumes its partitions in order, and [reads ahead](super::read_ahead) while they are
//! sparse. It can be short or empty once it has scanned enough rows. A scan is not a consistent
//! snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};
use kinfold_cluster::catalog::Table;

use super::range_read::{JoinedRow, QuorumRangeRead, QuorumStatus};
use super::read_ahead::{MAX_READS_AHEAD, PageTotals, ReadAhead};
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
pub const MAX_BUFFERED_BYTES: u64 = 256 << 20;
/// Soft limit on the size of a page. The last item may exceed it.
const MAX_PAGE_BYTES: u64 = 4 << 20;
/// Maximum rows scanned per page, including tombstones. Reading them takes tens of milliseconds.
const MAX_PAGE_ROWS: usize = 20_000;
/// Time after which a partial page is returned, so that the client sees progress.
const MAX_PAGE_MS: u64 = 1_000;
/// Delay before a range read is hedged to another primary. A range read normally takes a few
/// milliseconds, but can take 100 times as long as a point read if the data is not cached.
const HEDGE_DELAY_MS: u64 = 250;

/// The quorum read of the next rows of one partition.
struct PartitionRead {
    partition: Partition,
    range: KeyRange,
    /// The maximum number of items per replica.
    limit: u32,
    quorum: QuorumRangeRead,
    pending_rpcs: Vec<MessageId>,
    /// Whether the read started before the page had reached its partition.
    is_ahead: bool,
}

impl PartitionRead {
    /// Sends the replica requests that the read still needs.
    fn send_requests(&mut self, io: &mut Io<'_>, page_id: u64, page: &ScanPageRequest) {
        if self.quorum.quorum_status() == QuorumStatus::Met {
            self.quorum.refetch_mismatches();
        }
        for (node, hashes_only) in self.quorum.next_requests() {
            let request = ScanRequest {
                partition: self.partition,
                range: self.range.clone(),
                buckets: page.buckets.clone(),
                reverse: page.reverse,
                limit: self.limit,
                background: page.low_priority,
                hashes_only,
            };
            self.pending_rpcs.push(io.send_request(node, (page_id, self.partition), request));
        }
        if self.quorum.quorum_status() != QuorumStatus::Waiting {
            self.cancel_rpcs(io);
        }
    }

    fn cancel_rpcs(&mut self, io: &mut Io<'_>) {
        for message_id in self.pending_rpcs.drain(..) {
            io.take_pending_rpc(message_id);
        }
    }
}

/// What a page does after it has consumed a read.
enum Progress {
    NeedsMore,
    /// The page is complete. The scan continues at this position, if any.
    Ends(Option<ScanPosition>),
    Fails(Rejection),
}

/// The state of a scan page that is being built.
struct PendingPage {
    request_id: RequestId,
    params: ScanPageRequest,
    table: Arc<Table>,
    /// The current scan position.
    position: ScanPosition,
    /// The reads of consecutive partitions, from that of `position`. Empty once the page is rendered.
    reads: VecDeque<PartitionRead>,
    read_ahead: ReadAhead,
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

impl PendingPage {
    fn totals(&self) -> PageTotals {
        let (items, rows) = (self.items.len() as u64, self.rows_scanned as u64);
        PageTotals { items, rows, bytes: self.buffered_bytes }
    }

    /// Returns how many items the page still needs. One more than fits shows that a next page exists.
    fn missing_items(&self) -> u32 {
        (self.params.limit + 1).saturating_sub(self.items.len() as u32)
    }

    /// Starts the read of up to `limit` items of a partition, from the page's position if that is in it.
    fn start_read(
        &mut self,
        io: &mut Io<'_>,
        page_id: u64,
        (partition, limit): (Partition, u32),
    ) -> PartitionRead {
        let ring = io.cluster.read_ring().expect("a page advances only with a layout");
        let preference_list = ring.preference_list(partition);
        let (n, r) = io.cluster.read_quorum(&self.table, preference_list, self.params.r);
        let quorum = QuorumRangeRead::new(
            &io.cluster.local_zone_first(preference_list, n),
            n,
            r,
            self.params.strict_quorum,
            io.me,
            |node| io.cluster.is_up(node),
        );
        let quorum = if self.params.hash_only { quorum.hashes_only() } else { quorum };
        let (is_ahead, range) = (partition != self.position.partition, self.params.range.clone());
        let range = match &self.position.after {
            Some(last_key) if !is_ahead => range.advance_past(last_key, self.params.reverse),
            _ => range,
        };
        self.hedge_at_ms =
            io.now.monotonic_ms + HEDGE_DELAY_MS + io.cluster.latency_allowance_ms(partition, n);
        let mut read =
            PartitionRead { partition, range, limit, quorum, pending_rpcs: Vec::new(), is_ahead };
        read.send_requests(io, page_id, &self.params);
        read
    }

    /// Adds the rows of the read at the page's position, and advances that position.
    fn consume(&mut self, io: &Io<'_>, read: QuorumRangeRead) -> Progress {
        if self.position.after.is_none() {
            self.read_ahead.on_partition_start(self.totals());
        }
        self.source_node = read.source_node();
        let result = read.join(self.params.reverse);
        self.rows_scanned += result.rows.len();
        let (previous_item_count, has_scanned_rows) = (self.items.len(), !result.rows.is_empty());
        let now_us = io.cluster_time_us();
        let has_ttl = |row: &JoinedRow| row.visible_until_us.is_some_and(|until_us| until_us > 0);
        if now_us == 0 && !self.params.include_deleted && result.rows.iter().any(has_ttl) {
            return Progress::Fails(unknown_cluster_time());
        }
        for row in result.rows {
            let key = row.key.clone();
            let is_visible = row.visible_until_us.is_none_or(|until_us| until_us > now_us);
            if is_visible || self.params.include_deleted {
                if self.items.len() == self.params.limit as usize {
                    // The page is full, so this item starts the next one.
                    let mut next_position = self.position.clone();
                    if is_planted(PlantedBug::CursorSkips) {
                        next_position.after = Some(key);
                    }
                    return Progress::Ends(Some(next_position));
                }
                self.buffered_bytes +=
                    row.set.as_ref().map_or(0, |set| estimate_row_bytes(&key, set));
                self.items.push(row);
                self.item_partitions.push(self.position.partition);
            }
            self.position.after = Some(key);
        }
        if has_scanned_rows
            && self.items.len() == previous_item_count
            && is_planted(PlantedBug::StopsAtTombstones)
        {
            return Progress::Ends(None);
        }
        self.position.after = result.last_key;
        if self.position.after.is_none() {
            self.position.partition.0 += 1;
            self.read_ahead.on_partition_end();
        }
        Progress::NeedsMore
    }

    /// Returns whether the read at the page's position has started.
    fn has_current_read(&self) -> bool {
        self.reads.front().is_some_and(|read| read.partition == self.position.partition)
    }

    fn cancel_reads(&mut self, io: &mut Io<'_>) {
        self.reads.drain(..).for_each(|mut read| read.cancel_rpcs(io));
    }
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
            position,
            reads: VecDeque::new(),
            read_ahead: ReadAhead::default(),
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
        self.advance(io, page_id);
    }

    /// Consumes a page's finished reads in order, and starts the next ones until the page is complete.
    fn advance(&mut self, io: &mut Io<'_>, page_id: u64) {
        loop {
            match self.step(io, page_id) {
                None => return,
                Some(Progress::NeedsMore) => {}
                Some(Progress::Ends(position)) => return self.render_page(io, page_id, position),
                Some(Progress::Fails(rejection)) => {
                    return self.finish_page(io, page_id, Err(rejection));
                }
            }
        }
    }

    /// Starts or consumes the read at a page's position. Returns `None` while that waits for replicas.
    fn step(&mut self, io: &mut Io<'_>, page_id: u64) -> Option<Progress> {
        let page = self.pages.get_mut(&page_id)?;
        if !page.has_current_read() {
            return Some(self.start_reads(io, page_id));
        }
        let read =
            page.reads.pop_front_if(|read| read.quorum.quorum_status() != QuorumStatus::Waiting)?;
        if let QuorumStatus::Unmet(response_count) = read.quorum.quorum_status() {
            if read.is_ahead {
                // The replicas may have rejected it only because so many reads came at once.
                return Some(Progress::NeedsMore);
            }
            io.counters.quorum_unmet += 1;
            let rejection = Rejection::quorum_unmet(page.params.r, response_count, false);
            return Some(Progress::Fails(rejection));
        }
        let old_bytes = page.buffered_bytes;
        let progress = page.consume(io, read.quorum);
        self.buffered_bytes += page.buffered_bytes - old_bytes;
        // A read that has been sent already is worth its remaining wait.
        let is_late =
            io.now.monotonic_ms >= page.started_ms + MAX_PAGE_MS && !page.has_current_read();
        let is_full = page.rows_scanned >= MAX_PAGE_ROWS
            || page.buffered_bytes >= MAX_PAGE_BYTES
            || self.buffered_bytes >= MAX_BUFFERED_BYTES;
        let is_scan_complete = page.position.partition > page.params.last_partition;
        Some(match progress {
            Progress::NeedsMore if (is_full || is_late) && !is_scan_complete => {
                Progress::Ends(Some(page.position.clone()))
            }
            progress => progress,
        })
    }

    /// Starts the read at a page's position, and reads ahead unless it does so already.
    fn start_reads(&mut self, io: &mut Io<'_>, page_id: u64) -> Progress {
        let Some(ring) = io.cluster.read_ring() else {
            return Progress::Fails(Rejection::NotReady("no layout is known yet".to_owned()));
        };
        let (page, partition_count) = (&self.pages[&page_id], ring.layout().partitions());
        let first = page.position.partition.0;
        let end = partition_count.min(page.params.last_partition.0.saturating_add(1));
        if first >= end {
            return Progress::Ends(None);
        }
        let mut ahead_count = 0;
        // Replicas serve background reads one at a time.
        if page.reads.is_empty() && !page.params.low_priority {
            let capacity = PageTotals {
                items: u64::from(page.params.limit) + 1,
                rows: MAX_PAGE_ROWS as u64,
                bytes: MAX_PAGE_BYTES,
            };
            let wanted = page.read_ahead.partition_count(page.totals(), capacity);
            ahead_count = wanted.min(end - first).saturating_sub(1);
        }
        if ahead_count > 0 {
            let in_use: usize =
                self.pages.values().map(|it| it.reads.len().saturating_sub(1)).sum();
            ahead_count = ahead_count.min(MAX_READS_AHEAD.saturating_sub(in_use as u32));
        }

        let page = self.pages.get_mut(&page_id).expect("it was just found");
        let missing_items = page.missing_items();
        let read = page.start_read(io, page_id, (Partition(first), missing_items));
        page.reads.push_front(read);
        let limit = ReadAhead::item_limit(missing_items, ahead_count + 1);
        for partition in (first + 1..=first + ahead_count).map(Partition) {
            let read = page.start_read(io, page_id, (partition, limit));
            page.reads.push_back(read);
        }
        Progress::NeedsMore
    }

    /// Starts rendering the collected rows, merging siblings where needed.
    fn render_page(&mut self, io: &mut Io<'_>, page_id: u64, next_position: Option<ScanPosition>) {
        let Some(pending_page) = self.pages.get_mut(&page_id) else {
            return;
        };
        pending_page.cancel_reads(io);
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

    /// Handles a replica's response to a range read, which is `None` if the request has failed.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        (page_id, partition): (u64, Partition),
        from: NodeId,
        response: Option<ScanResponse>,
    ) {
        let Some(page) = self.pages.get_mut(&page_id) else {
            return;
        };
        let Ok(index) = page.reads.binary_search_by_key(&partition, |read| read.partition) else {
            return;
        };
        let read = &mut page.reads[index];
        match response {
            Some(rows) => read.quorum.on_rows(from, &read.range, page.params.reverse, rows),
            None => read.quorum.on_failure(from),
        }
        read.send_requests(io, page_id, &page.params);
        self.advance(io, page_id);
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
            let is_rendering = pending_page.reads.is_empty();
            let is_waiting =
                |read: &&mut PartitionRead| read.quorum.quorum_status() == QuorumStatus::Waiting;
            if now_ms < pending_page.deadline_ms {
                pending_page.hedge_at_ms = u64::MAX;
                for read in pending_page.reads.iter_mut().filter(is_waiting) {
                    io.counters.hedged += 1;
                    read.quorum.on_hedge();
                    read.send_requests(io, page_id, &pending_page.params);
                }
                if !is_rendering {
                    self.advance(io, page_id);
                }
                continue;
            }
            if is_rendering {
                pending_page.renderer.on_timeout();
                self.merge_next(io, page_id);
                continue;
            }
            for message_id in &pending_page.reads[0].pending_rpcs {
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
        if let Some(mut pending_page) = self.pages.remove(&page_id) {
            self.buffered_bytes -= pending_page.buffered_bytes;
            pending_page.cancel_reads(io);
            let request = pending_page.request_id;
            io.effects.push(Effect::ScanPage { request, page });
        }
    }
}
