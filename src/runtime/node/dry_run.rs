//! Dry runs: preview how a module would merge a table's stored items before it is deployed.
//!
//! A dry run first runs the [`Preflight`] check that the deployment would. It then scans each
//! partition from one replica, and merges the items with both the candidate and the current module.
//! It also checks the candidate's laws on each conflict.
//!
//! Guarantees: nothing is written, and an uploaded candidate is not stored. Merges run in a
//! separate thread and sandbox at a 50% duty cycle, so they do not delay requests. Memory use is
//! the preflight check's sample, two pages, the examples and a cost sample per item. The run stops
//! when the client disconnects, at the item limit, or after [`MAX_DURATION`].
//!
//! Not covered: conflicts that were already merged at write time, and items missing from the
//! replicas that were read.

pub mod comparison;
pub mod operations;
mod preflight;
mod selection;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kinfold_base::backoff::Backoff;
use kinfold_base::clock::Clock;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{
    Catalog, Digest, LawCheckResult, ModuleInfo, ModuleKind, ModuleOptions, Table,
};
use kinfold_protocol::effect::{ScanPage, ScanPageRequest, ScanPosition};
use kinfold_protocol::message::Rejection;
use kinfold_reconcile::cancellation::{self, LAW_CHECK_TIMEOUT};
use kinfold_reconcile::dry_run::DryRunSandbox;
use kinfold_reconcile::laws::TableSamples;
use kinfold_reconcile::registry::link_wasi;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinError;

use self::comparison::{DryRunResults, ModuleComparator};
use self::operations::OperationComparator;
pub use self::preflight::Preflight;
pub use self::preflight::coverage::Coverage;
use self::preflight::deployment::Deployment;
pub use self::preflight::validation::InvalidItem;
use self::selection::Selection;
use crate::admin::ensure_stays_checked;
use crate::admin::error::map_join_error;
use crate::{AdminError, ClusterState, ModuleRegistry, Readiness, Scans, host};

/// Default number of items tested by a dry run.
pub const DEFAULT_ITEM_LIMIT: u64 = 1_000;
/// Maximum number of items tested by a dry run. About 32 bytes of cost samples are kept per item.
pub const MAX_ITEM_LIMIT: u64 = 100_000;
/// Time limit of a dry run, including the throttling sleeps that take up half of the time.
pub const MAX_DURATION: Duration = Duration::from_secs(600);
/// Maximum number of items per page scanned by a dry run.
const SCAN_PAGE_SIZE: u32 = 512;
/// Total number of failed page reads retried per dry run: enough for a restarting node, but bounded
/// if a node stays down.
const MAX_RETRIES: usize = 20;
const RETRY_DELAYS: Backoff = Backoff::from_millis(100, 200);
/// Maximum throttling delay between two page reads.
const MAX_PAGE_DELAY: Duration = Duration::from_millis(100);
/// Minimum duration of the merge thread's throttling sleep. Shorter sleeps are imprecise, so they
/// accumulate until they reach this length.
const MIN_THROTTLE_SLEEP: Duration = Duration::from_millis(2);

/// The name of an uploaded candidate for a table that has no reconciler.
const UNNAMED_CANDIDATE: &str = "the candidate";

/// The module that a dry run tests.
#[derive(Clone, Debug)]
pub enum CandidateModule {
    /// A version of the reconciler `name`.
    Registered { name: Arc<str>, module: ModuleInfo },
    /// A module sent in the dry run request, as the next version of the table's reconciler.
    Uploaded(Bytes),
}

/// The parameters of a dry run.
#[derive(Clone, Debug)]
pub struct DryRunPlan {
    pub table: Arc<Table>,
    pub candidate: CandidateModule,
    /// The options that the candidate gets, or `None` for those of the table.
    pub options: Option<Option<ModuleOptions>>,
    /// Maximum number of items to test, 1..=[`MAX_ITEM_LIMIT`]. Plain values without a conflict
    /// count separately.
    pub item_limit: u64,
    /// Maximum number of example items reported per comparison outcome (such as "different" or
    /// "failed"), 1..=[`comparison::MAX_REQUESTED_EXAMPLES`].
    pub max_examples: usize,
}

/// The progress of a running dry run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DryRunProgress {
    /// Whether the candidate module is being checked against the merge laws (such as
    /// commutativity), which happens before any item is tested.
    pub is_checking_merge_laws: bool,
    pub partitions_done: u64,
    pub partition_count: u64,
    /// Number of items scanned so far.
    pub items_scanned: u64,
    /// Number of scanned items that were selected for testing.
    pub items_selected: u64,
    pub items_tested: u64,
}

/// The reason that a dry run stopped before scanning the entire table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopReason {
    /// The requested number of items has been tested.
    ItemLimit,
    /// The dry run reached its time limit.
    Timeout,
}

/// The result of a dry run.
#[derive(Clone, Debug)]
pub struct DryRunReport {
    pub table: Arc<Table>,
    /// The tested module with the result of its merge law check, or `None` if the table was tested
    /// without a module.
    pub candidate: Option<ModuleInfo>,
    /// Whether the candidate module was sent in the request rather than taken from the catalog.
    pub is_upload: bool,
    /// Whether this report comes from the automatic check of sampled items before a catalog change.
    pub is_sample: bool,
    pub item_limit: u64,
    pub partition_count: u64,
    pub partitions_read: u64,
    /// Number of partitions for which no replica responded.
    pub partitions_unread: u64,
    /// The numbers of partitions and items read from each replica.
    pub reads_by_replica: BTreeMap<NodeId, (u64, u64)>,
    /// Total number of items scanned.
    pub items_scanned: u64,
    pub results: DryRunResults,
    pub stop_reason: Option<StopReason>,
    /// The reason why deploying the candidate would fail or need confirmation.
    pub rejection: Option<String>,
    pub elapsed_ms: u64,
}

impl DryRunReport {
    /// Returns whether the dry run scanned all stored items.
    pub fn is_complete(&self) -> bool {
        self.stop_reason.is_none() && self.partitions_unread == 0
    }
}

/// Handle to a dry run in progress. Dropping it cancels the run.
pub struct DryRunHandle {
    pub progress: watch::Receiver<DryRunProgress>,
    pub report: oneshot::Receiver<Result<DryRunReport, AdminError>>,
}

/// Rows read from one replica, passed to the merge thread.
struct RowBatch {
    replica: NodeId,
    rows: Vec<(ItemKey, SiblingSet)>,
}

/// A dry run whose modules have been compiled.
struct PreparedDryRun {
    comparator: ModuleComparator,
    candidate: ModuleInfo,
    deployment: Arc<Deployment>,
    modules: ModuleSource,
    /// The seed and the items of the law check, if the deployment would run one.
    law_check: Option<(u64, TableSamples)>,
    /// Semaphore permit held until the dry run ends, so that only one dry run executes at a time.
    permit: tokio::sync::OwnedSemaphorePermit,
}

fn busy_error() -> AdminError {
    AdminError::Busy(
        "another dry run is in progress on this node; wait for it, or use another node",
    )
}

/// Starts dry runs.
pub struct DryRuns {
    cluster: Arc<ClusterState>,
    readiness: Arc<Readiness>,
    scans: Arc<Scans>,
    preflight: Arc<Preflight>,
    registry: Arc<dyn ModuleRegistry>,
    /// Limits the node to one dry run at a time.
    dry_run_permits: Arc<tokio::sync::Semaphore>,
    runtime: Handle,
}

impl DryRuns {
    pub(crate) fn new(
        cluster: &Arc<ClusterState>,
        readiness: &Arc<Readiness>,
        preflight: &Arc<Preflight>,
        registry: &Arc<dyn ModuleRegistry>,
    ) -> Arc<Self> {
        Arc::new(DryRuns {
            cluster: cluster.clone(),
            readiness: readiness.clone(),
            scans: preflight.scans.clone(),
            preflight: preflight.clone(),
            registry: registry.clone(),
            dry_run_permits: Arc::new(tokio::sync::Semaphore::new(1)),
            runtime: Handle::current(),
        })
    }

    /// Starts a dry run. Fails immediately if the module is invalid or another dry run is in
    /// progress.
    pub async fn start(self: &Arc<Self>, plan: DryRunPlan) -> Result<DryRunHandle, AdminError> {
        self.readiness.ensure_ready()?;
        let permit = self.dry_run_permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| busy_error())?;
        let (registry, catalog) = (self.registry.clone(), self.cluster.catalog());
        let DryRunPlan { table, candidate, options, item_limit, max_examples } = plan;
        debug_assert!((1..=MAX_ITEM_LIMIT).contains(&item_limit));
        let is_upload = matches!(candidate, CandidateModule::Uploaded(_));
        let mut changed_table = Table::clone(&table);
        let needs_law_check = options.is_some()
            || match &candidate {
                CandidateModule::Uploaded(_) => true,
                CandidateModule::Registered { module, .. } => {
                    preflight::is_first_use(Some(&table), module, &table.definition)
                }
            };
        if let Some(options) = options {
            changed_table.definition.reconciler_options = options;
        }
        let mut law_check = None;
        if needs_law_check {
            let tables = [Arc::new(changed_table.clone())];
            let items = self.preflight.sample_for_law_check(&tables).await;
            law_check = Some((self.cluster.clock.now().wall_us, items));
        }
        let tables = (table.clone(), changed_table);
        let prepare_task = host::spawn_compilation(&self.runtime, move || {
            let mut prepared_run =
                prepare_dry_run(registry, &catalog, tables, candidate, law_check, permit)?;
            prepared_run.comparator.max_examples = max_examples;
            Ok::<_, AdminError>(prepared_run)
        });
        let prepared_run = map_join_error(prepare_task.await)??;
        let (progress, progress_receiver) = watch::channel(DryRunProgress::default());
        let (report, report_receiver) = oneshot::channel();
        let scanner = DryRunScanner {
            runs: self.clone(),
            table,
            item_limit,
            is_upload,
            progress: Arc::new(progress),
            retry_delays: RETRY_DELAYS.take(MAX_RETRIES),
        };
        self.runtime.spawn(async move {
            let mut report = report;
            // If the client disconnects, the scan is dropped, which closes the merge thread's
            // queue.
            let result = tokio::select! {
                biased;
                () = report.closed() => return,
                result = scanner.run(prepared_run) => result,
            };
            if report.send(result).is_err() {
                tracing::debug!("client disconnected before the dry run finished");
            }
        });
        Ok(DryRunHandle { progress: progress_receiver, report: report_receiver })
    }
}

/// Loads the bytes of a module from the catalog. Fails if it has not been replicated to this node
/// yet.
fn load_module_bytes(modules: &dyn ModuleRegistry, digest: Digest) -> Result<Bytes, AdminError> {
    modules.bytes(digest)?.ok_or_else(|| {
        AdminError::Rejected(Rejection::NotReady(format!(
            "the module {digest} has not arrived here yet; retry, or use another node"
        )))
    })
}

fn invalid_module_error(error: kinfold_reconcile::dry_run::DryRunError) -> AdminError {
    AdminError::InvalidModule(error.to_string())
}

/// The modules that a check can load.
#[derive(Clone)]
struct ModuleSource {
    registry: Arc<dyn ModuleRegistry>,
    /// The candidate of a dry run, if it is not in the registry.
    upload: Option<(Digest, Bytes)>,
}

impl ModuleSource {
    /// Compiles a module in `sandbox`. Blocks the calling thread.
    fn prepare(&self, sandbox: &mut DryRunSandbox, digest: Digest) -> Result<(), AdminError> {
        let bytes = match &self.upload {
            Some((uploaded, bytes)) if *uploaded == digest => bytes.clone(),
            _ => load_module_bytes(&*self.registry, digest)?,
        };
        sandbox.prepare(&bytes).map(drop).map_err(invalid_module_error)
    }
}

/// Compiles the candidate module and the table's current module in a new sandbox. `table` has
/// the candidate's options. Blocks the calling thread.
fn prepare_dry_run(
    registry: Arc<dyn ModuleRegistry>,
    catalog: &Catalog,
    (current_table, table): (Arc<Table>, Table),
    candidate: CandidateModule,
    law_check: Option<(u64, TableSamples)>,
    permit: tokio::sync::OwnedSemaphorePermit,
) -> Result<PreparedDryRun, AdminError> {
    let mut sandbox = registry.new_dry_run_sandbox()?;
    let mut modules = ModuleSource { registry, upload: None };
    let (name, candidate) = match candidate {
        CandidateModule::Uploaded(bytes) => {
            let linked = link_wasi(bytes).map_err(|error| invalid_module_error(error.into()))?;
            let module = sandbox.prepare(&linked.bytes).map_err(invalid_module_error)?;
            modules.upload = Some((module.digest, linked.bytes));
            let name = table.definition.reconciler.clone();
            (name.unwrap_or_else(|| UNNAMED_CANDIDATE.into()), module)
        }
        CandidateModule::Registered { name, module } => {
            modules.prepare(&mut sandbox, module.digest)?;
            (name, module)
        }
    };
    if let Some(reason) = candidate.incompatibility(&table.definition) {
        let advice = if candidate.kind == ModuleKind::Validator {
            "setting or pushing a table's validator tests it on stored items"
        } else if table.definition.reconciler_options.is_some() && !candidate.interfaces.options {
            "the table has reconciler_options"
        } else if table.definition.is_strict() {
            "a strict table takes data types, whose operations are executed serially"
        } else {
            "try it on a strict table"
        };
        return Err(AdminError::InvalidModule(format!(
            "{} cannot use this module, which {reason}; {advice}",
            table.name
        )));
    }
    if let Some(options) = &table.definition.reconciler_options {
        sandbox.check_options(candidate.digest, options).map_err(|error| {
            AdminError::InvalidModule(format!("the module does not accept the options: {error}"))
        })?;
    }
    let current_digest = table.module.as_ref().map(|module| module.digest);
    if let Some(digest) = current_digest.filter(|digest| *digest != candidate.digest) {
        modules.prepare(&mut sandbox, digest)?;
    }
    let deployment = Deployment::new(catalog, (current_table.clone(), table), name, &candidate);
    let candidate_table = deployment.new_table().clone();
    Ok(PreparedDryRun {
        comparator: ModuleComparator {
            operations: OperationComparator::new(&sandbox, &current_table, &candidate_table),
            sandbox,
            candidate_table,
            current_table,
            max_examples: comparison::DEFAULT_EXAMPLE_COUNT,
        },
        candidate,
        deployment: Arc::new(deployment),
        modules,
        law_check,
        permit,
    })
}

/// Limits a thread to a 50% duty cycle by sleeping as long as it has worked.
#[derive(Default)]
struct DutyCycleThrottle {
    pending_sleep: Duration,
}

impl DutyCycleThrottle {
    fn record_work(&mut self, work_time: Duration) {
        self.pending_sleep += work_time;
        if self.pending_sleep >= MIN_THROTTLE_SLEEP {
            std::thread::sleep(self.pending_sleep);
            self.pending_sleep = Duration::ZERO;
        }
    }
}

fn elapsed_since(clock: &dyn Clock, start_us: u64) -> Duration {
    Duration::from_micros(clock.now().wall_us.saturating_sub(start_us))
}

/// Tests the items of a dry run on blocking threads, one batch at a time.
struct BatchMerger {
    prepared_run: PreparedDryRun,
    clock: Arc<dyn Clock>,
    progress: Arc<watch::Sender<DryRunProgress>>,
    deadline_ms: u64,
    throttle: DutyCycleThrottle,
    results: DryRunResults,
}

impl BatchMerger {
    /// Tests batches until the queue closes, the client disconnects or the deadline passes.
    async fn run(
        self,
        mut batches: mpsc::Receiver<RowBatch>,
    ) -> Result<(DryRunResults, ModuleInfo), JoinError> {
        let runtime = Handle::current();
        let mut merger = host::spawn_blocking(&runtime, || self.check_laws()).await?;
        while let Some(batch) = batches.recv().await {
            let is_complete;
            (merger, is_complete) = host::spawn_blocking(&runtime, move || {
                let is_complete = merger.merge(&batch);
                (merger, is_complete)
            })
            .await?;
            if !is_complete {
                break;
            }
        }
        host::spawn_blocking(&runtime, || merger.finish()).await
    }

    fn check_laws(mut self) -> Self {
        let PreparedDryRun { comparator, candidate, law_check, .. } = &mut self.prepared_run;
        let Some((seed, items)) = law_check.take() else { return self };
        let start_us = self.clock.now().wall_us;
        self.progress.send_modify(|progress| progress.is_checking_merge_laws = true);
        let progress = self.progress.clone();
        let is_client_connected = move || !progress.is_closed();
        let check = || comparator.sandbox.check_laws(candidate, &items, seed);
        self.results.law_notes =
            cancellation::run_cancellable(LAW_CHECK_TIMEOUT, is_client_connected, check);
        self.progress.send_modify(|progress| progress.is_checking_merge_laws = false);
        self.throttle.record_work(elapsed_since(&*self.clock, start_us).min(MAX_PAGE_DELAY));
        self
    }

    /// Tests the items of a batch. Returns false if the dry run had to stop before the last one.
    fn merge(&mut self, batch: &RowBatch) -> bool {
        let BatchMerger { prepared_run, clock, progress, deadline_ms, throttle, results } = self;
        let must_stop = || progress.is_closed() || clock.now().monotonic_ms >= *deadline_ms;
        for (key, set) in &batch.rows {
            if must_stop() {
                return false;
            }
            let start_us = clock.now().wall_us;
            let PreparedDryRun { comparator, candidate, .. } = prepared_run;
            comparator.compare_item(key, set, batch.replica, &must_stop, results);
            if !matches!(candidate.law_check, LawCheckResult::Unlawful { .. })
                && let Some(violation) = comparator.find_violation(key, set)
            {
                candidate.law_check = violation.to_result(true);
            }
            progress.send_modify(|progress| progress.items_tested = results.items_tested());
            throttle.record_work(elapsed_since(&**clock, start_us));
        }
        true
    }

    /// Admits the next dry run, and blocks while the sandbox's memory is unmapped.
    fn finish(self) -> (DryRunResults, ModuleInfo) {
        drop(self.prepared_run.permit);
        (self.results, self.prepared_run.candidate)
    }
}

/// Returns whether a deployment's check has failed only because it could not test every item.
fn is_inconclusive(error: &AdminError) -> bool {
    matches!(error, AdminError::BreakingChange { reports, .. }
        if reports.iter().all(|report| !report.results.is_breaking()))
}

/// Returns the error of a deployment's check without its advice, which applies only to a deployment.
fn describe_rejection(error: &AdminError) -> String {
    let mut text = error.to_string();
    text.truncate(text.rfind("; nothing was changed").unwrap_or(text.len()));
    text
}

/// Scans the table's partitions for a dry run and feeds the merge thread.
struct DryRunScanner {
    runs: Arc<DryRuns>,
    table: Arc<Table>,
    item_limit: u64,
    is_upload: bool,
    progress: Arc<watch::Sender<DryRunProgress>>,
    retry_delays: std::iter::Take<Backoff>,
}

impl DryRunScanner {
    async fn run(mut self, prepared_run: PreparedDryRun) -> Result<DryRunReport, AdminError> {
        let start_ms = self.runs.cluster.now_ms();
        let deadline_ms = start_ms + MAX_DURATION.as_millis() as u64;
        let (deployment, modules) = (prepared_run.deployment.clone(), &prepared_run.modules);
        let check = self.runs.preflight.check_deployment(&deployment, modules).await;
        let is_data_type =
            prepared_run.candidate.kind.takes_operations() || self.table.is_data_type();
        // Buffer one batch while another is being merged.
        let (batch_sender, batches) = mpsc::channel(1);
        let merger = BatchMerger {
            prepared_run,
            clock: self.runs.cluster.clock.clone(),
            progress: self.progress.clone(),
            deadline_ms,
            throttle: DutyCycleThrottle::default(),
            results: DryRunResults::default(),
        };
        let merge_task = self.runs.runtime.spawn(merger.run(batches));
        let partition_count = self.runs.cluster.partition_count();
        let mut report = DryRunReport {
            table: self.table.clone(),
            candidate: None,
            is_upload: self.is_upload,
            is_sample: false,
            item_limit: self.item_limit,
            partition_count: u64::from(partition_count),
            partitions_read: 0,
            partitions_unread: 0,
            reads_by_replica: BTreeMap::new(),
            items_scanned: 0,
            results: DryRunResults::default(),
            stop_reason: None,
            rejection: None,
            elapsed_ms: 0,
        };
        self.publish_progress(&report, 0);
        let mut selection = Selection::new(is_data_type, self.item_limit);
        for partition in (0..partition_count).map(Partition) {
            if report.stop_reason.is_none() {
                self.scan_partition(
                    partition,
                    &mut report,
                    &mut selection,
                    &batch_sender,
                    deadline_ms,
                )
                .await?;
            }
        }
        drop(batch_sender);
        let (results, candidate) = map_join_error(merge_task.await.and_then(|result| result))?;
        if results.items_tested() < selection.count() {
            report.stop_reason = Some(StopReason::Timeout);
        } else if selection.has_skipped {
            report.stop_reason.get_or_insert(StopReason::ItemLimit);
        }
        let mut error =
            check.err().filter(|error| !(report.is_complete() && is_inconclusive(error)));
        if self.is_upload && error.is_none() {
            let catalog = self.runs.cluster.catalog();
            error = ensure_stays_checked(&catalog, &deployment.name, &candidate, &[]).err();
        }
        report.rejection = error.as_ref().map(describe_rejection);
        report.candidate = Some(candidate);
        report.results = results;
        let now_ms = self.runs.cluster.now_ms();
        report.elapsed_ms = now_ms.saturating_sub(start_ms);
        Ok(report)
    }

    fn publish_progress(&self, report: &DryRunReport, items_selected: u64) {
        self.progress.send_modify(|progress| {
            progress.partition_count = report.partition_count;
            progress.partitions_done = report.partitions_read + report.partitions_unread;
            progress.items_scanned = report.items_scanned;
            progress.items_selected = items_selected;
        });
    }

    /// Scans one partition page by page and sends its items to the merge thread.
    async fn scan_partition(
        &mut self,
        partition: Partition,
        report: &mut DryRunReport,
        selection: &mut Selection,
        batch_sender: &mpsc::Sender<RowBatch>,
        deadline_ms: u64,
    ) -> Result<(), AdminError> {
        let clock = self.runs.cluster.clock.clone();
        let mut cursor = ScanPosition { partition, after: None };
        let mut last_replica = None;
        loop {
            if clock.now().monotonic_ms >= deadline_ms {
                report.stop_reason = Some(StopReason::Timeout);
                return Ok(());
            }
            if selection.is_full() {
                // Stop at the item limit, without checking whether any items remain.
                report.stop_reason = Some(StopReason::ItemLimit);
                return Ok(());
            }
            let start_us = clock.now().wall_us;
            let Some(page) = self.read_page(&cursor, partition).await? else {
                report.partitions_unread += 1;
                self.publish_progress(report, selection.count());
                return Ok(());
            };
            let (scanned_count, replica) =
                (page.items.len() as u64, page.source_node.unwrap_or(NodeId::UNSPECIFIED));
            let rows = selection.select(page.items);
            let (replica_partition_count, replica_item_count) =
                report.reads_by_replica.entry(replica).or_default();
            *replica_item_count += scanned_count;
            if last_replica != Some(replica) {
                *replica_partition_count += 1;
                last_replica = Some(replica);
            }
            report.items_scanned += scanned_count;
            if !rows.is_empty() && batch_sender.send(RowBatch { replica, rows }).await.is_err() {
                // The merge thread has exited because it reached the deadline.
                report.stop_reason = Some(StopReason::Timeout);
                return Ok(());
            }
            // Throttle the scan too, to leave disk and network capacity for clients.
            tokio::time::sleep(elapsed_since(&*clock, start_us).min(MAX_PAGE_DELAY)).await;
            let Some(next_position) = page.next_position else {
                report.partitions_read += 1;
                self.publish_progress(report, selection.count());
                return Ok(());
            };
            cursor = next_position;
            self.publish_progress(report, selection.count());
        }
    }

    /// Reads one page, retrying on failure. Returns `None` once the retry budget is exhausted.
    async fn read_page(
        &mut self,
        cursor: &ScanPosition,
        partition: Partition,
    ) -> Result<Option<ScanPage>, AdminError> {
        loop {
            if self.runs.readiness.is_shutting_down() {
                let rejection = Rejection::NotReady("the node is shutting down".to_owned());
                return Err(AdminError::Rejected(rejection));
            }
            let last_partition = Some(partition);
            let request = self.runs.scans.raw_scan_request(
                self.table.id,
                cursor.clone(),
                last_partition,
                SCAN_PAGE_SIZE,
            );
            let request = ScanPageRequest { include_deleted: true, ..request };
            match self.runs.scans.scan_page(request).await {
                Ok(page) => return Ok(Some(page)),
                Err(Rejection::NoSuchTable) => return Err(AdminError::NoSuchTable),
                Err(error) => {
                    tracing::debug!(partition = partition.0, %error, "dry run failed to read a page");
                    let Some(delay) = self.retry_delays.next() else { return Ok(None) };
                    tokio::time::sleep(delay).await;
                }
            }
        }
    }
}
