//! Replicates one eventual table: executes the actions of a [`Puller`] and stores its checkpoint.

mod endpoint;

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::Method;
use kinfold_node::Node;
use kinfold_protocol::message::Response;
use kinfold_protocol::replication::{
    Checkpoint, PullAction, PullError, Puller, SourceRequest, SourceResponse, SourceStatus, wire,
};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::source::SourceError;
use super::status::State;
use super::worker::{Worker, WorkerError};
use crate::problem::Problem;

/// Interval between checkpoints while items change. A new worker compares that much again.
const CHECKPOINT_INTERVAL_US: u64 = 2_000_000;

/// Longest interval between checkpoints of an idle table, which tombstone GC waits for.
const MAX_IDLE_CHECKPOINT_INTERVAL_US: u64 = 600_000_000;

/// Minimum number of checkpoints per change retention. If all nodes restart, the lag counts from
/// the last one.
const CHECKPOINTS_PER_RETENTION: u64 = 4;

/// Interval between requests for the source's status, which only GC and the lag limit need.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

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
        }
    }
}

/// Replicates the worker's table until an error occurs.
pub(super) async fn run(worker: &Worker) -> Result<(), WorkerError> {
    let site = worker.node.replication_site(worker.tables[0].local.id)?;
    let mut puller = Puller::new(site, load_checkpoint(worker).await?);
    let result = pull(worker, &mut puller).await;
    // Keep the progress, in case errors are more frequent than checkpoints.
    let saved = save_checkpoint(worker, puller.checkpoint()).await;
    result.and(saved)
}

async fn pull(worker: &Worker, puller: &mut Puller) -> Result<(), WorkerError> {
    let table = &worker.tables[0].local;
    let mut tasks = JoinSet::new();
    tasks.spawn(request_status(worker.clone(), Duration::ZERO));
    let (mut saved_us, mut saved_summary) = (0, None);
    loop {
        let now_us = worker.now_us();
        for (id, action) in puller.poll(now_us)? {
            tasks.spawn(execute(worker.clone(), id, action));
        }
        let delay = Duration::from_micros(puller.next_poll_us().saturating_sub(now_us));
        let event = tokio::select! {
            Some(event) = tasks.join_next() => event,
            () = sleep(delay.min(STATUS_INTERVAL)) => continue,
        };
        match event.map_err(|error| WorkerError::Retry(error.to_string()))?? {
            Event::Source(id, response) => puller.on_source_response(id, response)?,
            Event::Items(id, responses) => puller.on_item_responses(id, responses)?,
            Event::Status { status, requested_us } => {
                puller.on_source_status(status, requested_us);
                tasks.spawn(request_status(worker.clone(), STATUS_INTERVAL));
            }
        }
        let checkpoint = puller.checkpoint();
        // The end of the copy is stored before it is reported, so that it is never undone.
        let summary = (checkpoint.is_following(), checkpoint.max_lag_ms(table));
        let interval_us = match saved_summary {
            Some(saved) if saved == (summary, puller.applied_items()) => {
                idle_interval_us(summary.1)
            }
            Some((saved, _)) if saved == summary => CHECKPOINT_INTERVAL_US,
            _ => 0,
        };
        if now_us.abs_diff(saved_us) >= interval_us {
            save_checkpoint(worker, checkpoint).await?;
            (saved_us, saved_summary) = (now_us, Some((summary, puller.applied_items())));
        }
        if checkpoint.is_following() {
            worker.report_following(&table.name, checkpoint.applied_until_us);
        } else {
            worker.report_copying(&table.name);
        }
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
            Event::Items(id, worker.node.execute_items(requests).await)
        }
    })
}

async fn send(worker: &Worker, request: SourceRequest) -> Result<SourceResponse, WorkerError> {
    let (table, body) = (&worker.tables[0], wire::encode(&request).into());
    let headers = [("content-type", wire::MEDIA_TYPE)];
    match worker.request_with(table, Method::POST, "/replication/items", &headers, body).await {
        Ok(response) => wire::decode(response.body()).ok_or_else(|| {
            SourceError::Invalid("the items are malformed, or need a newer release".to_owned())
                .into()
        }),
        Err(error) if error.code() == "cursor_expired" => {
            Err(WorkerError::gap("the source no longer retains the changes after the checkpoint"))
        }
        Err(error) => Err(error.into()),
    }
}

async fn request_status(worker: Worker, delay: Duration) -> Result<Event, WorkerError> {
    sleep(delay).await;
    let (table, requested_us) = (&worker.tables[0], worker.now_us());
    let source = worker.describe(table).await?;
    let retention_ms =
        source.definition.changes.ok_or_else(|| endpoint::no_changes(&table.local))?;
    let cluster = worker.node.replication_cluster_id().map_err(Problem::from)?.to_string();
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
    worker.save_checkpoint(wire::encode(checkpoint).into()).await.map(drop)
}

/// Fails with a gap if the table lags by more than the shorter change retention. Needs no source.
pub(super) async fn check_lag(worker: &Worker) -> Result<(), WorkerError> {
    Ok(load_checkpoint(worker).await?.check_lag(&worker.tables[0].local, worker.now_us())?)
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
    node.set_tombstone_holds(holds);
}
