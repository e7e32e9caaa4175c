//! Serves the change feed of eventual tables.
//!
//! Each partition is read from one of its primaries, one node at a time; see
//! [`changes`](crate::changes). The consumer's cursor holds all positions. If a primary is down or
//! no longer has the changes, the read fails over to another primary at their last sync point.
//!
//! Long polling is cheap: all consumers that wait on the same table and primary share one periodic
//! poll.
//!
//! Guarantees: a cursor covers exactly the changes that were delivered. A consumer receives every
//! write since it subscribed, or an error if no primary retains them or too few can be reached.

pub(crate) mod fetcher;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use fetcher::ChangeFetcher;
use kinfold_causality::id::{NodeId, Partition, TableId};
use kinfold_cluster::catalog::{Table, TableDefinition};

use super::renderer::PageRenderer;
use crate::changes::{
    CatchUpPoint, ChangeBatch, ChangeFeedCursor, ChangeFeedPage, ChangeFeedRequest,
    ChangeFeedStart, ChangeLogCaller, ChangeLogPosition, ChangeLogRead, ChangeLogRequest,
    ChangeLogStart, ChangedRow, CursorSource, MAX_PAGE_ITEMS, PartitionSet,
};
use crate::cluster::primaries;
use crate::effect::{Effect, ModuleResponse, RequestId};
use crate::io::{Io, Job};
use crate::message::Rejection;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::repair::change_log::now_us;
use crate::trees::ReplicationFactor;

/// Maximum concurrent change feed consumers per node; more are rejected. A long-polling consumer
/// takes about 1 KB.
pub const MAX_CONSUMERS: usize = 16_384;
/// Soft limit on the value bytes in a change feed page.
const MAX_PAGE_BYTES: usize = 4 << 20;
/// The same while many consumers wait for a fetch, because each holds its unfinished page meanwhile.
const MAX_BUSY_PAGE_BYTES: usize = 8 << 10;
/// Time after which a non-empty page is returned even if more changes are available.
const MAX_PAGE_MS: u64 = 1_000;
/// Time limit for merging the siblings of all items on a page. It is generous because large merges
/// queue, and a page that exceeds it is rejected as a whole.
const MERGE_TIMEOUT_MS: u64 = 30_000;
/// How long a change feed request retries primaries that are not ready. A primary enables its
/// change log shortly after starting, or after learning that the table has a change feed.
const RETRY_TIMEOUT_MS: u64 = 3_000;
/// Delay between retries when no primary is ready.
const RETRY_INTERVAL_MS: u64 = 100;
/// Interval at which peers are polled for changes on behalf of waiting consumers.
const POLL_INTERVAL_MS: u64 = 100;
/// Time after which a poll for new changes is treated as failed if the peer has not responded.
const POLL_TIMEOUT_MS: u64 = 2_000;

/// The partitions that a change feed consumer reads from one node.
#[derive(Clone, Debug)]
struct FeedSource {
    node: NodeId,
    partitions: PartitionSet,
    log_start: ChangeLogStart,
    /// When the consumer was last caught up on these partitions.
    catch_up_point: CatchUpPoint,
    /// Whether the consumer has reached the end of this node's change log.
    is_fully_read: bool,
}

/// The processing stage of a change feed request.
enum ConsumerStage {
    /// A change log read for the first entry of `FeedConsumer::sources` is in flight or queued.
    Fetching,
    /// No primary was available, and the fetch will be retried.
    Backoff,
    LongPolling,
    Rendering(PageRenderer),
}

struct FeedConsumer {
    request_id: RequestId,
    params: ChangeFeedRequest,
    table: Arc<Table>,
    subscribed_at_us: u64,
    /// The nodes and partitions whose change logs this consumer reads, in read order.
    sources: VecDeque<FeedSource>,
    /// Primaries that failed or rejected a fetch for this page.
    failed_nodes: BTreeSet<NodeId>,
    nodes_past_retention: BTreeSet<NodeId>,
    rows: Vec<ChangedRow>,
    page_bytes: usize,
    replica_lag_ms: u64,
    stage: ConsumerStage,
    /// The cluster time and the partition layout version at which the current change log fetch
    /// started.
    fetch_start_point: CatchUpPoint,
    started_ms: u64,
    /// When the current backoff, long poll or merge times out.
    due_ms: u64,
}

/// The state of polling one node for changes to one table.
#[derive(Default)]
struct PollState {
    last_position: Option<(u64, Vec<u64>)>,
    in_flight: bool,
    next_poll_ms: u64,
}

/// Tracks the change feed requests that this node is serving.
#[derive(Default)]
pub(crate) struct ChangeFeedCoordinator {
    consumers: BTreeMap<u64, FeedConsumer>,
    fetcher: ChangeFetcher,
    polls: BTreeMap<(TableId, NodeId), PollState>,
}

impl ChangeFeedCoordinator {
    /// Starts building a change feed page, or rejects the request.
    pub fn on_request(
        &mut self,
        io: &mut Io<'_>,
        request_id: RequestId,
        params: ChangeFeedRequest,
    ) {
        let now_ms = io.now.monotonic_ms;
        let table = match io.cluster.table(params.table) {
            None => Err(Rejection::NoSuchTable),
            Some(_) if self.consumers.len() >= MAX_CONSUMERS => Err(Rejection::Overloaded),
            Some(table) => match io.cluster.readiness(now_ms) {
                Ok(()) => Ok(table.clone()),
                Err(reason) => Err(Rejection::NotReady(reason.to_string())),
            },
        };
        let table = match table {
            Ok(table) => table,
            Err(rejection) => return respond(io, request_id, Err(rejection)),
        };
        let current_point = current_catch_up_point(io);
        let initial_sources = |log_start| {
            let ring = io.cluster.read_ring();
            let partitions = ring.map_or(0, |ring| ring.layout().partitions());
            VecDeque::from([FeedSource {
                // Use a placeholder node id, so that `select_source` assigns the partitions to real
                // primaries.
                node: NodeId::UNSPECIFIED,
                partitions: (0..partitions).map(Partition).collect(),
                log_start,
                catch_up_point: current_point,
                is_fully_read: false,
            }])
        };
        let (subscribed_at_us, sources) = match &params.start {
            ChangeFeedStart::Now => (current_point.at_us, initial_sources(ChangeLogStart::Now)),
            ChangeFeedStart::Start => (current_point.at_us, initial_sources(ChangeLogStart::Start)),
            ChangeFeedStart::After(cursor) => {
                let cursor_sources = cursor.sources.iter().cloned();
                let sources = cursor_sources
                    .map(|cursor_sources| FeedSource {
                        node: cursor_sources.node,
                        partitions: cursor_sources.partitions,
                        log_start: ChangeLogStart::After(cursor_sources.position),
                        catch_up_point: cursor_sources.caught_up,
                        is_fully_read: false,
                    })
                    .collect();
                (cursor.subscribed_at_us, sources)
            }
        };
        let consumer_id = io.next_id();
        let consumer = FeedConsumer {
            request_id,
            table,
            subscribed_at_us,
            sources,
            failed_nodes: BTreeSet::new(),
            nodes_past_retention: BTreeSet::new(),
            rows: Vec::new(),
            page_bytes: 0,
            replica_lag_ms: 0,
            stage: ConsumerStage::LongPolling,
            fetch_start_point: current_point,
            started_ms: now_ms,
            due_ms: u64::MAX,
            params,
        };
        self.consumers.insert(consumer_id, consumer);
        self.fetch_next(io, consumer_id);
    }

    /// Advances a change feed request: reads the next node's change log, starts a long poll, or
    /// completes the page.
    fn fetch_next(&mut self, io: &mut Io<'_>, consumer_id: u64) {
        let Some(consumer) = self.consumers.get_mut(&consumer_id) else {
            return;
        };
        let now_ms = io.now.monotonic_ms;
        // Ignore the item limit until every source node has reported its change log position. A new
        // consumer's cursor needs all of these positions.
        let has_positions =
            consumer.sources.iter().all(|source| source.log_start != ChangeLogStart::Now);
        let max_page_bytes =
            if self.fetcher.is_busy() { MAX_BUSY_PAGE_BYTES } else { MAX_PAGE_BYTES };
        let is_page_full = consumer.rows.len() >= consumer.params.limit as usize && has_positions
            || consumer.page_bytes >= max_page_bytes
            || !consumer.rows.is_empty() && now_ms >= consumer.started_ms + MAX_PAGE_MS;
        let all_sources_read = consumer.sources.iter().all(|source| source.is_fully_read);
        if all_sources_read
            && consumer.rows.is_empty()
            && consumer.params.wait_ms > 0
            && consumer.params.limit > 0
        {
            let wait_deadline_ms = consumer.started_ms + consumer.params.wait_ms;
            if now_ms < wait_deadline_ms {
                consumer.due_ms = wait_deadline_ms;
                consumer.stage = ConsumerStage::LongPolling;
                return;
            }
        }
        if is_page_full || all_sources_read {
            return self.render_page(io, consumer_id);
        }
        while consumer.sources.front().is_some_and(|source| source.is_fully_read) {
            consumer.sources.rotate_left(1);
        }
        let table = io.cluster.table(consumer.params.table).unwrap_or(&consumer.table);
        let replication_factor = table.replicas.read() as ReplicationFactor;
        if let Err(rejection) = consumer.select_source(io, replication_factor) {
            if has_positions && !consumer.rows.is_empty() {
                // Return the changes fetched so far. The next page retries the failed source.
                return self.render_page(io, consumer_id);
            }
            let can_retry = now_ms < consumer.started_ms + RETRY_TIMEOUT_MS && !io.is_draining;
            if rejection == Rejection::CursorExpired || !can_retry {
                return self.finish_request(io, consumer_id, Err(rejection));
            }
            consumer.failed_nodes.clear();
            consumer.stage = ConsumerStage::Backoff;
            consumer.due_ms = now_ms + RETRY_INTERVAL_MS;
            return;
        }
        let Some(source) = consumer.sources.front() else {
            return self.render_page(io, consumer_id);
        };
        consumer.fetch_start_point = current_catch_up_point(io);
        let retention_ms = consumer.table.definition.changes.unwrap_or_default();
        let Some(is_within_retention) =
            source.catch_up_point.is_within_retention(consumer.fetch_start_point, retention_ms)
        else {
            return self.finish_request(io, consumer_id, Err(Rejection::CursorExpired));
        };
        let limit = consumer.params.limit.clamp(1, MAX_PAGE_ITEMS) as usize;
        let params = ChangeLogRead {
            table: consumer.params.table,
            partitions: source.partitions.clone(),
            start: source.log_start.clone(),
            subscribed_at_us: consumer.subscribed_at_us,
            is_within_retention,
            limit: limit.saturating_sub(consumer.rows.len()).max(1) as u32,
        };
        let node = source.node;
        consumer.stage = ConsumerStage::Fetching;
        consumer.due_ms = u64::MAX;
        self.fetcher.fetch(io, consumer_id, node, params);
    }

    /// Resumes queued consumers while there is capacity for more fetches.
    fn resume_queued(&mut self, io: &mut Io<'_>) {
        while let Some(consumer_id) = self.fetcher.next_queued() {
            self.fetch_next(io, consumer_id);
        }
    }

    /// Delivers a primary's response to all consumers that share the fetch.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        fetch_id: u64,
        from: NodeId,
        response: Result<ChangeBatch, Rejection>,
    ) {
        let response_bytes = response.as_ref().map_or(0, |batch| {
            let rows = batch.rows.iter();
            rows.map(|row| row.set.max_encoded_bytes()).sum()
        });
        let Some((consumer_ids, subscribed_at_us)) =
            self.fetcher.complete_fetch(fetch_id, response_bytes)
        else {
            return;
        };
        for (index, consumer_id) in consumer_ids.into_iter().enumerate() {
            if let Some(consumer) = self.consumers.get_mut(&consumer_id) {
                match &response {
                    // Ignore `CursorExpired` from a shared fetch and fetch again: this consumer
                    // subscribed later than the fetch's initiator, so a fetch of its own may
                    // succeed.
                    Err(Rejection::CursorExpired)
                        if consumer.subscribed_at_us != subscribed_at_us => {}
                    Err(rejection) => consumer.on_rejected(from, rejection),
                    Ok(batch) => consumer.add_batch(batch.clone(), index == 0),
                }
                self.fetch_next(io, consumer_id);
            }
        }
        self.resume_queued(io);
    }

    /// Handles a change log fetch that will get no response, by retrying each waiting consumer on
    /// another primary.
    pub fn on_lost(&mut self, io: &mut Io<'_>, fetch_id: u64, node: NodeId) {
        let consumer_ids = self.fetcher.complete_fetch(fetch_id, 0);
        for consumer_id in consumer_ids.into_iter().flat_map(|(consumer_ids, _)| consumer_ids) {
            if let Some(consumer) = self.consumers.get_mut(&consumer_id) {
                consumer.failed_nodes.insert(node);
                self.fetch_next(io, consumer_id);
            }
        }
        self.resume_queued(io);
    }

    /// Starts rendering the fetched rows, merging siblings where needed.
    fn render_page(&mut self, io: &mut Io<'_>, consumer_id: u64) {
        let Some(consumer) = self.consumers.get_mut(&consumer_id) else {
            return;
        };
        if let Err(rejection) = consumer.check_caught_up(io) {
            return self.finish_request(io, consumer_id, Err(rejection));
        }
        let mut renderer = PageRenderer::default();
        for ChangedRow { key, state, set } in std::mem::take(&mut consumer.rows) {
            renderer.add_item(io, &consumer.table, (key, state, set), consumer.params.raw);
        }
        consumer.stage = ConsumerStage::Rendering(renderer);
        consumer.due_ms = io.now.monotonic_ms + MERGE_TIMEOUT_MS;
        self.merge_next(io, consumer_id);
    }

    /// Submits the page's next sibling merges, or responds to the consumer once all merges are
    /// done.
    fn merge_next(&mut self, io: &mut Io<'_>, consumer_id: u64) {
        let Some(consumer) = self.consumers.get_mut(&consumer_id) else {
            return;
        };
        let ConsumerStage::Rendering(renderer) = &mut consumer.stage else {
            return;
        };
        if renderer.submit_merges(io, |index| Job::ChangeFeedMerge(consumer_id, index)) {
            let (items, rejection) = renderer.take_items();
            if let Some(rejection) = rejection {
                // The cursor is past all fetched rows, so a short page would skip changes.
                return self.finish_request(io, consumer_id, Err(rejection));
            }
            let changes = ChangeFeedPage {
                items,
                has_more: consumer.sources.iter().any(|source| !source.is_fully_read),
                cursor: consumer.cursor(),
                replica_lag_ms: consumer.replica_lag_ms,
            };
            self.finish_request(io, consumer_id, Ok(changes));
        }
    }

    /// Handles the merge result for one item of a page.
    pub fn on_module_response(
        &mut self,
        io: &mut Io<'_>,
        consumer_id: u64,
        index: usize,
        reply: ModuleResponse,
    ) {
        if let Some(consumer) = self.consumers.get_mut(&consumer_id)
            && let ConsumerStage::Rendering(renderer) = &mut consumer.stage
        {
            renderer.on_module_response(io, &consumer.table, index, reply);
            self.merge_next(io, consumer_id);
        }
    }

    fn finish_request(
        &mut self,
        io: &mut Io<'_>,
        consumer_id: u64,
        changes: Result<ChangeFeedPage, Rejection>,
    ) {
        if let Some(consumer) = self.consumers.remove(&consumer_id) {
            respond(io, consumer.request_id, changes);
        }
    }

    /// Handles timeouts and retries, and polls for changes on behalf of waiting consumers.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        if self.consumers.is_empty() {
            self.polls.clear();
            return;
        }
        if io.is_draining {
            // End long polls early, so that consumers reconnect to another node.
            let waiting_consumers = self.consumers.values_mut();
            let waiting_consumers = waiting_consumers
                .filter(|consumer| matches!(consumer.stage, ConsumerStage::LongPolling));
            waiting_consumers.for_each(|consumer| consumer.due_ms = 0);
        }
        for (fetch_id, node) in self.fetcher.check_timeouts(io) {
            self.on_lost(io, fetch_id, node);
        }
        let now_ms = io.now.monotonic_ms;
        let due_consumers = self.consumers.iter().filter(|(_, consumer)| now_ms >= consumer.due_ms);
        let due_consumers: Vec<u64> = due_consumers.map(|(consumer_id, _)| *consumer_id).collect();
        for consumer_id in due_consumers {
            let Some(consumer) = self.consumers.get_mut(&consumer_id) else {
                continue;
            };
            match &mut consumer.stage {
                ConsumerStage::Fetching => {}
                ConsumerStage::Backoff => self.fetch_next(io, consumer_id),
                ConsumerStage::LongPolling => self.render_page(io, consumer_id),
                ConsumerStage::Rendering(renderer) => {
                    renderer.on_timeout();
                    self.merge_next(io, consumer_id);
                }
            }
        }
        self.poll(io);
    }

    /// Polls the source nodes of all waiting consumers for new changes.
    fn poll(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let waiting_consumers = self.consumers.values();
        let waiting_consumers = waiting_consumers
            .filter(|consumer| matches!(consumer.stage, ConsumerStage::LongPolling));
        let poll_targets: BTreeSet<(TableId, NodeId)> = waiting_consumers
            .flat_map(|consumer| {
                let nodes = consumer.sources.iter().map(|source| source.node);
                nodes.map(|node| (consumer.params.table, node))
            })
            .collect();
        self.polls.retain(|key, _| poll_targets.contains(key));
        for (table, node) in poll_targets {
            let poll = self.polls.entry((table, node)).or_default();
            if now_ms < poll.next_poll_ms {
                continue;
            }
            if poll.in_flight || !(node == io.me || io.cluster.is_up(node)) {
                // The node is unresponsive. Wake its consumers so that they fail over.
                poll.in_flight = false;
                self.wake_consumers(io, table, node);
                continue;
            }
            poll.in_flight = true;
            poll.next_poll_ms = now_ms + POLL_TIMEOUT_MS;
            io.send_request(node, ChangeLogCaller::Poll(table), ChangeLogRequest::Poll(table));
        }
    }

    /// Wakes the waiting consumers if the polled log position changed or the poll failed.
    pub fn on_poll_response(
        &mut self,
        io: &mut Io<'_>,
        table: TableId,
        node: NodeId,
        response: Result<ChangeBatch, Rejection>,
    ) {
        let Some(poll) = self.polls.get_mut(&(table, node)) else {
            return;
        };
        poll.in_flight = false;
        // Poll the local node on every tick, because reading the local change log is cheap. Poll
        // peers once per interval.
        let pause_ms = if node == io.me { 0 } else { POLL_INTERVAL_MS };
        poll.next_poll_ms = io.now.monotonic_ms + pause_ms;
        let position = response
            .ok()
            .map(|response| (response.position.log_id, response.position.last_read_sequences));
        // Wake the consumers on the first poll response too, since a change may have been logged
        // after their last fetch.
        if position.is_none() || poll.last_position != position {
            poll.last_position = position;
            self.wake_consumers(io, table, node);
        }
    }

    /// Restarts the fetch for all consumers that long-poll `node` for changes to `table`.
    fn wake_consumers(&mut self, io: &mut Io<'_>, table: TableId, node: NodeId) {
        let is_waiting = |consumer: &FeedConsumer| {
            let mut sources = consumer.sources.iter();
            let reads_from_node =
                consumer.params.table == table && sources.any(|source| source.node == node);
            matches!(consumer.stage, ConsumerStage::LongPolling) && reads_from_node
        };
        let waiting_consumers = self.consumers.iter().filter(|(_, consumer)| is_waiting(consumer));
        let consumer_ids: Vec<u64> =
            waiting_consumers.map(|(consumer_id, _)| *consumer_id).collect();
        for consumer_id in consumer_ids {
            if let Some(consumer) = self.consumers.get_mut(&consumer_id) {
                consumer.failed_nodes.clear();
                consumer.nodes_past_retention.clear();
                for source in &mut consumer.sources {
                    source.is_fully_read &= source.node != node;
                }
            }
            self.fetch_next(io, consumer_id);
        }
    }
}

impl FeedConsumer {
    /// Adds a fetched batch of changes to the page. Only the consumer's own fetch shows that the
    /// consumer is caught up, because a shared fetch may have started before this request.
    fn add_batch(&mut self, batch: ChangeBatch, is_own_fetch: bool) {
        self.replica_lag_ms = self.replica_lag_ms.max(batch.replica_lag_ms);
        for row in batch.rows {
            self.page_bytes += row.set.max_encoded_bytes();
            self.rows.push(row);
        }
        if let Some(source) = self.sources.front_mut() {
            // Always mark the source as fully read for `ChangeLogStart::Now`, which asks for no
            // earlier changes.
            source.is_fully_read =
                batch.done && is_own_fetch || source.log_start == ChangeLogStart::Now;
            if source.is_fully_read {
                source.catch_up_point = self.fetch_start_point;
            }
            source.log_start = ChangeLogStart::After(batch.position);
        }
    }

    /// Rejects an empty page unless each partition has a read quorum. The page would imply that the client has
    /// all changes, while the other side of a network partition accepts writes. A replication has its lag instead.
    fn check_caught_up(&self, io: &Io<'_>) -> Result<(), Rejection> {
        let ChangeFeedRequest { start, raw, limit, .. } = &self.params;
        let only_subscribes = matches!(start, ChangeFeedStart::Now) || *limit == 0;
        let claims_no_changes = self.rows.is_empty() && !only_subscribes && !raw;
        let Some(ring) = io.cluster.read_ring().filter(|_| claims_no_changes) else {
            return Ok(());
        };
        let is_up = |node: &&NodeId| io.cluster.is_up(**node);
        let TableDefinition { n, r, .. } = self.table.definition;
        for partition in (0..ring.layout().partitions()).map(Partition) {
            let nodes = ring.preference_list(partition);
            let (n, r) = io.cluster.read_quorum(&self.table, nodes, r.resolve(n).unwrap_or(n));
            let (needed, live) = (r.min(n), nodes[..n].iter().filter(is_up).count());
            if live < needed {
                return Err(Rejection::quorum_unmet(needed as u32, live as u32, false));
            }
        }
        Ok(())
    }

    /// Records that a primary rejected the fetch.
    fn on_rejected(&mut self, node: NodeId, reason: &Rejection) {
        let has_position =
            |source: &FeedSource| matches!(source.log_start, ChangeLogStart::After(_));
        // Treat `CursorExpired` as "changes no longer retained" only if the consumer sent a log
        // position. Without a position, the error means that the primary has not enabled its change
        // log yet.
        if *reason == Rejection::CursorExpired && self.sources.front().is_some_and(has_position) {
            self.nodes_past_retention.insert(node);
        }
        self.failed_nodes.insert(node);
    }

    /// Builds the cursor for the consumer's next page.
    fn cursor(&self) -> ChangeFeedCursor {
        let mut cursor_sources: Vec<CursorSource> = Vec::new();
        for source in &self.sources {
            let position = match &source.log_start {
                ChangeLogStart::After(position) => position,
                // Use the default position, which matches no change log, so that the primary starts
                // from its oldest retained change.
                ChangeLogStart::Start | ChangeLogStart::Now => &ChangeLogPosition::default(),
            };
            let same_log_source = cursor_sources.iter_mut().find(|other| {
                other.node == source.node && source.is_fully_read && {
                    let is_same_log = other.position.log_id == position.log_id;
                    is_same_log
                        && other.position.last_read_sequences.len()
                            == position.last_read_sequences.len()
                }
            });
            match same_log_source {
                // Combine cursor entries that refer to the same change log, keeping the earlier
                // position.
                Some(other) => {
                    other.caught_up = other.caught_up.min(source.catch_up_point);
                    let partitions = other.partitions.iter().chain(source.partitions.iter());
                    other.partitions = partitions.collect();
                    let sequences = other
                        .position
                        .last_read_sequences
                        .iter_mut()
                        .zip(&position.last_read_sequences);
                    sequences.for_each(|(sequence, other)| *sequence = (*sequence).min(*other));
                }
                None => cursor_sources.push(CursorSource {
                    node: source.node,
                    partitions: source.partitions.clone(),
                    position: position.clone(),
                    caught_up: source.catch_up_point,
                }),
            }
        }
        ChangeFeedCursor { subscribed_at_us: self.subscribed_at_us, sources: cursor_sources }
    }

    /// Checks that the next node to read from is an available primary of its assigned partitions.
    /// If not, reassigns those partitions to other primaries.
    fn select_source(
        &mut self,
        io: &Io<'_>,
        replication_factor: ReplicationFactor,
    ) -> Result<(), Rejection> {
        let Some(ring) = io.cluster.read_ring() else {
            return Err(Rejection::NotReady("no layout is known yet".to_owned()));
        };
        let Some(source) = self.sources.front() else {
            return Ok(());
        };
        let now_ms = io.now.monotonic_ms;
        let is_available = |node: NodeId| {
            let is_responsive = node == io.me || !io.cluster.is_unresponsive(node, now_ms);
            is_responsive && !self.failed_nodes.contains(&node)
        };
        let is_primary =
            |partition| primaries(ring, partition, replication_factor).contains(&source.node);
        if is_available(source.node) && source.partitions.iter().all(is_primary) {
            return Ok(());
        }
        let mut partitions_by_node: BTreeMap<NodeId, Vec<Partition>> = BTreeMap::new();
        for partition in source.partitions.iter() {
            let primaries = primaries(ring, partition, replication_factor);
            let is_current_node_usable =
                primaries.contains(&source.node) && is_available(source.node);
            // Prefer this node, then the next primary by id. Each consumer then uses few nodes, and
            // the load spreads across all primaries.
            let next_primary = primaries.iter().copied().filter(|node| is_available(*node));
            let next_primary = next_primary.min_by_key(|node| node.0.wrapping_sub(io.me.0));
            match next_primary
                .filter(|_| !is_current_node_usable)
                .or(is_current_node_usable.then_some(source.node))
            {
                Some(node) => partitions_by_node.entry(node).or_default().push(partition),
                None if primaries.iter().all(|node| self.nodes_past_retention.contains(node)) => {
                    return Err(Rejection::CursorExpired);
                }
                None => {
                    return Err(Rejection::NotReady(
                        "no node that keeps the table's changes responds; try again".to_owned(),
                    ));
                }
            }
        }
        let log_start = match &source.log_start {
            ChangeLogStart::After(_) if is_planted(PlantedBug::FeedRestartsOnFailover) => {
                ChangeLogStart::Start
            }
            log_start => log_start.clone(),
        };
        let catch_up_point = source.catch_up_point;
        self.sources.pop_front();
        for (node, partitions) in partitions_by_node {
            self.sources.push_front(FeedSource {
                node,
                partitions: partitions.into_iter().collect(),
                log_start: log_start.clone(),
                catch_up_point,
                is_fully_read: false,
            });
        }
        Ok(())
    }
}

/// Returns the cluster time and the version of the layout that reads use.
fn current_catch_up_point(io: &Io<'_>) -> CatchUpPoint {
    let ring = io.cluster.read_ring();
    CatchUpPoint {
        at_us: now_us(io),
        layout_version: ring.map_or(0, |ring| ring.layout().version()),
    }
}

fn respond(io: &mut Io<'_>, request_id: RequestId, changes: Result<ChangeFeedPage, Rejection>) {
    io.effects.push(Effect::Changes { request: request_id, changes });
}
