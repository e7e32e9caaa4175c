//! Runs jobs: one task per job follows its targets, and one task per subject executes its steps.
//!
//! Guarantees: the subjects of a job take turns in FIFO order, and jobs do not wait for each other.
//! No error, panic or hung step ends a job.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use anyhow::anyhow;
use kinfold_base::backoff::Backoff;
use kinfold_causality::id::NodeId;
use kinfold_node::{Node, Tables};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::status::{Reporter, StatusBoard};
use crate::table_job::PerTable;
use crate::{Cluster, Job, Step, TableJob};

/// Time after which a step is cancelled as hung. Far longer than the timeouts of its requests.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum pause for throttling. A longer step has waited, for example for an election.
const MAX_THROTTLE_PAUSE: Duration = Duration::from_secs(2);
/// How long cached targets are reused, per target. Listing them then takes a constant share of the
/// CPU time.
const CACHE_TIME_PER_TARGET: Duration = Duration::from_millis(20);

/// Runs a node's jobs while the node is ready. Dropping the runner cancels them.
pub struct Runner {
    node: Arc<Node>,
    board: StatusBoard,
    tasks: JoinSet<()>,
}

impl Runner {
    /// Creates the node's only runner, without jobs.
    pub fn new(node: &Arc<Node>) -> Self {
        let board = StatusBoard::default();
        let source = board.clone();
        node.diagnostics.set_job_source(Box::new(move || source.snapshot()));
        Runner { node: node.clone(), board, tasks: JoinSet::new() }
    }

    /// Starts a job.
    pub fn add(&mut self, job: impl Job) {
        self.tasks.spawn(follow_targets(Arc::new(job), self.node.clone(), self.board.clone()));
    }

    /// Starts a job for each table that needs it.
    pub fn add_per_table<J: TableJob>(&mut self) {
        self.add(PerTable::<J>::new(Cluster::new(&self.node)));
    }
}

/// The state whose changes invalidate cached targets.
struct TargetInputs {
    tables: Arc<Tables>,
    members: BTreeMap<NodeId, Arc<str>>,
    timeline: u64,
}

impl TargetInputs {
    fn read(Node { cluster, .. }: &Node) -> Self {
        TargetInputs {
            tables: cluster.tables(),
            members: cluster.serving_members(),
            timeline: cluster.timeline().id,
        }
    }

    fn is_current(&self, node: &Node) -> bool {
        let TargetInputs { tables, members, timeline } = Self::read(node);
        Arc::ptr_eq(&tables, &self.tables) && members == self.members && timeline == self.timeline
    }
}

/// Keeps one task running for each subject that this node is responsible for.
async fn follow_targets<J: Job>(job: Arc<J>, node: Arc<Node>, board: StatusBoard) {
    let turns = Arc::new(Semaphore::new(J::POLICY.max_concurrent_steps));
    // Dropping a `JoinSet` cancels its task.
    let mut running: BTreeMap<String, (J::Target, JoinSet<()>)> = BTreeMap::new();
    let mut listing_failure: Option<(Reporter, Backoff)> = None;
    while !node.readiness.is_shutting_down() {
        let may_run = node.readiness.may_run_jobs(J::POLICY.is_leader_only);
        let inputs = J::POLICY.caches_targets.then(|| TargetInputs::read(&node));
        match catch_panic(async { if may_run { job.targets() } else { BTreeMap::new() } }).await {
            Ok(targets) => {
                listing_failure = None;
                running.retain(|subject, (target, _)| targets.get(subject) == Some(target));
                for (subject, target) in targets {
                    running.entry(subject).or_insert_with_key(|subject| {
                        let (mut task, reporter) =
                            (JoinSet::new(), board.add(&node, J::NAME, subject));
                        task.spawn(run_steps(job.clone(), target.clone(), turns.clone(), reporter));
                        (target, task)
                    });
                }
            }
            Err(panic) => {
                let (reporter, backoff) = listing_failure
                    .get_or_insert_with(|| (board.add(&node, J::NAME, "*"), J::POLICY.backoff));
                reporter.start_step();
                reporter.end_step(&Err(panic), None);
                sleep(backoff.next_delay()).await;
            }
        }

        let expires_at = Instant::now() + CACHE_TIME_PER_TARGET * running.len() as u32;
        sleep(J::POLICY.poll_interval).await;
        while Instant::now() < expires_at
            && inputs.as_ref().is_some_and(|inputs| inputs.is_current(&node))
            && node.readiness.may_run_jobs(J::POLICY.is_leader_only)
            && !node.readiness.is_shutting_down()
        {
            sleep(J::POLICY.poll_interval).await;
        }
    }
}

/// Executes one subject's steps, until the task is cancelled.
async fn run_steps<J: Job>(
    job: Arc<J>,
    target: J::Target,
    turns: Arc<Semaphore>,
    mut reporter: Reporter,
) {
    let (mut state, mut backoff) = (J::State::default(), J::POLICY.backoff);
    sleep(J::POLICY.start_delay).await;
    loop {
        let turn = turns.acquire().await.expect("the semaphore is never closed");
        let started_at = Instant::now();
        reporter.start_step();
        let step = async { (job.step(&target, &mut state).await, job.progress(&target, &state)) };
        let outcome = timeout(STEP_TIMEOUT, catch_panic(step)).await;
        let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("a step took over {STEP_TIMEOUT:?}")));
        let (result, progress) = outcome.unwrap_or_else(|error| {
            // An interrupted step may have left the state inconsistent.
            state = J::State::default();
            (Err(error), None)
        });
        reporter.end_step(&result, progress);
        let delay = match result {
            Ok(Step::Continue) => {
                // Keep the turn, so that the pause applies to all subjects together.
                let pause = started_at.elapsed() * J::POLICY.throttle_factor;
                pause_for(pause.min(MAX_THROTTLE_PAUSE)).await;
                backoff = J::POLICY.backoff;
                Duration::ZERO
            }
            Ok(Step::Idle(delay)) => {
                backoff = J::POLICY.backoff;
                delay
            }
            Ok(Step::Blocked(_)) | Err(_) => backoff.next_delay(),
            Ok(Step::Done) => break,
        };
        drop(turn);
        if !matches!(result, Ok(Step::Idle(_))) || delay.is_zero() {
            pause_for(delay).await;
        } else if let Ok(Err(panic)) =
            timeout(delay, catch_panic(job.wait_for_work(&mut state))).await
        {
            state = J::State::default();
            reporter.end_step(&Err(panic), None);
            sleep(delay).await;
        }
    }
    drop(state);
    // The status is listed for as long as the reporter exists.
    std::future::pending().await
}

/// Like [`sleep`], which however rounds zero up to a millisecond.
async fn pause_for(duration: Duration) {
    if duration.is_zero() { tokio::task::yield_now().await } else { sleep(duration).await }
}

/// Converts a panic of `future` into an error.
async fn catch_panic<T>(future: impl Future<Output = T>) -> anyhow::Result<T> {
    let mut future = pin!(future);
    poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))) {
        Ok(poll) => poll.map(Ok),
        Err(_) => {
            Poll::Ready(Err(anyhow!("the job panicked; please report this bug with the log")))
        }
    })
    .await
}
