//! The task that repeats a [`Pass`] over the config file whenever the file or the catalog changes.
//! It stores the last applied file, and logs what is not applied.

use std::sync::Arc;
use std::time::Duration;

use kinfold_cluster::catalog::Catalog;
use kinfold_cluster::config_file::{APPLIED_FILE_RECORD, AppliedFile, Difference};
use kinfold_protocol::effect::StoreError;
use tokio::sync::watch;

use super::pass::{CheckResults, Pass};
use super::status::{Unapplied, UnappliedSections};
use super::{ConfigFile, ConfigTarget};

/// Interval between checks of whether a pass is due, while work remains. It adds to the time until
/// a new node is ready.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The same interval when only new drift can appear.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between retries of the changes that need other nodes to start or to be upgraded.
const RETRY_INTERVAL_MS: u64 = 5_000;
/// Time for which a section can be [`Unapplied::Waiting`], and so delay readiness without a warning.
/// It allows another node several law checks.
const MAX_WAIT_MS: u64 = 120_000;

/// The state of the task.
pub(super) struct Worker {
    file: Arc<ConfigFile>,
    applied: AppliedFile,
    /// Whether `applied` has changed since it was stored.
    is_dirty: bool,
    checks: CheckResults,
    /// The latest pass over this version of the file.
    last_pass: Option<PassResult>,
    logged_drift: Vec<Difference>,
}

/// What a pass has left, and the conditions under which it ran.
struct PassResult {
    unapplied: UnappliedSections,
    catalog: Arc<Catalog>,
    /// Since when each pass has had to wait, if this one had.
    waiting_since_ms: Option<u64>,
    /// When to repeat the pass even if the catalog stays the same.
    retry_at_ms: Option<u64>,
}

impl PassResult {
    fn is_outdated(&self, node: &ConfigTarget) -> bool {
        !Arc::ptr_eq(&self.catalog, &node.cluster.catalog())
            || self.retry_at_ms.is_some_and(|at_ms| node.cluster.now_ms() >= at_ms)
    }
}

impl Worker {
    /// Reads the last applied file. A node that has none, or is not a member yet, stores `file`.
    pub async fn open(node: &ConfigTarget, file: Arc<ConfigFile>) -> Result<Self, StoreError> {
        let stored = if node.readiness.check_joined().is_ok() { read_applied(node)? } else { None };
        // Delay readiness until the modules and tables exist, so that the first clients find them.
        node.readiness
            .config_status
            .set_initializing(stored.is_none() && file.section_names().next().is_some());
        let applied = stored.unwrap_or_else(|| AppliedFile::unedited(&file.tables));
        node.readiness.config_status.update(file.clone(), &applied, UnappliedSections::new());
        write_applied(node, &applied).await?;
        Ok(Worker {
            file,
            applied,
            is_dirty: false,
            checks: CheckResults::default(),
            last_pass: None,
            logged_drift: Vec::new(),
        })
    }

    /// Runs until the node shuts down, or the sender of `reloads` is dropped.
    pub async fn run(mut self, node: ConfigTarget, mut reloads: watch::Receiver<Arc<ConfigFile>>) {
        while !node.readiness.is_shutting_down() {
            let file = reloads.borrow_and_update().clone();
            if !Arc::ptr_eq(&file, &self.file) {
                self.replace_file(&node, file).await;
            }
            // Until the node is ready, its catalog may be empty or stale.
            let is_ready = node.cluster.machine().readiness().is_ok();
            if is_ready && self.last_pass.as_ref().is_none_or(|pass| pass.is_outdated(&node)) {
                self.run_pass(&node).await;
            }

            let is_idle = self.last_pass.as_ref().is_some_and(|pass| pass.retry_at_ms.is_none());
            let interval = if is_idle { IDLE_POLL_INTERVAL } else { BUSY_POLL_INTERVAL };
            if let Ok(Err(_closed)) = tokio::time::timeout(interval, reloads.changed()).await {
                return;
            }
        }
    }

    async fn replace_file(&mut self, node: &ConfigTarget, file: Arc<ConfigFile>) {
        if node.readiness.check_joined().is_err() {
            self.applied = AppliedFile::unedited(&file.tables);
            self.is_dirty = true;
            self.save(node).await;
        }
        node.readiness.config_status.update(file.clone(), &self.applied, UnappliedSections::new());
        self.file = file;
        self.checks = CheckResults::default();
        self.last_pass = None;
    }

    async fn run_pass(&mut self, node: &ConfigTarget) {
        let catalog = node.cluster.catalog();
        let previously_applied = self.applied.clone();
        let pass = Pass::new(node, &self.file, &mut self.checks);
        let mut unapplied = pass.run(&mut self.applied).await;
        self.is_dirty |= self.applied != previously_applied;

        // Decide when to retry. A wait that takes too long counts as blocked.
        let now_ms = node.cluster.now_ms();
        let since_ms =
            self.last_pass.as_ref().and_then(|pass| pass.waiting_since_ms).unwrap_or(now_ms);
        let (mut waiting_since_ms, mut is_waiting) = (None, false);
        for cause in unapplied.values_mut() {
            if let Unapplied::Waiting(reason) = cause {
                waiting_since_ms = Some(since_ms);
                is_waiting = now_ms < since_ms + MAX_WAIT_MS;
                if !is_waiting {
                    *cause = Unapplied::Blocked(std::mem::take(reason));
                }
            }
        }
        if !is_waiting {
            self.save(node).await;
        }
        let needs_retry = self.is_dirty
            || unapplied.values().any(|cause| !matches!(cause, Unapplied::Rejected(_)));
        let retry_at_ms =
            needs_retry.then_some(if is_waiting { now_ms } else { now_ms + RETRY_INTERVAL_MS });

        // Report the result.
        node.readiness.config_status.update(self.file.clone(), &self.applied, unapplied.clone());
        self.log_unapplied(&unapplied);
        if !is_waiting {
            node.readiness.config_status.set_initializing(false);
            self.log_drift(node);
        }
        self.last_pass = Some(PassResult { unapplied, catalog, waiting_since_ms, retry_at_ms });
    }

    /// Stores the last applied file if it has changed. The next pass retries after a failure.
    async fn save(&mut self, node: &ConfigTarget) {
        if !self.is_dirty {
            return;
        }
        match write_applied(node, &self.applied).await {
            Ok(()) => self.is_dirty = false,
            Err(error) => {
                tracing::warn!(%error, "failed to record the applied config file; retrying")
            }
        }
    }

    /// Logs the reasons that differ from those of the previous pass.
    fn log_unapplied(&self, unapplied: &UnappliedSections) {
        let file = &self.file.path;
        for (section, cause) in unapplied {
            if self
                .last_pass
                .as_ref()
                .is_some_and(|pass| pass.unapplied.get(section) == Some(cause))
            {
                continue;
            }
            match cause {
                Unapplied::Waiting(_) => {}
                Unapplied::Deferred(reason) | Unapplied::Blocked(reason) => {
                    tracing::warn!(file, "the {section} of the config file is deferred: {reason}")
                }
                Unapplied::Rejected(reason) => {
                    tracing::error!(file, reason, "the {section} of the config file was rejected")
                }
            }
        }
    }

    /// Logs each new difference from the cluster, and the end of all drift.
    fn log_drift(&mut self, node: &ConfigTarget) {
        let file = &self.file.path;
        let drift = node.readiness.config_status.report(&node.cluster.catalog()).differences;
        for difference in drift.iter().filter(|difference| !self.logged_drift.contains(difference))
        {
            tracing::warn!(
                "the config file differs from the cluster's {}: {difference}; update the file, or \
                 deploy it with `kinfold config apply {file}`",
                difference.section
            );
        }
        if drift.is_empty() && !self.logged_drift.is_empty() {
            tracing::info!(file, "the config file matches the cluster again");
        }
        self.logged_drift = drift;
    }
}

/// Reads the last applied file. Returns `None` if the node has never read its config file.
fn read_applied(node: &ConfigTarget) -> Result<Option<AppliedFile>, StoreError> {
    let record = node.storage.read_metadata(APPLIED_FILE_RECORD)?;
    record.map(|record| AppliedFile::decode(&record)).transpose().map_err(|error| {
        StoreError::Corrupt(format!("the record of the config file's tables: {error}"))
    })
}

async fn write_applied(node: &ConfigTarget, applied: &AppliedFile) -> Result<(), StoreError> {
    node.storage.write_metadata(APPLIED_FILE_RECORD, applied.encode()).await.map(drop)
}
