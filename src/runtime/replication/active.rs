//! Replicates one eventual table: executes the actions of a [`Puller`] and stores its checkpoint.

use std::collections::BTreeMap;
use std::time::Duration;

use kinfold_causality::expiry::format_duration;
use kinfold_causality::id::ItemKey;
use kinfold_jobs::Throttle;
use kinfold_node::Node;
use kinfold_protocol::format::OLDEST_PEER;
use kinfold_protocol::message::Response;
use kinfold_protocol::replication::{
    Checkpoint, PullAction, PullError, Puller, SourceRequest, SourceResponse, SourceStatus, wire,
};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::definition::{Definitions, Mode, entries};
use super::description::{is_gone, module_digest, no_change_feed};
use super::source::SourceTable;
use super::status::State;
use super::worker::Worker;
use super::{Error, WorkerError};

/// Interval between checkpoints while items change. A new worker compares that much again.
const CHECKPOINT_INTERVAL_US: u64 = 2_000_000;

/// Longest interval between checkpoints of an idle table, which tombstone GC waits for.
const MAX_IDLE_CHECKPOINT_INTERVAL_US: u64 = 600_000_000;

/// Minimum number of checkpoints per change retention. If all nodes restart, the lag counts from
/// the last one.
const CHECKPOINTS_PER_RETENTION: u64 = 4;

/// Interval between requests for the source's status, which only GC and [`check_lag`] need.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

/// Interval between the requests of one chunk while the table keeps up.
const THROTTLE_PERIOD_PER_REQUEST: Duration = Duration::from_micros(250);

/// The result of one of the worker's concurrent tasks.
enum Event {
    Source(u64, SourceResponse),
    Items(u64, Vec<Response>),
    Status { status: SourceStatus, requested_us: u64 },
}

impl From<PullError> for WorkerError {
    fn from(error: PullError) -> Self {
        match error {
            PullError::Retry(reason) => WorkerError::Retry(reason),
            PullError::Gap(reason) => WorkerError::Gap(reason),
            PullError::ItemTooLarge { key, bytes, max_bytes } => WorkerError::Blocked(format!(
                "the item {} cannot be replicated, because the siblings of both sites total {} MiB \
                 and the limit is {} MiB; at each site, read the item and write one merged value \
                 with its context, and replication resumes automatically",
                item_name(&key),
                bytes.div_ceil(1 << 20),
                max_bytes >> 20
            )),
        }
    }
}

fn item_name(key: &ItemKey) -> String {
    let quote = |part: &[u8]| match str::from_utf8(part) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", part.escape_ascii()),
    };
    match key.parts() {
        (_, key, Some(sort_key)) => {
            format!("{} with the sort key {}", quote(&key), quote(&sort_key))
        }
        (_, key, None) => quote(&key),
    }
}

/// A puller with its pending I/O. After an error, it must be discarded.
pub struct Session {
    worker: Worker,
    puller: Puller,
    tasks: JoinSet<Result<Event, WorkerError>>,
    saved_us: u64,
    /// At the last save: whether the copy had ended, the source's retention, and the applied items.
    saved_summary: Option<((bool, Option<u64>), u64)>,
}

impl Session {
    /// Resumes from the stored checkpoint.
    pub async fn start(worker: &Worker) -> Result<Self, WorkerError> {
        let site = worker.node.replication.site(worker.tables[0].local.id)?;
        let puller = Puller::new(site, load_checkpoint(worker).await?);
        let mut tasks = JoinSet::new();
        tasks.spawn(request_status(worker.clone(), Duration::ZERO));
        Ok(Session { worker: worker.clone(), puller, tasks, saved_us: 0, saved_summary: None })
    }

    /// Runs until the checkpoint passes a page, and returns the number of items that it passed. The
    /// requests for later pages stay in flight.
    pub async fn apply_page(&mut self) -> Result<u64, WorkerError> {
        let earlier_pages = self.puller.applied_pages();
        let earlier_items = self.puller.applied_items();
        while self.puller.applied_pages() == earlier_pages {
            if let Err(error) = self.handle_next_event().await {
                self.tasks.abort_all();
                // Keep the progress, in case errors are more frequent than checkpoints.
                let _best_effort = save_checkpoint(&self.worker, self.puller.checkpoint()).await;
                return Err(error);
            }
        }
        // Only a new page is progress. A stored time may be from a clock that was ahead.
        let (worker, checkpoint) = (&self.worker, self.puller.checkpoint());
        if checkpoint.is_following() {
            worker.report_following(&worker.tables[0].local.name, checkpoint.applied_until_us);
        }
        Ok(self.puller.applied_items() - earlier_items)
    }

    async fn handle_next_event(&mut self) -> Result<(), WorkerError> {
        let Session { worker, puller, tasks, saved_us, saved_summary } = self;
        let table = &worker.tables[0].local;
        let now_us = worker.now_us();
        for (id, action) in puller.poll(now_us)? {
            tasks.spawn(execute(worker.clone(), id, action));
        }
        let delay = Duration::from_micros(puller.next_poll_us().saturating_sub(now_us));
        let event = tokio::select! {
            biased;
            Some(event) = tasks.join_next() => event,
            () = sleep(delay.min(STATUS_INTERVAL)) => return Ok(()),
        };
        match event.map_err(WorkerError::retry)?? {
            Event::Source(id, response) => puller.on_source_response(id, response)?,
            Event::Items(id, responses) => puller.on_item_responses(id, responses)?,
            Event::Status { status, requested_us } => {
                puller.on_source_status(status, requested_us);
                tasks.spawn(request_status(worker.clone(), STATUS_INTERVAL));
            }
        }
        let checkpoint = puller.checkpoint();
        // The end of the copy is stored before it is reported, so that it is never undone.
        let summary = (checkpoint.is_following(), checkpoint.source_retention_ms);
        let interval_us = match *saved_summary {
            Some(saved) if saved == (summary, puller.applied_items()) => {
                idle_interval_us(summary.1.into_iter().chain(table.definition.changes).min())
            }
            Some((saved, _)) if saved == summary => CHECKPOINT_INTERVAL_US,
            _ => 0,
        };
        if now_us.abs_diff(*saved_us) >= interval_us {
            save_checkpoint(worker, checkpoint).await?;
            (*saved_us, *saved_summary) = (now_us, Some((summary, puller.applied_items())));
        }
        if !checkpoint.is_following() {
            worker.report_copying(&table.name);
        }
        Ok(())
    }
}

fn idle_interval_us(retention_ms: Option<u64>) -> u64 {
    let retention_us = retention_ms.unwrap_or(u64::MAX).saturating_mul(1_000);
    (retention_us / CHECKPOINTS_PER_RETENTION).min(MAX_IDLE_CHECKPOINT_INTERVAL_US)
}

async fn execute(worker: Worker, id: u64, action: PullAction) -> Result<Event, WorkerError> {
    Ok(match action {
        PullAction::Send(request) => Event::Source(id, send(&worker, request).await?),
        PullAction::Execute(requests) => {
            // Cached rows are read without waiting, which would starve the requests of clients.
            tokio::task::yield_now().await;
            let period = THROTTLE_PERIOD_PER_REQUEST * requests.len() as u32;
            let mut throttle =
                Throttle::new(requests, worker.throttle_period(&worker.tables[0], period));
            let mut responses = Vec::new();
            while let Some(requests) = throttle.next().await {
                responses.extend(worker.node.requests.execute_items(requests).await);
            }
            Event::Items(id, responses)
        }
    })
}

async fn send(worker: &Worker, request: SourceRequest) -> Result<SourceResponse, WorkerError> {
    let table = &worker.tables[0];
    // The source must merge siblings with the same module.
    let mut remote = table.remote.clone();
    remote.identity = remote.identity.map(|base| format!("{base} {}", module_digest(&table.local)));
    send_to(worker, &remote, request).await
}

async fn send_to(
    worker: &Worker,
    table: &SourceTable,
    request: SourceRequest,
) -> Result<SourceResponse, WorkerError> {
    match worker.source()?.items(table, request).await {
        Err(error) if error.code() == "cursor_expired" => Err(WorkerError::gap(
            "the source no longer retains the changes after the checkpoint, which is outside its \
                 `changes` retention",
        )),
        result => Ok(result?),
    }
}

async fn request_status(worker: Worker, delay: Duration) -> Result<Event, WorkerError> {
    sleep(delay).await;
    let (table, requested_us) = (&worker.tables[0], worker.now_us());
    let source = worker.describe(table).await?;
    let retention_ms = source
        .definition
        .changes
        .ok_or_else(|| WorkerError::Retry(no_change_feed(&table.local.name)))?;
    let cluster = worker.node.replication.cluster_id().map_err(WorkerError::retry)?.to_string();
    let reverse = source.inbound.iter().filter(|inbound| inbound.source_cluster == cluster);
    let applied_until_us = reverse.map(|inbound| match inbound.state {
        State::Following => requested_us.saturating_sub(inbound.lag_ms.saturating_mul(1_000)),
        _ => 0,
    });
    let status = SourceStatus { retention_ms, reverse_applied_until_us: applied_until_us.min() };
    Ok(Event::Status { status, requested_us })
}

async fn load_checkpoint(worker: &Worker) -> Result<Checkpoint, WorkerError> {
    let Some(bytes) = worker.load_checkpoint().await? else {
        return Ok(Checkpoint::new(worker.now_us()));
    };
    let mut checkpoint: Checkpoint = wire::decode(&bytes).ok_or_else(|| {
        WorkerError::Retry("failed to decode the checkpoint; upgrade this node".to_owned())
    })?;
    // An idle table reports its progress much more often than it stores it.
    let reported_us = worker.progress(&worker.tables[0]).applied_until_us;
    checkpoint.applied_until_us = checkpoint.applied_until_us.max(reported_us);
    Ok(checkpoint)
}

async fn save_checkpoint(worker: &Worker, checkpoint: &Checkpoint) -> Result<(), WorkerError> {
    let state = wire::encode(checkpoint).into();
    if worker.has_checkpoint(&state).await { Ok(()) } else { worker.save_checkpoint(state).await }
}

/// Asks the source for a gap if the table lags by more than the source's retention, so that even a
/// paused table reports one. Without a response, a likely gap is reported but not stored.
pub(super) async fn check_lag(worker: &Worker) -> Result<(), WorkerError> {
    let table = &worker.tables[0];
    let checkpoint = load_checkpoint(worker).await?;
    let is_exceeded = |retention_ms: &u64| checkpoint.lag_exceeds(*retention_ms, worker.now_us());
    let local_retention_ms = table.local.definition.changes;
    let last_known_ms = checkpoint.source_retention_ms.or(local_retention_ms);
    let Some(retention_ms) = last_known_ms.filter(is_exceeded) else {
        return Ok(());
    };

    // Other errors are reported when the worker starts.
    match worker.describe(table).await {
        Ok(source) if source.definition.changes.as_ref().is_some_and(is_exceeded) => {
            match send_to(worker, &table.remote, checkpoint.probe()).await {
                Err(gap @ WorkerError::Gap(_)) => Err(gap),
                _ => Ok(()),
            }
        }
        // If the retention was raised here, it was probably raised at the source too.
        Err(WorkerError::Source(error))
            if !is_gone(&error) && local_retention_ms.as_ref().is_none_or(is_exceeded) =>
        {
            Err(WorkerError::Blocked(format!(
                "the table lags by more than the `changes` retention of {}, and {error}; raise \
                 `changes` at both sites. Replication resumes if the source returns with all \
                 changes; otherwise add the replication again. If the source is lost, remove the \
                 replication, which keeps tombstones until then",
                format_duration(retention_ms)
            )))
        }
        _ => Ok(()),
    }
}

/// Reports to this node's tombstone GC how far the sources of all `workers` have applied its deletes.
pub(super) async fn hold_tombstones(node: &Node, workers: &[Worker]) {
    let mut holds = BTreeMap::new();
    for worker in workers {
        let checkpoint = load_checkpoint(worker).await;
        let purge_before_us = checkpoint.map_or(0, |checkpoint| checkpoint.purge_before_us);
        let hold = holds.entry(worker.tables[0].local.id).or_insert(u64::MAX);
        *hold = purge_before_us.min(*hold);
    }
    node.replication.set_tombstone_holds(holds);
}

/// Records in the catalog the oldest format of each eventual table's sources.
pub(super) async fn record_linked_formats(
    node: &Node,
    definitions: &Definitions,
) -> Result<(), Error> {
    let mut formats = BTreeMap::new();
    for entry in entries(definitions).filter(|it| it.mode == Mode::Active && !it.is_dropped(node)) {
        let known = entry.comparison.source_format.or(node.catalog().linked_format(&entry.name));
        let version = known.unwrap_or(OLDEST_PEER);
        let oldest = formats.entry(entry.name.as_str()).or_insert(version);
        *oldest = version.min(*oldest);
    }
    for name in node.tables().keys() {
        let version = formats.get(&**name).copied().unwrap_or(u32::MAX);
        node.replication.set_linked_format(name, version).await?;
    }
    Ok(())
}
