//! The job that runs a node's workers, compares their tables with the source, and records errors.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use kinfold_base::backoff::Backoff;
use kinfold_cluster::catalog::MAX_TABLES;
use kinfold_jobs::{Job, Policy, Step};
use kinfold_node::Node;
use tokio::time::sleep;

use super::definition::{Failure, TableEntry};
use super::description::{OTHER_CLUSTER, TableDescription, is_gone};
use super::scheduler::TICK;
use super::setup::MAX_REPLICATIONS;
use super::status::MAX_CLOCK_SKEW_US;
use super::worker::{ReplicatedTable, Worker, WorkerSpec};
use super::{Error, Replicator, WorkerError, active, comparison, resync, standby};

/// Interval between comparisons with the source.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between the attempts of a blocked table, each of which may download a large item.
const BLOCKED_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a batch continues in the next step. On a slow link, a batch can take longer
/// than the runner allows for one step.
const MAX_BATCH_WAIT: Duration = Duration::from_secs(120);
/// Maximum number of tables compared per interval, which bounds the traffic of an idle link.
const TABLES_PER_CHECK: usize = 4;

/// Runs the workers that are assigned to this node. A step replicates one batch of changes.
pub struct Workers {
    pub replicator: Arc<Replicator>,
    pub node: Arc<Node>,
}

/// What a worker keeps between steps.
#[derive(Default)]
pub struct WorkerState {
    worker: Option<Worker>,
    running: Option<Running>,
    /// A permanent error that could not be stored yet. The worker must not resume.
    failure: Option<WorkerError>,
}

type Task<T> = Pin<Box<dyn Future<Output = Result<T, WorkerError>> + Send>>;

/// The concurrent tasks of a worker that has started.
struct Running {
    batch: Task<(Session, Step)>,
    monitor: Task<()>,
}

enum Session {
    Active(Box<active::Session>),
    Standby(Box<standby::Session>),
}

impl Session {
    async fn run_batch(mut self) -> Result<(Session, Step), WorkerError> {
        let is_idle = match &mut self {
            Session::Active(session) => session.apply_page().await? == 0,
            Session::Standby(session) => {
                session.run_round().await?;
                session.follower.is_idle()
            }
        };
        // A session delays its own requests while it is idle.
        Ok((self, if is_idle { Step::Idle(Duration::ZERO) } else { Step::Continue }))
    }
}

impl Job for Workers {
    const NAME: &'static str = "replication";
    const POLICY: Policy = Policy {
        is_leader_only: false,
        // Steps mostly wait for their source, so all workers run at once.
        max_concurrent_steps: MAX_REPLICATIONS * MAX_TABLES,
        poll_interval: TICK,
        backoff: Backoff::from_millis(100, 2_000),
        ..Policy::DEFAULT
    };
    type Target = WorkerSpec;
    type State = WorkerState;

    fn targets(&self) -> BTreeMap<String, WorkerSpec> {
        let subject = |spec: &WorkerSpec| match &spec.tables[0].local {
            table if table.definition.is_strict() => spec.name.clone(),
            table => format!("{}/{}", spec.name, table.name),
        };
        let specs = self.replicator.assign_workers(&self.node).into_values();
        specs.map(|spec| (subject(&spec), spec)).collect()
    }

    async fn step(&self, spec: &WorkerSpec, state: &mut WorkerState) -> anyhow::Result<Step> {
        let worker = state
            .worker
            .get_or_insert_with(|| Worker::new(&self.replicator, &self.node, spec.clone()));
        let result = match state.failure.take() {
            Some(failure) => Err(failure),
            None => advance(worker, spec.is_paused, &mut state.running).await,
        };
        let error = match result {
            Ok(step) => return Ok(step),
            Err(error @ WorkerError::Fenced) => return Ok(Step::Blocked(error.to_string())),
            Err(error) => error,
        };
        if record_error(worker, &worker.tables, &error).await.is_err() {
            state.failure = Some(error.clone());
        }
        match error {
            WorkerError::Paused(_) => Ok(Step::Idle(CHECK_INTERVAL)),
            WorkerError::Blocked(_) => Ok(Step::Idle(BLOCKED_RETRY_INTERVAL)),
            error => Err(error.into()),
        }
    }
}

/// Replicates one batch. Starts the worker in the same step if necessary, because a start alone is
/// not progress. A paused worker only checks its lag.
async fn advance(
    worker: &Worker,
    is_paused: bool,
    running: &mut Option<Running>,
) -> Result<Step, WorkerError> {
    let mut tasks = match running.take() {
        Some(tasks) => tasks,
        None => {
            if worker.tables[0].local.definition.is_strict() {
                // This also loads the checkpoint, which provides the lag without the source.
                standby::recover_promotion(worker).await?;
            } else {
                active::check_lag(worker).await?;
            }
            record_finished_copies(worker).await?;
            if is_paused {
                unblock(worker);
                return Ok(Step::Idle(CHECK_INTERVAL));
            }
            start(worker).await?
        }
    };
    let step = tokio::select! {
        biased;
        result = &mut tasks.batch => {
            let (session, step) = result?;
            unblock(worker);
            tasks.batch = Box::pin(session.run_batch());
            step
        }
        Err(error) = &mut tasks.monitor => return Err(error),
        () = sleep(MAX_BATCH_WAIT) => Step::Blocked("a batch is still in progress".to_owned()),
    };
    *running = Some(tasks);
    Ok(step)
}

async fn start(worker: &Worker) -> Result<Running, WorkerError> {
    let is_standby = worker.tables[0].local.definition.is_strict();
    if let Err(error) = check_tables(worker, &worker.tables).await {
        // Operators rely on the lag most while the source is unreachable.
        if is_standby
            && let Err(failure @ WorkerError::Failed(_)) =
                standby::check_not_rolled_back(worker).await
        {
            return Err(failure);
        }
        return Err(error);
    }
    let session = if is_standby {
        Session::Standby(Box::new(standby::follow(worker).await?))
    } else {
        Session::Active(Box::new(active::Session::start(worker).await?))
    };
    let worker = worker.clone();
    let monitor = Box::pin(async move { monitor(&worker).await });
    Ok(Running { batch: Box::pin(session.run_batch()), monitor })
}

/// Clears a [`WorkerError::Blocked`] whose cause is gone.
fn unblock(worker: &Worker) {
    for table in worker.tables.iter().filter(|table| worker.progress(table).is_blocked) {
        worker.report(&table.local.name, |progress| {
            (progress.is_blocked, progress.error) = (false, None)
        });
    }
}

/// Compares the tables of a running worker with the source, until the worker has to stop.
async fn monitor(worker: &Worker) -> Result<(), WorkerError> {
    let started_us = worker.now_us();
    for tables in worker.tables.chunks(TABLES_PER_CHECK).cycle() {
        sleep(CHECK_INTERVAL).await;
        record_finished_copies(worker).await?;
        check_tables(worker, tables).await?;
        copy_again_after_recovery(worker, started_us).await?;
        for table in &worker.tables {
            worker.report(&table.local.name, |progress| {
                progress.error.take_if(|_| !progress.is_blocked);
            });
        }
    }
    Ok(())
}

/// Restarts an eventual table's copy if it needs one. The worker must first catch up with
/// `started_us`, because a new checkpoint would hide a gap.
async fn copy_again_after_recovery(worker: &Worker, started_us: u64) -> Result<(), Error> {
    let (node, table) = (&worker.node, &worker.tables[0]);
    if worker.entry(table).is_some_and(|entry| entry.needs_new_copy(node))
        && worker.progress(table).applied_until_us
            >= started_us.min(worker.now_us() - MAX_CLOCK_SKEW_US)
    {
        let (id, timeline) = (worker.replicator.new_id(), node.cluster.timeline().id);
        let restart = |entry: &mut TableEntry| {
            *entry = TableEntry { id, worker_id: id, timeline, is_copied: false, ..entry.clone() };
        };
        worker.replicator.edit_entries(node, &[table.id], &restart).await?;
    }
    Ok(())
}

/// Fails unless each table still exists at the source and can be replicated now.
async fn check_tables(worker: &Worker, tables: &[ReplicatedTable]) -> Result<(), WorkerError> {
    for table in tables {
        let description = match comparison::refresh(worker, table).await {
            Err(WorkerError::Source(error)) if is_gone(&error) => {
                // Fail only this table. The scheduler restarts the worker with the others.
                record_error(
                    worker,
                    std::slice::from_ref(table),
                    &identity_error(&worker.name, table, error.code()),
                )
                .await?;
                return Err(error.into());
            }
            result => result?.0,
        };
        if description.definition.restoring.is_some() || table.local.definition.restoring.is_some()
        {
            let reason = "the table is being restored; replication resumes afterwards";
            return Err(WorkerError::Paused(reason.to_owned()));
        }
        if !table.local.definition.is_strict() {
            check_eventual_table(worker, table, &description)?;
        }
        worker.report(&table.local.name, |progress| {
            if std::mem::take(&mut progress.is_paused) {
                progress.error = None;
            }
        });
    }
    Ok(())
}

fn identity_error(replication: &str, table: &ReplicatedTable, code: &str) -> WorkerError {
    let cause = if code == OTHER_CLUSTER {
        "the source URLs now belong to another cluster, whose table is a different table"
    } else {
        "the table was dropped at the source, and a table that is created again is a different \
         table"
    };
    let remedy = if table.local.definition.is_strict() {
        format!(
            "{}. If the source has no such table, delete the standby or promote it by force",
            resync::standby_remedy(replication)
        )
    } else {
        format!(
            "if it was restored from a backup, replace this site's table with `kinfold replication \
             resync {replication} --table {}`. Otherwise, add the replication again to merge both",
            table.local.name
        )
    };
    WorkerError::Failed(format!("{cause}; {remedy}"))
}

/// Fails if the reverse direction has a gap, or if the two sides would merge siblings differently.
fn check_eventual_table(
    worker: &Worker,
    table: &ReplicatedTable,
    source: &TableDescription,
) -> Result<(), WorkerError> {
    let cluster = worker.cluster_id()?;
    // Ignore a gap from before this direction was added: the operator adds one side at a time.
    let mut reverse = source.inbound.iter().filter(|inbound| inbound.source_cluster == cluster);
    if reverse.any(|inbound| inbound.gap_at_us > Some(table.source_added_us)) {
        let gap =
            WorkerError::gap("the reverse direction lagged by more than the `changes` retention");
        return Err(WorkerError::Failed(gap.to_string()));
    }
    let difference = source.module_difference(&table.local);
    match difference.or_else(|| source.limit_difference(&table.local.definition)) {
        Some(difference) => {
            Err(WorkerError::Paused(format!("{difference}; replication resumes when they match")))
        }
        None => Ok(()),
    }
}

/// Reports an error for `tables`, and stores it if it is permanent.
async fn record_error(
    worker: &Worker,
    tables: &[ReplicatedTable],
    error: &WorkerError,
) -> Result<(), Error> {
    for table in tables {
        worker.report(&table.local.name, |progress| {
            progress.error = Some(error.to_string());
            progress.is_paused = matches!(error, WorkerError::Paused(_));
            progress.is_blocked = matches!(error, WorkerError::Blocked(_));
        });
    }
    let gap_at_us = match error {
        WorkerError::Gap(_) => Some(worker.now_us()),
        WorkerError::Failed(_) => None,
        _ => return Ok(()),
    };
    tracing::warn!(replication = worker.name, table = %tables[0].local.name, %error, "replication failed");
    let ids: Vec<u64> = tables.iter().map(|table| table.id).collect();
    let fail = |entry: &mut TableEntry| {
        entry.failure.get_or_insert_with(|| Failure { reason: error.to_string(), gap_at_us });
    };
    worker.replicator.edit_entries(&worker.node, &ids, &fail).await.map(drop)
}

/// Stores which tables have finished their copy, so that their state survives a restart.
async fn record_finished_copies(worker: &Worker) -> Result<(), Error> {
    let mut ids = Vec::new();
    for table in &worker.tables {
        let is_stored = worker.entry(table).is_some_and(|entry| entry.is_copied);
        if !is_stored && worker.progress(table).applied_until_us > 0 {
            ids.push(table.id);
        }
    }
    if ids.is_empty() {
        return Ok(());
    }
    worker
        .replicator
        .edit_entries(&worker.node, &ids, &|entry| entry.is_copied = true)
        .await
        .map(drop)
}
