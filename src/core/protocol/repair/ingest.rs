//! Stores rows received from peers, either fetched by a local anti-entropy session or pushed by a
//! peer.
//!
//! Guarantees:
//!
//! - Rows are stored in arrival order: in small batches as the [`budget`](super::budget) allows
//!   under client load, and all at once otherwise.
//! - The source of a row is notified when the row is durable.
//! - The queue is bounded: at most `MAX_SESSIONS` sessions and `MAX_PENDING_REQUESTS` peer requests
//!   each contribute the rows of one message.

use std::collections::VecDeque;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::SiblingSet;

use super::anti_entropy_rounds::SessionId;
use super::budget::{BackgroundTask, StepTiming};
use crate::anti_entropy::estimate_row_bytes;
use crate::effect::{StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io, Job};
use crate::replica::Mutation;

/// Rows stored per batch under client load. One such commit delays client commits by 1 to 2 ms.
const INGEST_BATCH_ROWS: usize = 64;
/// Number of rows stored per batch when the batch holds only tombstones of expired items, which are
/// small and arrive by the hundreds.
const INGEST_BATCH_EMPTY_ROWS: usize = 256;
/// Soft limit on value bytes stored per batch. The last row may exceed it.
const INGEST_BATCH_BYTES: u64 = 64 << 10;

/// The anti-entropy session or peer request that submitted a row for storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RowSource {
    Session(SessionId),
    /// A peer request that pushed rows, identified by its local request id.
    PeerRequest(u64),
}

#[derive(Debug)]
struct QueuedRow {
    source: RowSource,
    partition: Partition,
    key: ItemKey,
    set: SiblingSet,
    received_ms: u64,
}

/// Rows received from peers that are queued or being written to the store.
#[derive(Default)]
pub(crate) struct IngestQueue {
    queue: VecDeque<QueuedRow>,
    writes_in_flight: usize,
    /// When the current batch of rows was submitted to the store, on the monotonic clock.
    batch_started_ms: u64,
    batch_received_ms: u64,
    /// Number of rows in the current batch.
    batch_rows: usize,
    batch_bytes: u64,
}

impl IngestQueue {
    /// Returns whether no rows are queued or being written.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.writes_in_flight == 0
    }

    /// Returns whether a row of `partition` received at or before `cutoff_ms` may not be stored
    /// yet.
    pub fn has_rows_received_by(&self, partition: Partition, cutoff_ms: u64) -> bool {
        let was_received_by_cutoff =
            |row: &QueuedRow| row.partition == partition && row.received_ms <= cutoff_ms;
        self.queue.iter().any(was_received_by_cutoff)
            || (self.writes_in_flight > 0 && self.batch_received_ms <= cutoff_ms)
    }

    /// Discards the queued rows that came from `source`, for example after an anti-entropy session
    /// has ended.
    pub fn discard_from(&mut self, source: RowSource) {
        self.queue.retain(|row| row.source != source);
    }

    /// Queues rows received from a peer for storage.
    pub fn enqueue(
        &mut self,
        io: &mut Io<'_>,
        source: RowSource,
        partition: Partition,
        rows: Vec<(ItemKey, SiblingSet)>,
    ) {
        io.counters.rows_received += rows.len() as u64;
        let received_ms = io.now.monotonic_ms;
        let queued_rows = rows.into_iter().map(|(key, set)| QueuedRow {
            source,
            partition,
            key,
            set,
            received_ms,
        });
        self.queue.extend(queued_rows);
        self.tick(io);
    }

    /// Submits queued rows to the store if the background budget allows it.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let under_load = io.budget.is_under_load();
        let Some(first_row) = self.queue.front() else {
            return;
        };
        if under_load && self.writes_in_flight > 0
            || !io.budget.may_start_step(BackgroundTask::RowIngest, now_ms)
        {
            return;
        }
        io.budget.start_step(BackgroundTask::RowIngest, now_ms);
        if self.writes_in_flight == 0 {
            self.batch_started_ms = now_ms;
            self.batch_received_ms = first_row.received_ms;
            self.batch_rows = 0;
            self.batch_bytes = 0;
        }
        let mut upcoming_rows = self.queue.iter().take(INGEST_BATCH_EMPTY_ROWS);
        let (mut rows_left, mut bytes_left) = match under_load {
            false => (usize::MAX, u64::MAX),
            true if upcoming_rows.any(|row| row.set.has_versions()) => {
                (INGEST_BATCH_ROWS, INGEST_BATCH_BYTES)
            }
            true => (INGEST_BATCH_EMPTY_ROWS, INGEST_BATCH_BYTES),
        };
        while rows_left > 0
            && bytes_left > 0
            && let Some(row) = self.queue.pop_front()
        {
            let bytes = estimate_row_bytes(&row.key, &row.set);
            rows_left -= 1;
            bytes_left = bytes_left.saturating_sub(bytes);
            self.writes_in_flight += 1;
            self.batch_rows += 1;
            self.batch_bytes += bytes;
            merge_row(io, row);
        }
    }

    /// Handles the result of writing one row, and reports the result to the session or peer request
    /// that supplied the row.
    pub fn on_stored(&mut self, io: &mut Io<'_>, source: RowSource, reply: StoreResult) {
        debug_assert!(self.writes_in_flight > 0, "store reply without a write in flight");
        self.writes_in_flight = self.writes_in_flight.saturating_sub(1);
        if self.writes_in_flight == 0 {
            let timing =
                StepTiming { started_ms: self.batch_started_ms, now_ms: io.now.monotonic_ms };
            let (batch_rows, bytes) = (self.batch_rows, self.batch_bytes);
            io.budget.finish_step(BackgroundTask::RowIngest, batch_rows, bytes, timing);
        }
        io.queue_event(InternalEvent::RowIngested(source, reply));
        self.tick(io);
    }
}

/// Merges a peer's full row into the local row, or replaces the local row if it is corrupt.
fn merge_row(io: &mut Io<'_>, row: QueuedRow) {
    let mutation = Mutation::Repair { set: row.set, max_actors: io.cluster.max_actors(&row.key) };
    let request = StoreRequest::Update {
        partition: row.partition,
        key: row.key,
        mutation,
        hints: Vec::new(),
    };
    io.store(Job::IngestRow(row.source), request);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kinfold_causality::context::Context;
    use kinfold_causality::dot::{Actor, Dot, Epoch};
    use kinfold_causality::id::NodeId;
    use kinfold_causality::siblings::Version;

    use super::*;
    use crate::effect::StoreError;
    use crate::io::tests::test_node::TestNode;

    const ROW_COUNT: usize = 3 * INGEST_BATCH_ROWS;
    const PEER_ROW_SOURCE: RowSource = RowSource::PeerRequest(1);

    fn sample_rows(value_bytes: usize) -> Vec<(ItemKey, SiblingSet)> {
        let build_row = |row_index: usize| {
            let key = format!("brought{row_index}");
            let node = NodeId::from_name("b");
            let epoch = Epoch(7);
            let dot = Dot { actor: Actor { node, epoch }, counter: row_index as u64 + 1 };
            let version = Version::new(Some(Bytes::from(vec![0; value_bytes])), "a/b".into(), 1);
            let table = kinfold_causality::id::TableId(1);
            let set = SiblingSet::delta(&Context::new(), dot, version);
            (ItemKey::new(table, key.as_bytes(), None), set)
        };
        (0..ROW_COUNT).map(build_row).collect()
    }

    /// Completes all pending store requests with a disk-full error, and returns their number.
    fn complete_store_requests(node: &mut TestNode, ingest: &mut IngestQueue) -> usize {
        let requests = node.take_store_requests();
        for (job, _) in &requests {
            let Job::IngestRow(source) = job else {
                panic!("{job:?}");
            };
            ingest.on_stored(&mut node.io(), *source, Err(StoreError::Full));
        }
        requests.len()
    }

    #[test]
    fn idle_node_stores_rows_immediately() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(1), sample_rows(10));
        assert!(!ingest.is_idle());
        assert_eq!(complete_store_requests(&mut node, &mut ingest), ROW_COUNT);
        assert!(ingest.is_idle());
        let notifications = node.take_internal_events();
        let is_notification = |event: &InternalEvent| {
            matches!(event, InternalEvent::RowIngested(PEER_ROW_SOURCE, Err(_)))
        };
        assert_eq!(
            notifications.iter().filter(|event| is_notification(event)).count(),
            ROW_COUNT,
            "the source is notified of every row"
        );
    }

    #[test]
    fn node_under_load_stores_all_rows_in_small_batches() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        node.simulate_client_load();
        node.node_state.budget.set_percent(5);
        ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(1), sample_rows(10));
        let started_ms = node.node_state.now.monotonic_ms;
        let mut batch_sizes = Vec::new();
        while !ingest.is_idle() {
            assert!(
                node.node_state.now.monotonic_ms < started_ms + 10_000,
                "the queue did not drain"
            );
            node.node_state.budget.on_request();
            node.advance_time(5);
            ingest.tick(&mut node.io());
            let stored_count = complete_store_requests(&mut node, &mut ingest);
            batch_sizes.extend((stored_count > 0).then_some(stored_count));
        }
        assert_eq!(batch_sizes, [INGEST_BATCH_ROWS; 3]);
        // The three batches would take 15 ms unthrottled; the first two are each followed by a
        // delay.
        let elapsed_ms = node.node_state.now.monotonic_ms - started_ms;
        assert!(elapsed_ms >= 100, "{elapsed_ms}");
    }

    #[test]
    fn empty_rows_use_larger_batches_under_load() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        node.simulate_client_load();
        let empty_row = |row_index: usize| {
            let (key, set) = sample_rows(10).swap_remove(row_index % ROW_COUNT);
            let name = format!("{key:?}{row_index}");
            let key = ItemKey::new(key.table(), name.as_bytes(), None);
            (key, set.without_versions())
        };
        let empty_rows = (0..2 * INGEST_BATCH_EMPTY_ROWS).map(empty_row).collect();
        ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(1), empty_rows);
        assert_eq!(node.take_store_requests().len(), INGEST_BATCH_EMPTY_ROWS);
    }

    #[test]
    fn large_rows_use_smaller_batches_under_load() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        node.simulate_client_load();
        let large_rows = sample_rows(INGEST_BATCH_BYTES as usize / 4);
        ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(1), large_rows);
        assert_eq!(node.take_store_requests().len(), 4);
    }

    #[test]
    fn old_queued_rows_block_tombstone_gc() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        node.simulate_client_load();
        let batch_received_ms = node.node_state.now.monotonic_ms;
        ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(1), sample_rows(10));
        assert!(ingest.has_rows_received_by(Partition(1), batch_received_ms));
        assert!(!ingest.has_rows_received_by(Partition(1), batch_received_ms - 1));
        // In-flight writes block tombstone GC in every partition, because only queued rows are
        // tracked by partition.
        assert!(ingest.has_rows_received_by(Partition(2), batch_received_ms));
        ingest.writes_in_flight = 0;
        assert!(ingest.has_rows_received_by(Partition(1), batch_received_ms));
        assert!(!ingest.has_rows_received_by(Partition(2), batch_received_ms));
    }

    #[test]
    fn ended_session_discards_its_queued_rows() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        node.simulate_client_load();
        let (ended_session, active_session) =
            (RowSource::Session(SessionId(1)), RowSource::Session(SessionId(2)));
        ingest.enqueue(&mut node.io(), active_session, Partition(1), sample_rows(10));
        ingest.enqueue(&mut node.io(), ended_session, Partition(1), sample_rows(10));
        ingest.discard_from(ended_session);
        assert_eq!(ingest.queue.len(), ROW_COUNT - INGEST_BATCH_ROWS);
        assert!(ingest.queue.iter().all(|row| row.source == active_session));
    }
}
