//! Stores rows received from peers, either fetched by a local anti-entropy session or pushed by a
//! peer.
//!
//! Guarantees:
//!
//! - Under client load, rows are stored in small steps as the [`budget`](super::budget) allows, one
//!   batch per store file. Otherwise each message is stored with one request.
//! - Messages take turns, so that a rebuild does not make other repairs time out.
//! - The source of a row is notified when the row is durable.
//! - The queue is bounded: each running session and each pending peer request contributes the rows of
//!   one message, and each file pull one batch.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::SiblingSet;

use super::anti_entropy_rounds::SessionId;
use super::budget::{BackgroundTask, StepTiming};
use crate::anti_entropy::{estimate_row_bytes, estimate_rows_bytes};
use crate::effect::{StoreError, StoreRequest};
use crate::io::{InternalEvent, Io, Job};
use crate::replica::Mutation;

/// Rows stored per batch under client load. One such commit delays client commits by 1 to 2 ms.
const INGEST_BATCH_ROWS: usize = 64;
/// Number of rows stored per batch when the batch holds only tombstones of expired items, which are
/// small and arrive by the hundreds.
pub(super) const INGEST_BATCH_EMPTY_ROWS: usize = 256;
/// Soft limit on value bytes stored per batch. The last row may exceed it.
const INGEST_BATCH_BYTES: u64 = 64 << 10;
/// How much larger batches are while whole replicas are copied. Each waits for an fsync, so small ones
/// could not use a rebuild's share of the time.
const REBUILD_BATCH_FACTOR: usize = 8;

/// Soft limit on the bytes in the store's write queues: a quarter of one queue, which clients share.
const MAX_BYTES_IN_FLIGHT: u64 = 16 << 20;
/// The same limit on the number of requests.
const MAX_BATCHES_IN_FLIGHT: usize = 1_024;

/// Rows of several partitions. Each partition has at least one.
pub(crate) type RowsByPartition = BTreeMap<Partition, Vec<(ItemKey, SiblingSet)>>;

/// The session, pull or peer request that submitted a row for storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RowSource {
    Session(SessionId),
    /// The pass over a peer's file with this id.
    FilePull(u64),
    /// A peer request that pushed rows, identified by its local request id.
    PeerRequest(u64),
}

/// The rows of one message that have not been submitted to the store.
#[derive(Debug)]
struct QueuedRows {
    source: RowSource,
    partitions: VecDeque<(Partition, VecDeque<(ItemKey, SiblingSet)>)>,
    received_ms: u64,
}

/// Rows that the store is writing.
#[derive(Debug)]
struct Batch {
    source: RowSource,
    partition: Partition,
    received_ms: u64,
    row_count: usize,
    bytes: u64,
}

/// A number of rows, and their size.
#[derive(Clone, Copy, Default)]
struct Load {
    row_count: usize,
    bytes: u64,
}

/// Rows received from peers that are queued or being written to the store.
#[derive(Default)]
pub(crate) struct IngestQueue {
    queue: VecDeque<QueuedRows>,
    in_flight: BTreeMap<u64, Batch>,
    bytes_in_flight: u64,
    /// When the current step was submitted to the store, on the monotonic clock.
    step_started_ms: u64,
    /// What the current step writes to each store file.
    step_loads: BTreeMap<u32, Load>,
    /// The size of the rows that have changed the store since startup.
    pub stored_bytes: u64,
}

fn budget_task(io: &Io<'_>) -> BackgroundTask {
    if io.budget.is_pulling { BackgroundTask::RebuildIngest } else { BackgroundTask::RowIngest }
}

impl IngestQueue {
    /// Returns whether no rows are queued or being written.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty()
    }

    /// Returns whether a row of `partition` received at or before `cutoff_ms` may not be stored
    /// yet.
    pub fn has_rows_received_by(&self, partition: Partition, cutoff_ms: u64) -> bool {
        let queued = self.queue.iter().flat_map(|rows| {
            rows.partitions.iter().map(|(partition, _)| (*partition, rows.received_ms))
        });
        let in_flight = self.in_flight.values().map(|batch| (batch.partition, batch.received_ms));
        queued.chain(in_flight).any(|(other, at_ms)| other == partition && at_ms <= cutoff_ms)
    }

    /// Discards the queued rows that came from `source`, for example after an anti-entropy session
    /// has ended.
    pub fn discard_from(&mut self, source: RowSource) {
        self.queue.retain(|rows| rows.source != source);
    }

    /// Queues rows received from a peer for storage. There must be at least one.
    pub fn enqueue(
        &mut self,
        io: &mut Io<'_>,
        source: RowSource,
        partition: Partition,
        rows: Vec<(ItemKey, SiblingSet)>,
    ) {
        let now_ms = io.now.monotonic_ms;
        io.budget.received.charge(estimate_rows_bytes(&rows), now_ms);
        self.enqueue_partitions(io, source, [(partition, rows)].into());
    }

    /// Like [`IngestQueue::enqueue`], but the caller has charged the transfer rate.
    pub fn enqueue_partitions(
        &mut self,
        io: &mut Io<'_>,
        source: RowSource,
        rows: RowsByPartition,
    ) {
        assert!(rows.values().all(|rows| !rows.is_empty()), "{source:?} would wait forever");
        io.counters.rows_received += rows.values().map(Vec::len).sum::<usize>() as u64;
        let partitions =
            rows.into_iter().map(|(partition, rows)| (partition, rows.into())).collect();
        self.queue.push_back(QueuedRows { source, partitions, received_ms: io.now.monotonic_ms });
        self.tick(io);
    }

    /// Submits queued rows to the store if the background budget allows it.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let (under_load, task) = (io.budget.is_under_load(), budget_task(io));
        if self.queue.is_empty()
            || under_load && !self.in_flight.is_empty()
            || !io.budget.may_start_step(task, now_ms)
        {
            return;
        }
        io.budget.start_step(task, now_ms);
        if self.in_flight.is_empty() {
            self.step_started_ms = now_ms;
            self.step_loads.clear();
        }

        // Messages that get no turn move ahead of those that do.
        let mut served = Vec::new();
        for mut queued in std::mem::take(&mut self.queue) {
            if !self.submit_batch(io, &mut queued, under_load) {
                self.queue.push_back(queued);
                continue;
            }
            while self.submit_batch(io, &mut queued, under_load) {}
            if !queued.partitions.is_empty() {
                served.push(queued);
            }
        }
        self.queue.extend(served);
    }

    /// Submits as many rows of the next partition as the current step allows. Returns false if there
    /// are none.
    fn submit_batch(&mut self, io: &mut Io<'_>, queued: &mut QueuedRows, under_load: bool) -> bool {
        if self.bytes_in_flight >= MAX_BYTES_IN_FLIGHT
            || self.in_flight.len() >= MAX_BATCHES_IN_FLIGHT
        {
            return false;
        }
        let QueuedRows { source, received_ms, .. } = *queued;
        let Some(&mut (partition, ref mut queued_rows)) = queued.partitions.front_mut() else {
            return false;
        };
        let mut upcoming_rows = queued_rows.iter().take(INGEST_BATCH_EMPTY_ROWS);
        let (max_rows, max_bytes) = if !under_load {
            (usize::MAX, u64::MAX)
        } else if io.budget.is_pulling {
            (
                REBUILD_BATCH_FACTOR * INGEST_BATCH_ROWS,
                REBUILD_BATCH_FACTOR as u64 * INGEST_BATCH_BYTES,
            )
        } else if upcoming_rows.any(|(_, set)| set.has_versions()) {
            (INGEST_BATCH_ROWS, INGEST_BATCH_BYTES)
        } else {
            (INGEST_BATCH_EMPTY_ROWS, INGEST_BATCH_BYTES)
        };

        let load = self.step_loads.entry(partition.0 % io.budget.file_count).or_default();
        let (mut rows, bytes_before) = (Vec::new(), load.bytes);
        while load.row_count < max_rows
            && load.bytes < max_bytes
            && let Some((key, set)) = queued_rows.pop_front()
        {
            load.row_count += 1;
            load.bytes += estimate_row_bytes(&key, &set);
            // This merges the peer's row into the local row, or replaces that if it is corrupt.
            let mutation = Mutation::Repair { set, limits: io.cluster.context_limits(&key) };
            rows.push((key, mutation));
        }
        if rows.is_empty() {
            return false;
        }

        let (id, row_count, bytes) = (io.next_id(), rows.len(), load.bytes - bytes_before);
        queued.partitions.pop_front_if(|(_, rows)| rows.is_empty());
        self.bytes_in_flight += bytes;
        self.in_flight.insert(id, Batch { source, partition, received_ms, row_count, bytes });
        io.store(Job::IngestRows(id), StoreRequest::UpdateMany { partition, rows });
        true
    }

    /// Records how many rows of a batch in flight were new to the store.
    pub fn count_changed_rows(&mut self, batch_id: u64, row_count: usize) {
        let batch = &self.in_flight[&batch_id];
        self.stored_bytes += batch.bytes * row_count as u64 / batch.row_count as u64;
    }

    /// Handles the result of writing a batch, and reports it to the session or peer request that
    /// supplied the rows. `error` is set if any row has failed.
    pub fn on_stored(&mut self, io: &mut Io<'_>, batch_id: u64, error: Option<StoreError>) {
        let batch = self.in_flight.remove(&batch_id).expect("the batch is in flight");
        self.bytes_in_flight -= batch.bytes;
        if self.in_flight.is_empty() {
            // The files are written in parallel, so the busiest one determines the cost.
            let loads = self.step_loads.values().copied();
            let load = loads.max_by_key(|load| load.bytes).unwrap_or_default();
            let timing =
                StepTiming { started_ms: self.step_started_ms, now_ms: io.now.monotonic_ms };
            let task = budget_task(io);
            io.budget.finish_step(task, load.row_count, load.bytes, timing);
        }
        io.queue_event(InternalEvent::RowsIngested(batch.source, batch.row_count, error));
        self.tick(io);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kinfold_causality::context::Context;
    use kinfold_causality::dot::{Actor, Dot, Epoch};
    use kinfold_causality::id::NodeId;
    use kinfold_causality::siblings::Version;

    use super::*;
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

    /// Fails all pending store requests, and returns the number of rows in each.
    fn complete_store_requests(node: &mut TestNode, ingest: &mut IngestQueue) -> Vec<usize> {
        let mut row_counts = Vec::new();
        for request in node.take_store_requests() {
            let (Job::IngestRows(id), StoreRequest::UpdateMany { rows, .. }) = request else {
                panic!("{request:?}");
            };
            ingest.on_stored(&mut node.io(), id, Some(StoreError::Full));
            row_counts.push(rows.len());
        }
        row_counts
    }

    #[test]
    fn idle_node_stores_rows_immediately() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(1), sample_rows(10));
        assert!(!ingest.is_idle());
        assert_eq!(complete_store_requests(&mut node, &mut ingest), [ROW_COUNT]);
        assert!(ingest.is_idle());
        assert!(matches!(
            node.take_internal_events()[..],
            [InternalEvent::RowsIngested(PEER_ROW_SOURCE, ROW_COUNT, Some(StoreError::Full))]
        ));
    }

    #[test]
    fn bytes_in_the_write_queue_are_bounded() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        let large_row = sample_rows(MAX_BYTES_IN_FLIGHT as usize / 256).remove(0);
        for _ in 0..3 {
            let rows = vec![large_row.clone(); 128];
            ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(1), rows);
        }
        assert_eq!(complete_store_requests(&mut node, &mut ingest), [128; 2]);
        assert_eq!(complete_store_requests(&mut node, &mut ingest), [128]);
    }

    #[test]
    fn requests_in_the_write_queue_are_bounded() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        let row = sample_rows(10).remove(0);
        let rows =
            (0..=MAX_BATCHES_IN_FLIGHT as u32).map(|index| (Partition(index), vec![row.clone()]));
        ingest.enqueue_partitions(&mut node.io(), RowSource::FilePull(1), rows.collect());
        assert_eq!(complete_store_requests(&mut node, &mut ingest).len(), MAX_BATCHES_IN_FLIGHT);
        assert_eq!(complete_store_requests(&mut node, &mut ingest), [1]);
    }

    #[test]
    fn each_file_gets_a_batch_per_step_and_messages_take_turns() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        node.simulate_client_load();
        node.node_state.budget.file_count = 2;
        for (partition, row_count) in [(0, ROW_COUNT), (2, 5), (1, ROW_COUNT)] {
            let rows = sample_rows(10)[..row_count].to_vec();
            ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(partition), rows);
        }
        let mut steps = Vec::new();
        for _ in 0..3 {
            steps.push(complete_store_requests(&mut node, &mut ingest));
            node.simulate_client_load();
            ingest.tick(&mut node.io());
        }
        assert_eq!(steps, [&[64][..], &[64, 64], &[5, 59, 64]]);
    }

    #[test]
    fn node_under_load_stores_all_rows_in_small_batches() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        node.simulate_client_load();
        node.node_state.budget.set_percent(Some(5));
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
            batch_sizes.extend(complete_store_requests(&mut node, &mut ingest));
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
        assert_eq!(complete_store_requests(&mut node, &mut ingest), [INGEST_BATCH_EMPTY_ROWS]);
    }

    #[test]
    fn large_rows_use_smaller_batches_under_load() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        node.simulate_client_load();
        let large_rows = sample_rows(INGEST_BATCH_BYTES as usize / 4);
        ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(1), large_rows);
        assert_eq!(complete_store_requests(&mut node, &mut ingest), [4]);
    }

    #[test]
    fn old_queued_rows_block_tombstone_gc() {
        let (mut node, mut ingest) = (TestNode::new(), IngestQueue::default());
        node.simulate_client_load();
        let batch_received_ms = node.node_state.now.monotonic_ms;
        ingest.enqueue(&mut node.io(), PEER_ROW_SOURCE, Partition(1), sample_rows(10));
        assert!(ingest.has_rows_received_by(Partition(1), batch_received_ms));
        assert!(!ingest.has_rows_received_by(Partition(1), batch_received_ms - 1));
        assert!(!ingest.has_rows_received_by(Partition(2), batch_received_ms));
        ingest.discard_from(PEER_ROW_SOURCE);
        assert!(ingest.has_rows_received_by(Partition(1), batch_received_ms), "one is in flight");
        complete_store_requests(&mut node, &mut ingest);
        assert!(!ingest.has_rows_received_by(Partition(1), batch_received_ms));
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
        let queued =
            ingest.queue.iter().map(|queued| (queued.source, queued.partitions[0].1.len()));
        assert!(queued.eq([(active_session, ROW_COUNT - INGEST_BATCH_ROWS)]));
    }
}
