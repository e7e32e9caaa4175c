//! Performs the I/O of a [`Promoter`], and limits how long it retries.

use std::sync::Arc;
use std::time::Duration;

use kinfold_causality::timestamp;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_jobs::Cluster;
use kinfold_node::Node;
use kinfold_strict::standby::batch::GroupBatch;
use kinfold_strict::standby::checkpoint::{Checkpoint, Promotion};
use kinfold_strict::standby::promotion::{Action, Event, Goal, Outcome, Promoter, ReadOnly};
use tokio::time::{Instant, sleep};

use super::redo_log::{RedoLog, broadcast_batch};
use super::session::{Session, load_checkpoint, table};
use crate::definition::{Replication, TableEntry};
use crate::description::OTHER_VERSION;
use crate::settings::Ttl;
use crate::source::SourceError;
use crate::successor::{self, Change};
use crate::worker::{ReplicatedTable, Worker, WorkerSpec};
use crate::{Error, Replicator, WorkerError, comparison};

/// Number of attempts to replace the checkpoint, which the worker may be saving at the same time.
pub(super) const MAX_TAKEOVER_ATTEMPTS: usize = 100;
/// How long a planned promotion may take to reach the source's latest write.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long all source nodes may take to store `read_only`. Clients cannot write meanwhile.
const READ_ONLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of failed requests to the source that a planned promotion retries, to survive an election.
const MAX_SOURCE_RETRIES: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A completed promotion.
#[derive(Debug)]
pub struct Promoted {
    pub tables: Vec<Arc<str>>,
    pub is_forced: bool,
    /// The source's time up to which the tables have its writes.
    pub cut_us: u64,
    /// Whether the tables are known to have every write that the source acknowledged.
    pub is_lossless: bool,
    /// What the operator should check, such as settings that differ from the source.
    pub warnings: Vec<String>,
}

/// Promotes a replication's standby tables. Repeating the call completes an interrupted promotion.
pub async fn promote(
    replicator: &Arc<Replicator>,
    node: &Arc<Node>,
    name: &str,
    replication: &Replication,
    force: bool,
) -> Result<Promoted, Error> {
    let entries = replication.standby_tables(node);
    if entries.is_empty() {
        let detail = "the replication has no standby tables: they were promoted already, or its \
                      tables are eventual and always writable";
        return Err(Error::Conflict(detail.to_owned()));
    }
    let spec = WorkerSpec::new(replicator, node, name, replication, &entries)
        .ok_or_else(Error::missing_tables)?;
    let worker = Worker::new(replicator, node, spec);
    if !force {
        check_planned(&worker, replication).await?;
    }
    let goal = if force { Goal::Forced } else { Goal::Planned };
    let driver = Driver::new(worker, goal);
    let (outcome, mut driver) = driver.run().await.map_err(Error::PromotionIncomplete)?;

    let cause = driver.cause();
    Err(match outcome {
        Outcome::Promoted { is_forced } => return Ok(driver.summary(is_forced)),
        Outcome::NotStarted => cause.into(),
        Outcome::Aborted => {
            Error::from(cause).context("the promotion failed, and nothing was changed")
        }
        Outcome::Interrupted => Error::from(cause)
            .context("the promotion was interrupted, and the source may still be read-only"),
        Outcome::Incomplete => Error::PromotionIncomplete(cause),
        Outcome::Busy => Error::NotReady(
            "an earlier promotion is still clearing read_only at the source; retry".to_owned(),
        ),
        Outcome::StillCopying(id) => Error::Conflict(format!(
            "the table {} is still copying, and has no consistent cut; wait until it is \
             following, or delete it",
            table(&driver.worker, id)?.local.name
        )),
    })
}

/// Rejects a planned promotion that could lose writes, or leave a second primary.
async fn check_planned(worker: &Worker, replication: &Replication) -> Result<(), Error> {
    let reject =
        |reason: &str| Err(Error::Conflict(format!("the promotion was rejected: {reason}")));
    if replication.is_inherited {
        return reject(
            "this cluster is a clone, and must not make the original's source read-only; promote by \
             force, which leaves the source unchanged",
        );
    }
    let checkpoint = load_checkpoint(worker).await?;
    if checkpoint.is_promoted() {
        return Ok(());
    }
    for table in &worker.tables {
        let name = &table.local.name;
        if let Some(failure) = worker.entry(table).and_then(|entry| entry.failure) {
            return reject(&format!("{name}: {}", failure.reason));
        }
        let (_, comparison) = comparison::refresh(worker, table)
            .await
            .map_err(|error| Error::from(error).context("the promotion did not start"))?;
        if let Some(reason) = comparison.superseded {
            return reject(&format!("{name}: {reason}"));
        }
    }
    Ok(())
}

/// Aborts or completes a promotion that has stopped. Succeeds if the tables remain standbys.
pub async fn recover_promotion(worker: &Worker) -> Result<(), WorkerError> {
    match Driver::new(worker.clone(), Goal::Recover).run().await? {
        (Outcome::Aborted, _) => Ok(()),
        (_, driver) => Err(driver.cause()),
    }
}

/// A promoter with the state of its I/O.
pub struct Driver {
    worker: Worker,
    pub promoter: Promoter,
    /// The loaded checkpoint, until a save starts a session from it.
    loaded: Option<Checkpoint>,
    session: Option<Session>,
    first_error: Option<WorkerError>,
    /// Whether this cluster may have lost changes that it had received.
    is_damaged: bool,
    warnings: Vec<String>,
    save_conflicts: usize,
    /// When the current change of `read_only` was first sent.
    changing_since: Option<Instant>,
}

impl Driver {
    /// Creates a driver for the worker's tables.
    pub fn new(worker: Worker, goal: Goal) -> Self {
        let promoter = Promoter::new(goal, worker.tables.iter().map(|table| table.id).collect());
        Driver {
            worker,
            promoter,
            loaded: None,
            session: None,
            first_error: None,
            is_damaged: false,
            warnings: Vec::new(),
            save_conflicts: 0,
            changing_since: None,
        }
    }

    /// Runs to the end in a separate task, because the caller can be cancelled: a client may
    /// disconnect, and changing a table restarts its worker.
    async fn run(mut self) -> Result<(Outcome, Self), WorkerError> {
        let task = tokio::spawn(async move {
            loop {
                if let Some(outcome) = self.step().await {
                    return (outcome, self);
                }
            }
        });
        task.await.map_err(WorkerError::retry)
    }

    /// Executes one action. Returns the outcome if it was the last one.
    pub async fn step(&mut self) -> Option<Outcome> {
        let event = self.execute().await.unwrap_or_else(|error| self.on_error(error));
        self.promoter.handle(event);
        let Action::Finish(outcome) = *self.promoter.action() else { return None };
        if let Outcome::Promoted { is_forced } = outcome {
            let Promoted { tables, cut_us, warnings, .. } = self.summary(is_forced);
            let cut_at = timestamp::format(cut_us, 6);
            tracing::info!(replication = self.worker.name, ?tables, forced = is_forced, %cut_at, ?warnings, "promoted standby tables");
        }
        Some(outcome)
    }

    fn on_error(&mut self, error: WorkerError) -> Event {
        let event = match (self.promoter.action(), &error) {
            (Action::Save(_), WorkerError::Fenced)
                if self.save_conflicts < MAX_TAKEOVER_ATTEMPTS =>
            {
                self.save_conflicts += 1;
                return Event::Conflict;
            }
            (
                Action::GetReadOnly(id) | Action::SetReadOnly(id, _),
                WorkerError::Source(SourceError::Rejected { status: 403 | 409, .. }),
            ) => {
                let table = table(&self.worker, *id).ok().map(|table| table.remote.name);
                tracing::warn!(table, %error, "failed to change read_only at the source; check it there");
                Event::Denied
            }
            _ => Event::Failed,
        };
        self.changing_since = None;
        self.first_error.get_or_insert(error);
        event
    }

    /// Returns why the promoter failed. Without an error, it has lost to another one.
    fn cause(&self) -> WorkerError {
        self.first_error.clone().unwrap_or(WorkerError::Fenced)
    }

    fn summary(&mut self, is_forced: bool) -> Promoted {
        let tables = self.worker.tables.iter().map(|table| table.local.name.clone()).collect();
        let (mut warnings, is_damaged) = (self.warnings.clone(), self.is_damaged);
        let state = self.session().follower.state();
        if is_damaged {
            warnings.push(
                "this cluster was recovered, cloned or rolled back, so the tables may lack earlier \
                 writes too, and may have partial transactions".to_owned());
        }
        let is_lossless = !is_forced && !is_damaged && state.has_checked_timelines();
        Promoted { tables, is_forced, cut_us: state.cut_us, is_lossless, warnings }
    }

    fn session(&mut self) -> &mut Session {
        self.session.as_mut().expect("the promoter has saved a stage")
    }

    async fn execute(&mut self) -> Result<Event, WorkerError> {
        match self.promoter.action().clone() {
            Action::Load => {
                let checkpoint = load_checkpoint(&self.worker).await?;
                self.loaded = Some(checkpoint.clone());
                return Ok(Event::Loaded { checkpoint, now_us: self.worker.now_us() });
            }
            Action::Save(stage) => self.save(stage).await?,
            Action::CheckSource => {
                for table in &self.worker.tables {
                    self.worker.source()?.set_read_only(&table.remote, None).await?;
                }
            }
            Action::CatchUp => {
                self.session().check_watermarks().await?;
                catch_up(self.session()).await?;
                self.session().apply_all().await?;
            }
            Action::GetReadOnly(id) => {
                let source = self.worker.describe(&table(&self.worker, id)?).await?;
                return Ok(Event::Setting(ReadOnly {
                    is_set: source.definition.read_only,
                    is_successor: source.successor == Some(self.worker.cluster_id()?),
                    version: source.read_only_version,
                }));
            }
            Action::SetReadOnly(id, change) => return self.set_read_only(id, change).await,
            Action::Drain => {
                drain(self.session()).await?;
                for table in &self.worker.tables {
                    comparison::refresh(&self.worker, table).await?;
                }
            }
            Action::Seal => self.seal().await?,
            Action::MakeWritable => self.make_writable().await?,
            Action::RemoveTables => {
                for table in &self.worker.tables {
                    RedoLog(&self.worker.node).trim(&table.local, table.id, u64::MAX).await?;
                }
                self.worker.remove_tables().await?;
            }
            Action::Finish(_) => unreachable!("the promoter has finished"),
        }
        Ok(Event::Done)
    }

    async fn seal(&mut self) -> Result<(), WorkerError> {
        match self.session().check_watermarks().await {
            Err(WorkerError::Failed(_)) => self.is_damaged = true,
            result => result?,
        }
        self.session().apply_all().await?;
        self.is_damaged |= self.session().has_skipped_batch;
        let now_us = self.worker.now_us();
        let version = self.session().follower.state().promoted_version(now_us);
        for table in &self.worker.tables {
            broadcast_batch(&self.worker.node, &table.local, GroupBatch::seal(table.id, version))
                .await?;
        }
        Ok(())
    }

    async fn make_writable(&mut self) -> Result<(), WorkerError> {
        let node = &self.worker.node;
        self.worker.replicator.load(node).await?;
        for table in &self.worker.tables {
            // Another promoter may have finished.
            let Some(entry) = self.worker.entry(table) else { continue };
            self.is_damaged |= entry.timeline < node.cluster.timeline().id;
            self.warnings.extend(settings_warning(&entry));
            make_writable(node, table, entry.comparison.source_ttl).await?;
        }
        Ok(())
    }

    async fn save(&mut self, promotion: Option<Promotion>) -> Result<(), WorkerError> {
        let Some(mut loaded) = self.loaded.take() else {
            self.session().follower.set_promotion(promotion);
            return self.session().save().await;
        };
        loaded.promotion = promotion;
        let session = Session::start(&self.worker, loaded).await?;
        // A table that was added after the commit stays a standby.
        self.worker.tables.retain(|table| session.follower.state().tables.contains_key(&table.id));
        self.session = Some(session);
        Ok(())
    }

    async fn set_read_only(&mut self, id: u64, change: ReadOnly) -> Result<Event, WorkerError> {
        let started_at = self.changing_since.take().unwrap_or_else(Instant::now);
        let table = table(&self.worker, id)?.remote;
        let request = Change { cluster: self.worker.cluster_id()?, setting: change };
        let (event, reason) = match self.worker.source()?.set_read_only(&table, Some(request)).await
        {
            Ok(status) if !change.is_successor || status.unconfirmed == Some(Vec::new()) => {
                return Ok(Event::Done);
            }
            Ok(status) => {
                let reason = format!(
                    "the source nodes {:?} did not confirm read_only, and might accept more \
                     writes; start or remove them, or promote by force",
                    status.unconfirmed.unwrap_or_default()
                );
                (Event::Unconfirmed, reason)
            }
            Err(error) if error.code() == OTHER_VERSION => (Event::Conflict, error.to_string()),
            Err(error) => return Err(error.into()),
        };
        if started_at.elapsed() > READ_ONLY_TIMEOUT {
            return Err(WorkerError::Retry(reason));
        }
        self.changing_since = Some(started_at);
        sleep(POLL_INTERVAL).await;
        Ok(event)
    }
}

fn settings_warning(TableEntry { name, comparison, .. }: &TableEntry) -> Option<String> {
    let advice = match comparison.source_ttl {
        Some(_) => "the table now has the source's TTL, and keeps its other settings",
        None => "the table keeps its own",
    };
    let settings = Some(comparison.settings.join(", ")).filter(|settings| !settings.is_empty())?;
    Some(format!("{name}: these settings differed from the source: {settings}; {advice}"))
}

async fn catch_up(session: &mut Session) -> Result<(), WorkerError> {
    let (started_at, mut retries) = (Instant::now(), 0);
    while !session.follower.is_drained() {
        if started_at.elapsed() > CATCH_UP_TIMEOUT {
            let reason = "the standby did not catch up in time; retry when its lag is lower";
            return Err(WorkerError::Retry(reason.to_owned()));
        }
        match session.run_round().await {
            Err(WorkerError::Source(_)) if retries < MAX_SOURCE_RETRIES => {
                retries += 1;
                sleep(POLL_INTERVAL).await;
            }
            result => result?,
        }
    }
    Ok(())
}

async fn drain(session: &mut Session) -> Result<(), WorkerError> {
    session.follower.start_drain();
    catch_up(session).await?;
    if !session.is_source_read_only {
        return Err(WorkerError::Failed("another client cleared read_only at the source".into()));
    }
    Ok(())
}

/// Ends a table's time as a standby, and replaces an outdated TTL with `ttl`.
async fn make_writable(
    node: &Arc<Node>,
    table: &ReplicatedTable,
    ttl: Option<Ttl>,
) -> Result<(), WorkerError> {
    let name = &table.local.name;
    // Publish even an unchanged definition: an earlier attempt may have reached only this node.
    let edit = |definition: &TableDefinition| {
        let mut definition = definition.clone();
        if definition.standby.take().is_some() {
            definition.read_only = false;
            if let Some(ttl) = ttl {
                ttl.apply(&mut definition, node.cluster.cluster_time_us());
            }
        }
        (node.tables().get(name)?.id == table.local.id).then_some(definition)
    };
    // An empty table can have become a standby of its own successor.
    if node.catalog().table(name).is_some_and(|table| table.standby.is_some()) {
        successor::clear(node, name).await?;
    }
    Cluster::new(node).edit_table(name, edit).await.map_err(WorkerError::retry)
}
