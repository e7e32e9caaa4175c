//! Drives a [`Follower`] for one epoch. Each round pulls from the source while the results of the
//! previous round are stored and applied.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use bytes::Bytes;
use kinfold_causality::id::Partition;
use kinfold_strict::standby::batch::{BatchId, decode_changes, encode_changes};
use kinfold_strict::standby::checkpoint::Checkpoint;
use kinfold_strict::standby::follower::{Batches, Follower};
use kinfold_strict::standby::messages::{PullRequest, PullResponse};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::redo_log::RedoLog;
use crate::description::OTHER_TIMELINE;
use crate::settings::Ttl;
use crate::source::SourceError;
use crate::status::MAX_CLOCK_SKEW_US;
use crate::worker::{ReplicatedTable, Worker};
use crate::{WorkerError, comparison, definition, resync};

/// Minimum interval between rounds that are caught up. Each one reads every Raft group's version.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval after a round without changes, per table, because each table costs one request.
const IDLE_INTERVAL_PER_TABLE: Duration = Duration::from_millis(200);
/// Bounds of that interval, which limit the load on the source and the lag of the next write.
const MIN_IDLE_INTERVAL: Duration = Duration::from_millis(400);
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which the time of an unchanged cut is stored, so that it is under five seconds old.
const CUT_REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// How long a round applies a backlog before it continues, so that new cuts are still recorded.
const MAX_APPLY_TIME: Duration = Duration::from_secs(1);
/// Number of tables that are pulled or written at the same time. The source admits only a few
/// background requests.
const MAX_CONCURRENT_TABLES: usize = 8;
/// Time over which the writes of a batch are spread while the standby keeps up. It adds to the lag.
const THROTTLE_PERIOD: Duration = Duration::from_millis(250);
/// Why a standby's checkpoint does not match its items or its redo log.
const PARTIAL_ROLLBACK: &str =
    "some partitions of this cluster were rolled back further than others";

/// Encodes a checkpoint.
pub fn encode(value: &impl Serialize) -> Bytes {
    postcard::to_vec(value).expect("the value encodes into memory").into()
}

/// Reads the checkpoint as it is stored.
pub async fn read_checkpoint(worker: &Worker) -> Result<Checkpoint, WorkerError> {
    let Some(bytes) = worker.load_checkpoint().await? else { return Ok(Checkpoint::default()) };
    postcard::from_bytes(&bytes)
        .map_err(|error| WorkerError::Retry(format!("failed to decode the checkpoint: {error}")))
}

/// Loads the checkpoint. Fails with `Fenced` if the worker's list of tables is out of date.
pub async fn load_checkpoint(worker: &Worker) -> Result<Checkpoint, WorkerError> {
    let mut checkpoint = read_checkpoint(worker).await?;
    checkpoint.forget_times_after(worker.now_us() + MAX_CLOCK_SKEW_US);
    let (definitions, _) = worker.replicator.load(&worker.node).await?;
    let entries =
        || definition::entries(&definitions).filter(|entry| !entry.is_dropped(&worker.node));
    let ids: Vec<u64> = entries().map(|entry| entry.id).collect();
    checkpoint.retain_tables(&ids);
    let omits_table = entries()
        .filter(|entry| entry.failure.is_none() || checkpoint.is_promoted())
        .any(|entry| checkpoint.tables.contains_key(&entry.id) && table(worker, entry.id).is_err());
    if omits_table || worker.tables.iter().any(|table| !ids.contains(&table.id)) {
        return Err(WorkerError::Fenced);
    }
    Ok(checkpoint)
}

/// Returns one of the worker's tables. Fails with `Fenced` if its list is out of date.
pub fn table(worker: &Worker, standby_id: u64) -> Result<ReplicatedTable, WorkerError> {
    worker.tables.iter().find(|table| table.id == standby_id).cloned().ok_or(WorkerError::Fenced)
}

/// Runs tasks concurrently, and returns their results in any order. Stops at the first error.
async fn run_all<T: Send + 'static>(
    mut tasks: Vec<impl Future<Output = Result<T, WorkerError>> + Send + 'static>,
) -> Result<Vec<T>, WorkerError> {
    let (mut running, mut results) = (JoinSet::new(), Vec::new());
    loop {
        while running.len() < MAX_CONCURRENT_TABLES
            && let Some(task) = tasks.pop()
        {
            running.spawn(task);
        }
        let Some(result) = running.join_next().await else { return Ok(results) };
        results.push(result.map_err(WorkerError::retry)??);
    }
}

async fn pull(
    worker: Worker,
    id: u64,
    request: PullRequest,
    is_promoting: bool,
) -> Result<(u64, PullResponse), WorkerError> {
    let table = table(&worker, id)?;
    let response = match worker.source()?.history(&table.remote, request).await {
        Err(error) if error.code() == "cursor_expired" => {
            return Err(failed(
                &worker,
                &format!(
                    "the source's history of {} has a gap, because it was disabled or the standby \
                 lagged by more than its retention",
                    table.local.name
                ),
            ));
        }
        Err(SourceError::Rejected { code, detail, .. }) if code == OTHER_TIMELINE => {
            return Err(failed(&worker, &format!("{detail}, and is on a new timeline")));
        }
        response => response?,
    };
    // A forced promotion must know of every TTL change that precedes these items.
    let has_items = !response.records.is_empty() || !response.items.is_empty();
    let has_ttl = Ttl::of(&table.local.definition).attribute.is_some();
    // Catching up with a source that has a successor must not look healthy.
    let may_be_superseded = response.is_read_only && !is_promoting;
    if has_items && has_ttl || may_be_superseded {
        comparison::refresh(&worker, &table).await?;
    }
    Ok((id, response))
}

fn failed(worker: &Worker, cause: &str) -> WorkerError {
    WorkerError::Failed(format!("{cause}; {}", resync::standby_remedy(&worker.name)))
}

async fn store_batch(worker: Worker, id: BatchId, bytes: Bytes) -> Result<(), WorkerError> {
    Ok(RedoLog(&worker.node).store(&table(&worker, id.standby_id)?.local, id, bytes).await?)
}

/// Applies a batch. Returns the groups that had a part of it, or `None` if the redo log lacks it.
async fn apply_batch(
    worker: Worker,
    id: BatchId,
    period: Duration,
) -> Result<(BatchId, Option<Vec<Partition>>), WorkerError> {
    let (table, log) = (table(&worker, id.standby_id)?, RedoLog(&worker.node));
    let bytes = log.load(&table.local, id).await?;
    let Some(changes) = bytes.and_then(|bytes| decode_changes(&bytes)) else {
        // Another worker may have applied and trimmed it.
        worker.check_not_fenced().await?;
        return Ok((id, None));
    };
    let period = worker.throttle_period(&table, period);
    Ok((id, Some(log.apply(&table.local, id, changes, period).await?)))
}

async fn trim_batches(worker: Worker, id: u64, applied: u64) -> Result<(), WorkerError> {
    Ok(RedoLog(&worker.node).trim(&table(&worker, id)?.local, id, applied + 1).await?)
}

/// Fails with `Failed` unless the tables have the batches that `state` records.
pub async fn check_watermarks(worker: &Worker, state: &Checkpoint) -> Result<(), WorkerError> {
    for &id in state.tables.keys() {
        let watermarks = RedoLog(&worker.node).watermarks(&table(worker, id)?.local, id).await?;
        if watermarks.into_iter().any(|(group, last)| !state.allows_watermark(id, group, last)) {
            worker.check_not_fenced().await?;
            return Err(failed(worker, PARTIAL_ROLLBACK));
        }
    }
    Ok(())
}

/// A follower with its pending I/O. After an error other than `Source`, it must be discarded.
pub struct Session {
    worker: Worker,
    pub follower: Follower,
    /// True if all source tables were read-only in the last round.
    pub is_source_read_only: bool,
    /// True if a promotion has skipped a batch that the redo log has lost.
    pub has_skipped_batch: bool,
    unsaved_batches: Batches,
    saved: Checkpoint,
    saved_at: Instant,
    /// The last batch of each table that was deleted from its redo log.
    trimmed: BTreeMap<u64, u64>,
    next_round_at: Instant,
}

impl Session {
    /// Takes over from the checkpoint that `worker` has loaded, which fences all other sessions.
    pub async fn start(worker: &Worker, checkpoint: Checkpoint) -> Result<Self, WorkerError> {
        let ids: Vec<u64> = worker.tables.iter().map(|table| table.id).collect();
        let mut session = Session {
            worker: worker.clone(),
            follower: Follower::new(checkpoint, &ids),
            is_source_read_only: false,
            has_skipped_batch: false,
            unsaved_batches: Batches::new(),
            saved: Checkpoint::default(),
            saved_at: Instant::now(),
            trimmed: BTreeMap::new(),
            next_round_at: Instant::now(),
        };
        session.save().await?;
        Ok(session)
    }

    /// Fails with `Failed` unless the tables have the batches that the checkpoint records.
    pub async fn check_watermarks(&self) -> Result<(), WorkerError> {
        check_watermarks(&self.worker, self.follower.state()).await
    }

    /// Stores the new batches, and then the checkpoint.
    pub async fn save(&mut self) -> Result<(), WorkerError> {
        let batches = take(&mut self.unsaved_batches).into_iter();
        let stores: Vec<_> = batches
            .map(|(id, changes)| store_batch(self.worker.clone(), id, encode_changes(&changes)))
            .collect();
        run_all(stores).await?;
        let checkpoint = self.follower.checkpoint(self.worker.now_us());
        self.worker.save_checkpoint(encode(&checkpoint)).await?;
        (self.saved, self.saved_at) = (checkpoint, Instant::now());
        Ok(())
    }

    /// Pulls the next changes of all tables, and meanwhile applies earlier ones.
    pub async fn run_round(&mut self) -> Result<(), WorkerError> {
        let (worker, start_at) = (self.worker.clone(), self.next_round_at.max(Instant::now()));
        let is_promoting = self.follower.state().promotion.is_some();
        let requests = self.follower.requests().into_iter();
        let pulls: Vec<_> =
            requests.map(|(id, request)| pull(worker.clone(), id, request, is_promoting)).collect();
        let pulls = async {
            sleep_until(start_at).await;
            Ok((worker.now_us(), run_all(pulls).await))
        };
        let ((sent_us, responses), ()) = tokio::try_join!(pulls, self.flush())?;
        let responses = BTreeMap::from_iter(responses?);
        self.is_source_read_only = responses.values().all(|response| response.is_read_only);
        let is_caught_up = responses.values().all(|response| response.is_caught_up);
        self.unsaved_batches = self.follower.on_responses(sent_us, responses);
        self.next_round_at = if !is_caught_up || self.follower.is_scanning() {
            start_at
        } else if self.follower.is_idle() {
            let interval = IDLE_INTERVAL_PER_TABLE * worker.tables.len() as u32;
            start_at + interval.clamp(MIN_IDLE_INTERVAL, MAX_IDLE_INTERVAL)
        } else {
            start_at + BUSY_INTERVAL
        };
        Ok(())
    }

    /// Applies all batches up to the last cut. Does not need the source.
    pub async fn apply_all(&mut self) -> Result<(), WorkerError> {
        while !self.follower.state().next_batches().is_empty() {
            self.flush().await?;
        }
        Ok(())
    }

    /// Stores the progress, applies committed batches, and deletes those that were applied before.
    async fn flush(&mut self) -> Result<(), WorkerError> {
        if self.follower.state().has_progressed_since(&self.saved)
            || self.saved_at.elapsed() >= CUT_REFRESH_INTERVAL
        {
            self.save().await?;
        }
        let mut trims = Vec::new();
        for (id, progress) in &self.follower.state().tables {
            if self.trimmed.insert(*id, progress.applied) != Some(progress.applied) {
                trims.push(trim_batches(self.worker.clone(), *id, progress.applied));
            }
        }
        tokio::try_join!(self.apply_batches(), run_all(trims)).map(drop)
    }

    async fn apply_batches(&mut self) -> Result<(), WorkerError> {
        let started_at = Instant::now();
        loop {
            self.report();
            let batches = self.follower.state().next_batches();
            if batches.is_empty() || started_at.elapsed() >= MAX_APPLY_TIME {
                return Ok(());
            }
            // Clients wait for a promotion. The batches of one round share the period.
            let period = match self.follower.state().promotion {
                Some(_) => Duration::ZERO,
                None => {
                    THROTTLE_PERIOD.saturating_sub(started_at.elapsed())
                        / batches.len().div_ceil(MAX_CONCURRENT_TABLES) as u32
                }
            };
            let writes: Vec<_> = batches
                .into_iter()
                .map(|id| apply_batch(self.worker.clone(), id, period))
                .collect();
            for (id, groups) in run_all(writes).await? {
                if groups.is_none() && !self.follower.state().is_promoted() {
                    return Err(failed(&self.worker, PARTIAL_ROLLBACK));
                }
                self.has_skipped_batch |= groups.is_none();
                self.follower.on_applied(id, &groups.unwrap_or_default());
            }
        }
    }

    fn report(&self) {
        for ReplicatedTable { id, local, .. } in &self.worker.tables {
            match self.follower.state().tables.get(id).and_then(|table| table.applied_until_us) {
                Some(until_us) => self.worker.report_following(&local.name, until_us),
                None => self.worker.report_copying(&local.name),
            }
        }
    }
}
