//! Background jobs: work that a cluster does in many small steps, such as an index backfill.
//!
//! A [`Job`] lists its subjects and does one bounded batch per step. The [`Runner`] decides where
//! and when steps run, retries them, and reports their status. A [`TableJob`] is a job per table
//! whose position is saved, so that another node can resume it. It runs on the maintenance leader, or
//! is split into one shard per node.
//!
//! To add a job, implement one of the two traits in a new file in [`maintenance`], and register it
//! in [`maintenance::start`].

mod cluster;
pub mod maintenance;
mod runner;
mod status;
mod table_job;
#[cfg(test)]
mod tests;
mod throttle;

use std::collections::BTreeMap;
use std::time::Duration;

use kinfold_base::backoff::Backoff;
pub use kinfold_protocol::jobs::JobProgress;

pub use self::cluster::Cluster;
pub use self::runner::Runner;
pub use self::table_job::TableJob;
pub use self::throttle::Throttle;

/// One kind of background work.
pub trait Job: Send + Sync + 'static {
    /// Names the job in the API, the log and the metrics.
    const NAME: &'static str;
    /// Where and how fast the job runs.
    const POLICY: Policy = Policy::DEFAULT;
    /// What to do for one subject. If the target changes, the work is cancelled and starts again.
    type Target: Clone + PartialEq + Send + Sync;
    /// The in-memory state for one subject. It is kept after an error, and reset after a panic or a
    /// timeout.
    type State: Default + Send;

    /// Returns the target of each subject, such as a table. Called often, so it must not do I/O.
    fn targets(&self) -> BTreeMap<String, Self::Target>;

    /// Does one bounded batch of work. It must be safe to cancel a step at any point, to repeat it,
    /// and to run it on two nodes at once.
    fn step(
        &self,
        target: &Self::Target,
        state: &mut Self::State,
    ) -> impl Future<Output = anyhow::Result<Step>> + Send;

    /// Waits for an event that ends a [`Step::Idle`] early. It is cancelled when the idle time ends.
    fn wait_for_work(&self, _state: &mut Self::State) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Returns how much of the work is done, if that is known.
    fn progress(&self, _target: &Self::Target, _state: &Self::State) -> Option<JobProgress> {
        None
    }
}

/// What follows a successful step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// The step made progress, and more work remains.
    Continue,
    /// No progress is possible yet, for this reason. A job that stays blocked is reported as stuck.
    Blocked(String),
    /// There is nothing to do for this long, or until [`Job::wait_for_work`] returns.
    Idle(Duration),
    /// There is nothing to do until the target changes.
    Done,
}

/// Where and how fast a job runs.
#[derive(Clone, Debug)]
pub struct Policy {
    /// Whether the job runs only on the maintenance leader, instead of on every ready node.
    pub is_leader_only: bool,
    /// Maximum number of subjects whose steps run at once. The subjects take turns.
    pub max_concurrent_steps: usize,
    /// After [`Step::Continue`], the job pauses for this multiple of the step's duration, to leave
    /// capacity for clients.
    pub throttle_factor: u32,
    /// Interval at which the targets and the leadership are checked.
    pub poll_interval: Duration,
    /// Whether the targets are listed less often the more there are, for a job that keeps a subject
    /// per table. A change of the tables, the live members or the timeline still applies at once.
    pub caches_targets: bool,
    /// Delay before the first step for a target.
    pub start_delay: Duration,
    /// The delays after consecutive steps that failed or were blocked.
    pub backoff: Backoff,
}

impl Policy {
    /// One step at a time on the leader, so that the load does not grow with the number of tables.
    pub const DEFAULT: Policy = Policy {
        is_leader_only: true,
        max_concurrent_steps: 1,
        throttle_factor: 0,
        poll_interval: Duration::from_millis(200),
        caches_targets: false,
        start_delay: Duration::ZERO,
        backoff: Backoff::from_millis(100, 5_000),
    };
}
