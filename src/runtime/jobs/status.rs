//! Tracks the status of a node's jobs, and reports those that keep failing.
//!
//! A single failure is normal during a leader election or a table change. Repeated failures are
//! logged as warnings and counted in `kinfold_background_failures_total`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use kinfold_node::Node;
use kinfold_protocol::jobs::{JobProgress, JobState, JobStatus, MAX_REPORTED_JOBS};
use tokio::time::Instant;

use crate::Step;

/// Number of consecutive failures from which a job is reported.
const REPORT_THRESHOLD: u64 = 3;
/// Minimum interval between warnings about one subject, so that an outage does not flood the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum size of an error in the status. Errors can quote a key or another cluster's response.
const MAX_ERROR_BYTES: usize = 1_000;

struct Entry {
    status: JobStatus,
    /// The start of the first step since the job last made progress.
    stalled_since: Option<Instant>,
}

type Entries = BTreeMap<(&'static str, String), Weak<Mutex<Entry>>>;

/// The status of every subject that has a [`Reporter`].
#[derive(Clone, Default)]
pub(crate) struct StatusBoard(Arc<Mutex<Entries>>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl StatusBoard {
    /// Lists a subject until the returned reporter is dropped.
    pub fn add(&self, node: &Arc<Node>, name: &'static str, subject: &str) -> Reporter {
        let status =
            JobStatus { name: name.into(), subject: subject.into(), ..JobStatus::default() };
        let entry = Arc::new(Mutex::new(Entry { status, stalled_since: None }));
        let mut entries = lock(&self.0);
        entries.retain(|_, entry| entry.strong_count() > 0);
        entries.insert((name, subject.to_owned()), Arc::downgrade(&entry));
        let next_warning = Instant::now();
        Reporter { node: node.clone(), name, entry, failures: 0, next_warning, baseline: None }
    }

    /// Returns the current statuses. If there are too many, keeps those that need most attention.
    pub fn snapshot(&self) -> Vec<JobStatus> {
        let current_status = |entry: Arc<Mutex<Entry>>| {
            let Entry { status, stalled_since } = &*lock(&entry);
            let stalled_seconds = stalled_since.map_or(0, |since| since.elapsed().as_secs());
            JobStatus { stalled_seconds, ..status.clone() }
        };
        let mut jobs: Vec<JobStatus> =
            lock(&self.0).values().filter_map(Weak::upgrade).map(current_status).collect();
        jobs.sort_by_key(|job| job.state);
        jobs.truncate(MAX_REPORTED_JOBS);
        jobs
    }
}

/// Records the steps of one subject.
pub(crate) struct Reporter {
    node: Arc<Node>,
    name: &'static str,
    entry: Arc<Mutex<Entry>>,
    /// Number of consecutive failed steps.
    failures: u64,
    next_warning: Instant,
    /// The first progress of the current work, from which its speed is measured.
    baseline: Option<(Instant, JobProgress)>,
}

impl Reporter {
    /// Records that a step has started.
    pub fn start_step(&self) {
        lock(&self.entry).stalled_since.get_or_insert_with(Instant::now);
    }

    /// Records the result of a step.
    pub fn end_step(&mut self, result: &anyhow::Result<Step>, progress: Option<JobProgress>) {
        let (state, error) = match result {
            Ok(Step::Continue) => (JobState::Running, None),
            Ok(Step::Blocked(reason)) => (JobState::Waiting, Some(reason.clone())),
            Ok(Step::Idle(_)) => (JobState::Idle, None),
            Ok(Step::Done) => (JobState::Done, None),
            Err(error) => (JobState::Failing, Some(format!("{error:#}"))),
        };
        let entry = self.entry.clone();
        let Entry { status, stalled_since } = &mut *lock(&entry);
        self.log_failures(&status.subject, error.as_deref().filter(|_| result.is_err()));
        let progress = progress.filter(|_| state.is_active());
        if progress != status.progress {
            status.remaining_seconds = self.estimate_seconds(progress);
        }
        if let Some(error) = error {
            status.last_error =
                Some(error[..error.floor_char_boundary(MAX_ERROR_BYTES)].to_owned());
            status.remaining_seconds = None;
        } else {
            status.steps += 1;
            status.last_error.take_if(|_| status.state == JobState::Waiting);
            *stalled_since = None;
        }
        (status.state, status.progress) = (state, progress);
    }

    /// Extrapolates the remaining time from the average speed so far.
    fn estimate_seconds(&mut self, progress: Option<JobProgress>) -> Option<u64> {
        let is_same_work = |(_, first): &(Instant, JobProgress)| {
            progress.is_some_and(|latest| latest.total == first.total && latest.done >= first.done)
        };
        self.baseline = self.baseline.filter(is_same_work);
        let latest = progress?;
        let (since, first) = self.baseline.get_or_insert((Instant::now(), latest));
        let remaining = u128::from(latest.total.saturating_sub(latest.done));
        let milliseconds = (since.elapsed().as_millis() * remaining)
            .checked_div((latest.done - first.done).into())?;
        milliseconds.div_ceil(1_000).try_into().ok()
    }

    fn log_failures(&mut self, subject: &str, error: Option<&str>) {
        let task = self.name;
        let Some(error) = error else {
            if std::mem::take(&mut self.failures) >= REPORT_THRESHOLD {
                tracing::info!(task, subject, "background task recovered");
            }
            return;
        };
        self.failures += 1;
        tracing::debug!(task, subject, %error, "background task failed; will retry");
        if self.failures >= REPORT_THRESHOLD {
            self.node.metrics.record_background_failure(task);
            if Instant::now() >= self.next_warning {
                self.next_warning = Instant::now() + WARNING_INTERVAL;
                tracing::warn!(task, subject, attempts = self.failures, %error, "background task keeps failing; will retry");
            }
        }
    }
}
