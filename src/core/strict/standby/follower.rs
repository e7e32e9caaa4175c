//! The state machine that copies a replication's strict tables and follows their histories.
//!
//! The driver stores [`Follower::checkpoint`] once, and then repeats these steps:
//!
//! 1. Send [`Follower::requests`], and pass the responses to [`Follower::on_responses`].
//! 2. Store the batches that it returns, and then the checkpoint.
//! 3. Apply [`Checkpoint::next_batches`], and call [`Follower::on_applied`] for each.
//!
//! The next requests may be in flight during steps 2 and 3. After a failure in those steps, the
//! driver creates a new follower from the stored checkpoint.

use std::collections::BTreeMap;
use std::mem::take;

use kinfold_causality::id::Partition;

use super::batch::{BatchId, ItemChange, MAX_BATCH_CHANGES, Origin};
use super::checkpoint::{Checkpoint, Promotion, TableProgress};
use super::cut::{BufferedRecord, CutBuffer, Round};
use super::messages::{PullRequest, PullResponse, Scan, ScanTarget};
use super::timeline::{SourceTimeline, TimelineCheck};
use crate::request::Version;

/// Number of buffered records above which they move to the redo log to wait for a cut. Covers a
/// few rounds at full load, and keeps their positions well within the size limit of a checkpoint.
const MAX_BUFFERED_RECORDS: usize = 32_768;
/// The same limit in bytes.
const MAX_BUFFERED_BYTES: usize = 64 << 20;
/// Size limit of a batch with several changes. With its history and index rows, a batch must fit
/// into one Raft log entry.
const MAX_BATCH_BYTES: usize = 2 << 20;
/// Rounds between checks of the source's idle Raft groups. A rollback interrupts the connection and
/// moves the groups' positions, so it is nearly always detected without them.
const ROUNDS_PER_FULL_CHECK: u64 = 32;

/// New batches for the redo log.
pub type Batches = BTreeMap<BatchId, Vec<ItemChange>>;

/// Turns the source's responses into a redo log that ends at a consistent cut.
#[derive(Debug)]
pub struct Follower {
    /// The checkpoint, except that buffered records do not count as missing.
    state: Checkpoint,
    /// The tables that have failed. They stay at their last cut.
    stopped_tables: BTreeMap<u64, TableProgress>,
    buffer: CutBuffer,
    pub(super) max_buffered_records: usize,
    /// For each table, the last batch and the local time of a cut that is not applied yet.
    lag_marks: BTreeMap<u64, (u64, u64)>,
    /// When the last round that was caught up began, on the standby's clock.
    caught_up_us: u64,
    is_drained: bool,
    rounds: u64,
}

impl Follower {
    /// Resumes from a checkpoint in a new epoch. New tables start with a copy, unless the
    /// checkpoint's tables are being promoted.
    pub fn new(mut state: Checkpoint, standby_ids: &[u64]) -> Self {
        let stopped_tables;
        (state.tables, stopped_tables) =
            take(&mut state.tables).into_iter().partition(|(id, _)| standby_ids.contains(id));
        state.epoch += 1;
        if !state.is_promoted() {
            for id in standby_ids {
                state.tables.entry(*id).or_default();
            }
        }
        let mut buffer = CutBuffer::default();
        buffer.start_barrier(&state.unresolved);
        let mut follower = Follower {
            caught_up_us: state.local_cut_us,
            state,
            stopped_tables,
            buffer,
            max_buffered_records: MAX_BUFFERED_RECORDS,
            lag_marks: BTreeMap::new(),
            is_drained: false,
            rounds: 0,
        };
        follower.update_lag();
        follower
    }

    /// Returns the current progress. Only [`Self::checkpoint`] may be stored.
    pub fn state(&self) -> &Checkpoint {
        &self.state
    }

    /// Returns the state to store, once all batches are stored.
    pub fn checkpoint(&self, now_us: u64) -> Checkpoint {
        let mut checkpoint = Checkpoint { saved_us: now_us, ..self.state.clone() };
        for BufferedRecord { standby_id, record, .. } in &self.buffer.records {
            let table = checkpoint.tables.entry(*standby_id).or_default();
            table.missing.insert((record.group, record.position));
        }
        checkpoint.tables.extend(self.stopped_tables.clone());
        checkpoint
    }

    /// Sets the stage of the promotion in later checkpoints.
    pub fn set_promotion(&mut self, promotion: Option<Promotion>) {
        self.state.promotion = promotion;
    }

    /// Starts working towards a cut that has every write that the source has acknowledged so far.
    /// No requests may be in flight.
    pub fn start_drain(&mut self) {
        self.is_drained = false;
        // All tables share the transaction records, so one scan is enough.
        if let Some(table) = self.state.tables.values_mut().find(|table| table.has_cut) {
            table.scan = Some(Scan::new(ScanTarget::Transactions, table.positions.len()));
        }
    }

    /// Returns true if this follower has reached a cut, which includes the last drain.
    pub fn is_drained(&self) -> bool {
        self.is_drained
    }

    /// Returns true if no work is left until the source changes.
    pub fn is_idle(&self) -> bool {
        self.is_drained && self.buffer.records.is_empty() && self.state.next_batches().is_empty()
    }

    /// Returns true during an initial copy or a drain's scan.
    pub fn is_scanning(&self) -> bool {
        self.state.tables.values().any(|table| table.scan.is_some())
    }

    /// Returns the requests of the next round, by standby id.
    pub fn requests(&self) -> BTreeMap<u64, PullRequest> {
        let includes_idle_groups =
            self.state.promotion.is_some() || self.rounds.is_multiple_of(ROUNDS_PER_FULL_CHECK);
        let request = |id, table: &TableProgress| {
            let mut positions = table.positions.clone();
            for (group, missing) in &table.missing {
                if let Some(position) = positions.get_mut(group.0 as usize) {
                    position.0 = position.0.min(missing.0.saturating_sub(1));
                }
            }
            let (unresolved, scan) = (self.state.unresolved.clone(), table.scan.clone());
            let known = self.state.timelines.get(id).and_then(|timeline| timeline.source.clone());
            let timeline = Some(TimelineCheck { known, includes_idle_groups });
            PullRequest { history: table.history, positions, unresolved, scan, timeline }
        };
        self.state.tables.iter().map(|(id, table)| (*id, request(id, table))).collect()
    }

    /// Handles the responses to all requests of a round, which began at the standby's `sent_us`.
    pub fn on_responses(
        &mut self,
        sent_us: u64,
        responses: BTreeMap<u64, PullResponse>,
    ) -> Batches {
        self.rounds += 1;
        let previously_unresolved = take(&mut self.state.unresolved);
        let mut round =
            Round { records: Vec::new(), started_us: u64::MAX, finished_us: 0, is_caught_up: true };
        let (mut writer, mut has_finished_scan) = (BatchWriter::default(), false);
        for (standby_id, mut response) in responses {
            round.started_us = round.started_us.min(response.started_us);
            round.finished_us = round.finished_us.max(response.finished_us);
            round.is_caught_up &= response.is_caught_up;
            self.extend_timeline(standby_id, response.timeline.take());
            self.state.unresolved.append(&mut response.unresolved);
            let versions = response.items.iter().map(|item| item.version);
            let versions = versions.chain(response.positions.iter().map(|(_, position)| *position));
            self.state.highest_version = versions.fold(self.state.highest_version, Version::max);
            for item in take(&mut response.items) {
                writer.append(&mut self.state, standby_id, item.size_bytes(), item);
            }
            let table = self.state.tables.entry(standby_id).or_default();
            for record in take(&mut response.records) {
                if table.take_missing(record.group, record.position) {
                    let absent_at_us = self.caught_up_us;
                    round.records.push(BufferedRecord { standby_id, record, absent_at_us });
                }
            }
            has_finished_scan |= table.advance(response);
        }
        // The barrier after a scan needs a later round, so this one must not produce a cut.
        round.is_caught_up &= !has_finished_scan;
        if round.is_caught_up {
            self.caught_up_us = sent_us;
        }
        if let Some(cut) = self.buffer.on_round(round, &previously_unresolved) {
            writer.append_records(&mut self.state, cut.records);
            // The source's timestamps would understate the lag while its clocks step.
            // The first record is the oldest, even if the standby's own clock has stepped back.
            let oldest_excluded = self.buffer.records.first();
            self.commit(cut.at_us, oldest_excluded.map_or(sent_us, |oldest| oldest.absent_at_us));
        }
        let is_full = self.is_buffer_full();
        if is_full {
            // A batch must not extend past the cut.
            writer.open_bytes.clear();
            writer.append_records(&mut self.state, take(&mut self.buffer.records));
        }
        if is_full || has_finished_scan {
            self.buffer.start_barrier(&self.state.unresolved);
        }
        // A table without a cut cannot be promoted, so its batches need not wait.
        for table in self.state.tables.values_mut().filter(|table| !table.has_cut) {
            table.committed = table.stored;
        }
        self.update_lag();
        writer.batches
    }

    /// Records that a batch is applied. `groups` are the Raft groups that had a part of it.
    pub fn on_applied(&mut self, batch: BatchId, groups: &[Partition]) {
        let timeline = self.state.timelines.entry(batch.standby_id).or_default();
        timeline.watermarks.extend(groups.iter().map(|group| (*group, batch.sequence)));
        if let Some(table) = self.state.tables.get_mut(&batch.standby_id) {
            table.applied = batch.sequence;
            table.epochs.remove(&batch.sequence);
        }
        self.update_lag();
    }

    /// A response without a timeline may contain records that the anchors lack, so it resets them.
    fn extend_timeline(&mut self, standby_id: u64, update: Option<SourceTimeline>) {
        match (&mut self.state.timelines.entry(standby_id).or_default().source, update) {
            (Some(known), Some(update)) => known.anchors.extend(update.anchors),
            (known, update) => *known = update,
        }
    }

    fn is_buffer_full(&self) -> bool {
        let records = &self.buffer.records;
        let bytes: usize = records.iter().map(|buffered| buffered.record.change.size_bytes()).sum();
        records.len() > self.max_buffered_records || bytes > MAX_BUFFERED_BYTES
    }

    /// Records that the redo logs end at a cut.
    fn commit(&mut self, cut_us: u64, local_cut_us: u64) {
        (self.state.cut_us, self.state.local_cut_us) = (cut_us, local_cut_us);
        for table in self.state.tables.values_mut() {
            table.committed = table.stored;
            table.has_cut |= table.scan.is_none();
        }
        self.is_drained = !self.is_scanning();
    }

    fn update_lag(&mut self) {
        for (id, table) in self.state.tables.iter_mut().filter(|(_, table)| table.has_cut) {
            let latest = (table.committed, self.state.local_cut_us);
            let mark = self.lag_marks.entry(*id).or_insert(latest);
            for (last_batch, cut_us) in [*mark, latest] {
                if table.applied >= last_batch {
                    (table.applied_until_us, *mark) = (Some(cut_us), latest);
                }
            }
        }
    }
}

impl TableProgress {
    /// Returns true if the record is neither buffered nor in the redo log, and stops expecting it.
    fn take_missing(&mut self, group: Partition, position: Version) -> bool {
        self.positions.get(group.0 as usize).is_some_and(|known| position > *known)
            || self.missing.remove(&(group, position))
    }

    /// Advances the positions and the scan. Returns true if the last scan has just finished.
    fn advance(&mut self, response: PullResponse) -> bool {
        if self.history.is_none() {
            self.history = response.history;
            self.positions = response.positions.iter().map(|(_, position)| *position).collect();
            self.scan = Some(Scan::new(ScanTarget::Items, self.positions.len()));
            return false;
        }
        for (group, position) in response.positions {
            if let Some(known) = self.positions.get_mut(group.0 as usize) {
                *known = position.max(*known);
            }
        }
        let Some(Scan { target, .. }) = self.scan.take() else { return false };
        self.scan = response.scan;
        if self.scan.is_none() && target == ScanTarget::Items {
            self.scan = Some(Scan::new(ScanTarget::Transactions, self.positions.len()));
        }
        self.scan.is_none()
    }
}

/// Splits the changes of one round into batches.
#[derive(Default)]
struct BatchWriter {
    batches: Batches,
    /// The size of each table's last batch, if more changes may be added to it.
    open_bytes: BTreeMap<u64, usize>,
}

impl BatchWriter {
    fn append_records(&mut self, state: &mut Checkpoint, records: Vec<BufferedRecord>) {
        for BufferedRecord { standby_id, mut record, .. } in records {
            // Before the first cut, the initial copy may hold the rest of a transaction.
            if state.is_copied(standby_id) {
                record.change.origin = record
                    .transaction
                    .map_or(Origin::SingleWrite, |source| Origin::Transaction(source.id));
            }
            self.append(state, standby_id, record.size_bytes(), record.change);
        }
    }

    fn append(
        &mut self,
        state: &mut Checkpoint,
        standby_id: u64,
        bytes: usize,
        change: ItemChange,
    ) {
        let (epoch, table) = (state.epoch, state.tables.entry(standby_id).or_default());
        let open_bytes = self.open_bytes.remove(&standby_id);
        let open_bytes = open_bytes.filter(|open_bytes| open_bytes + bytes <= MAX_BATCH_BYTES);
        if open_bytes.is_none() {
            table.stored += 1;
            table.epochs.retain(|_, batch_epoch| *batch_epoch != epoch);
            table.epochs.insert(table.stored, epoch);
        }
        let id = BatchId { standby_id, sequence: table.stored, epoch };
        let batch = self.batches.entry(id).or_default();
        batch.push(change);
        if batch.len() < MAX_BATCH_CHANGES {
            self.open_bytes.insert(standby_id, open_bytes.unwrap_or(0) + bytes);
        }
    }
}
