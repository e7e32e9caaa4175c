//! One pass over a peer's store file.
//!
//! While one batch is being stored, the next pages are fetched into a buffer. A batch is stored by
//! partition, so that its rows share pages with their partition's other rows.
//!
//! Guarantees: the cursor moves only past durable rows. After a failure the pass continues at the
//! cursor. Row ids mean nothing to another peer, so it waits for a failed source about as long as
//! starting over would take.

use std::ops::Range;

use kinfold_causality::id::{ItemKey, NodeId, RingPosition};
use kinfold_causality::siblings::SiblingSet;
use serde::{Deserialize, Serialize};

use super::{ItemCounts, can_serve};
use crate::anti_entropy::{
    AntiEntropyCaller, AntiEntropyRequest, AntiEntropyResponse, AntiEntropyResult,
    RESPONSE_TIMEOUT_MS, estimate_rows_bytes,
};
use crate::effect::{ALL_ROW_IDS, StoreError};
use crate::io::{InternalEvent, Io};
use crate::message::{MessageId, Rejection};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::repair::ingest::{RowSource, RowsByPartition};
use crate::repair::pulls::{Pulls, TreeId};
use crate::repair::storage_order::file_of;

/// Size of the buffer at which fetching pauses. With 256 partitions, each then fills several pages.
const MAX_BUFFERED_BYTES: u64 = 4 << 20;
/// Delay after a failure.
const RETRY_DELAY_MS: u64 = 200;
/// The typical speed of a pass under client load.
const ROWS_PER_MS: u64 = 20;
/// Minimum wait for a failed source, which covers the restart of a process.
const MIN_WAIT_MS: u64 = 3_000;

/// The part of a pass that survives a restart.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PassCursor {
    pub(super) peer: NodeId,
    pub(super) trees: ItemCounts,
    /// The ids of the peer's rows that are not stored yet.
    row_ids: Range<u64>,
    pub(super) stored_count: u64,
}

impl PassCursor {
    /// Returns the start of a pass.
    pub(super) fn new(peer: NodeId, trees: ItemCounts) -> Self {
        PassCursor { peer, trees, row_ids: ALL_ROW_IDS, stored_count: 0 }
    }
}

/// How a pass has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Complete,
    Abandoned,
}

/// The rows that are being stored.
struct Batch {
    pending_count: usize,
    /// The cursor's next value, or `None` if a row has failed.
    remaining_ids: Option<Range<u64>>,
}

/// A running pass.
pub(super) struct Pass {
    pub id: u64,
    pub cursor: PassCursor,
    unfetched_ids: Range<u64>,
    /// The request that awaits its response, and when it was sent.
    request: Option<(MessageId, u64)>,
    buffer: RowsByPartition,
    buffered_bytes: u64,
    batch: Option<Batch>,
    retry_at_ms: u64,
    /// The time of the first failure since the cursor last moved.
    failing_since_ms: Option<u64>,
    is_rejected: bool,
}

impl Pass {
    /// Creates a pass that continues at `cursor`.
    pub fn new(id: u64, cursor: PassCursor) -> Self {
        let starts_over = is_planted(PlantedBug::PullStartsOver);
        Pass {
            id,
            unfetched_ids: if starts_over { ALL_ROW_IDS } else { cursor.row_ids.clone() },
            cursor,
            request: None,
            buffer: RowsByPartition::new(),
            buffered_bytes: 0,
            batch: None,
            retry_at_ms: 0,
            failing_since_ms: None,
            is_rejected: false,
        }
    }

    /// Returns the trees that the pass copies, in order.
    pub fn trees(&self) -> impl Iterator<Item = TreeId> {
        self.cursor.trees.keys().copied()
    }

    /// Returns whether the pass waits for the response to the request `id`.
    pub fn awaits(&self, id: MessageId) -> bool {
        self.request.is_some_and(|(request_id, _)| request_id == id)
    }

    /// Handles timeouts and resumes a paused pass. Returns the outcome if the pass has ended.
    pub fn tick(&mut self, io: &mut Io<'_>, pulls: &Pulls) -> Option<Outcome> {
        self.cursor.trees.retain(|tree, _| pulls.is_unfinished(*tree));
        if self.cursor.row_ids.is_empty() {
            return Some(Outcome::Complete);
        }
        let (membership, now_ms) = (&io.cluster.membership, io.now.monotonic_ms);
        let max_wait_ms = (self.cursor.stored_count / ROWS_PER_MS).max(MIN_WAIT_MS);
        if self.is_rejected
            || self.cursor.trees.is_empty()
            || membership.is_removed(io.me)
            || membership.is_removed(self.cursor.peer)
            || self.failing_since_ms.is_some_and(|since_ms| now_ms >= since_ms + max_wait_ms)
        {
            self.cancel_request(io);
            return Some(Outcome::Abandoned);
        }
        let timeout_ms = RESPONSE_TIMEOUT_MS + io.extra_repair_timeout_ms();
        if self.request.is_some_and(|(_, sent_ms)| now_ms >= sent_ms + timeout_ms) {
            self.on_failure(io);
        }
        self.fetch_page(io);
        None
    }

    fn cancel_request(&mut self, io: &mut Io<'_>) {
        if let Some((id, _)) = self.request.take() {
            io.take_pending_rpc(id);
        }
    }

    fn on_failure(&mut self, io: &mut Io<'_>) {
        self.cancel_request(io);
        self.failing_since_ms.get_or_insert(io.now.monotonic_ms);
        self.retry_at_ms = io.now.monotonic_ms + RETRY_DELAY_MS;
    }

    fn fetch_page(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if self.request.is_some()
            || self.unfetched_ids.is_empty()
            || self.buffered_bytes >= MAX_BUFFERED_BYTES
            || now_ms < self.retry_at_ms.max(io.budget.received.ready_at_ms())
        {
            return;
        }
        if !can_serve(io, self.cursor.peer) {
            return self.on_failure(io);
        }
        let (trees, row_ids) = (self.trees().collect(), self.unfetched_ids.clone());
        let request = AntiEntropyRequest::PullFile { trees, row_ids };
        let id = io.send_request(self.cursor.peer, AntiEntropyCaller::FilePull, request);
        self.request = Some((id, now_ms));
    }

    /// Handles the response to the pending request, which is `None` if it was lost.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        pulls: &mut Pulls,
        response: Option<AntiEntropyResult>,
    ) {
        self.request = None;
        match response {
            Some(Ok(AntiEntropyResponse::FileRows { file_count, rows, remaining_ids }))
                if remaining_ids.is_empty() || remaining_ids.start > self.unfetched_ids.start =>
            {
                self.keep_first_file(file_count);
                self.unfetched_ids = remaining_ids;
                self.buffer_rows(io, pulls, rows);
                self.store_buffer(io);
                self.fetch_page(io);
            }
            Some(Ok(AntiEntropyResponse::SparseFile { file_count })) => {
                self.keep_first_file(file_count);
                self.is_rejected = true;
            }
            Some(Ok(_) | Err(Rejection::Storage(StoreError::Corrupt(_)))) => {
                self.is_rejected = true
            }
            Some(Err(_)) | None => self.on_failure(io),
        }
    }

    /// Leaves the trees in the peer's other files to other passes.
    fn keep_first_file(&mut self, file_count: u32) {
        let file = self.trees().next().map(|(partition, _)| file_of(partition, file_count));
        self.cursor.trees.retain(|(partition, _), _| Some(file_of(*partition, file_count)) == file);
    }

    fn buffer_rows(
        &mut self,
        io: &mut Io<'_>,
        pulls: &mut Pulls,
        rows: Vec<(ItemKey, SiblingSet)>,
    ) {
        let (bytes, now_ms) = (estimate_rows_bytes(&rows), io.now.monotonic_ms);
        pulls.count_page(rows.len(), bytes);
        io.counters.anti_entropy_bytes += bytes;
        io.budget.received.charge(bytes, now_ms);
        io.record_row_transfer(rows.last().map_or(0, |(_, set)| set.max_encoded_bytes()));
        self.buffered_bytes += bytes;
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        for (key, set) in rows {
            // A row's checksum covers its key, but not the partition under which the peer stores it.
            if let Some(table) = io.cluster.table(key.table()) {
                let position = RingPosition::from_key(&table.name, &key.partition_key());
                self.buffer.entry(ring.partition(position)).or_default().push((key, set));
            }
        }
    }

    fn store_buffer(&mut self, io: &mut Io<'_>) {
        if self.batch.is_some() {
            return;
        }
        let mut rows = std::mem::take(&mut self.buffer);
        self.buffered_bytes = 0;
        // A partition that has left the pass no longer delays tombstone GC, so its rows may be obsolete.
        rows.retain(|partition, _| {
            let mut trees = self.cursor.trees.range((*partition, 0)..);
            trees.next().is_some_and(|((other, _), _)| other == partition)
        });
        if rows.is_empty() {
            return self.move_cursor(self.unfetched_ids.clone());
        }
        let pending_count = rows.values().map(Vec::len).sum();
        self.batch = Some(Batch { pending_count, remaining_ids: Some(self.unfetched_ids.clone()) });
        io.queue_event(InternalEvent::IngestPartitions(RowSource::FilePull(self.id), rows));
    }

    fn move_cursor(&mut self, row_ids: Range<u64>) {
        (self.cursor.row_ids, self.failing_since_ms) = (row_ids, None);
    }

    /// Handles the result of storing some rows of the batch.
    pub fn on_rows_ingested(&mut self, io: &mut Io<'_>, row_count: usize, is_stored: bool) {
        let batch = self.batch.as_mut().expect("a batch is being stored");
        batch.pending_count -= row_count;
        if !is_stored {
            batch.remaining_ids = None;
        } else if self.failing_since_ms.is_none() {
            // Retries do not count, because they would extend the wait forever.
            self.cursor.stored_count += row_count as u64;
        }
        match self.batch.take_if(|batch| batch.pending_count == 0) {
            Some(Batch { remaining_ids: Some(row_ids), .. }) => {
                self.move_cursor(row_ids);
                self.store_buffer(io);
                self.fetch_page(io);
            }
            Some(_) => {
                (self.buffer, self.buffered_bytes) = Default::default();
                self.unfetched_ids = self.cursor.row_ids.clone();
                self.on_failure(io);
            }
            None => {}
        }
    }
}
