//! Preflight check for table and module changes: a short dry run on sampled items that detects
//! reads and strict table operations that would fail or change.
//!
//! Guarantees: nothing is written. Items are sampled from across the ring, and conflicts are tested
//! first. The comparison takes at most twice [`SAMPLING_TIMEOUT`], plus [`MERGE_TIMEOUT`] plus one
//! merge. It may cover only part of a large table, and skips unavailable partitions; the returned
//! [`Coverage`] says so. It fails if it can read nothing. The rollback of a strict table passes only
//! if every item was tested, because the rolled-back version is no fallback.

pub(super) mod coverage;
pub(super) mod deployment;
mod law_samples;
mod options;
mod sampling;
pub(super) mod validation;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kinfold_base::clock::Clock;
use kinfold_causality::id::TableId;
use kinfold_cluster::catalog::{Catalog, CatalogChange, ChangeOrigin, Table};
use tokio::runtime::Handle;

use self::coverage::Coverage;
pub(super) use self::law_samples::is_first_use;
use self::sampling::{
    ItemSample, MAX_SAMPLED_CONFLICTS, MAX_SAMPLED_NON_CONFLICTS, SampleRequest, in_test_order,
};
use super::comparison::{DEFAULT_EXAMPLE_COUNT, DryRunResults, ModuleComparator};
use super::operations::OperationComparator;
use super::{DryRunReport, DutyCycleThrottle, ModuleSource, StopReason, elapsed_since};
use crate::admin::error::map_join_error;
use crate::{AdminError, ClusterState, ModuleRegistry, Scans, host};

/// Time budget for sampling items; see [`Preflight::sample_items`].
const SAMPLING_TIMEOUT: Duration = Duration::from_secs(3);
/// Time budget for merging the sampled items, shared by all affected tables.
const MERGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for another preflight check to finish. Longer than one check takes.
const PREFLIGHT_LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// A table before and after a catalog change.
#[derive(Clone)]
struct TableChange {
    old_table: Arc<Table>,
    new_table: Arc<Table>,
    /// Whether a strict table's module is rolled back. Operations are then expected to differ, but
    /// every stored state must stay readable.
    is_strict_rollback: bool,
}

/// The comparison of one table's sample.
#[derive(Default)]
struct TableComparison {
    results: DryRunResults,
    /// Whether the time ran out before all sample operations were compared.
    has_skipped_operations: bool,
    elapsed: Duration,
}

/// Tests table and module changes on sampled items.
pub struct Preflight {
    cluster: Arc<ClusterState>,
    pub(crate) scans: Arc<Scans>,
    registry: Arc<dyn ModuleRegistry>,
    /// Allows only one check at a time.
    preflight_lock: tokio::sync::Mutex<()>,
    runtime: Handle,
}

impl Preflight {
    pub(crate) fn new(
        cluster: &Arc<ClusterState>,
        scans: &Arc<Scans>,
        registry: &Arc<dyn ModuleRegistry>,
    ) -> Arc<Self> {
        Arc::new(Preflight {
            cluster: cluster.clone(),
            scans: scans.clone(),
            registry: registry.clone(),
            preflight_lock: tokio::sync::Mutex::default(),
            runtime: Handle::current(),
        })
    }

    /// Rejects a catalog change that would make reads of stored items fail or return different
    /// values, or whose validation rules they violate. `name` is the value that the operator must
    /// pass to confirm it anyway. The caller must report the returned coverage.
    pub async fn check(&self, change: &CatalogChange, name: &str) -> Result<Coverage, AdminError> {
        // Do not request a confirmation for a change that older nodes rule out.
        self.cluster.machine().membership().check_members_support(change)?;
        let changes = TableChange::affected_tables(&self.cluster.catalog(), change, &self.origin());
        let modules = ModuleSource { registry: self.registry.clone(), upload: None };
        self.check_tables(changes, name, &modules).await
    }

    /// Runs [`Preflight::check`] for the tables that a change affects.
    async fn check_tables(
        &self,
        mut changes: Vec<TableChange>,
        name: &str,
        modules: &ModuleSource,
    ) -> Result<Coverage, AdminError> {
        let validation_changes: Vec<_> =
            changes.iter().filter(|change| change.adds_validation()).cloned().collect();
        changes.retain(TableChange::affects_reads);
        for change in changes.iter().filter(|change| change.changes_storage_format()) {
            if self.scans.may_hold_items(change.old_table.id).await {
                return Err(AdminError::ConfirmationRequired(format!(
                    "either this module or the current one is a data type, so the items of the \
                     table {} could not be read any more; nothing was changed. Upload it under \
                     another name, or add ?confirm={name} if this is what you want",
                    change.old_table.name
                )));
            }
        }
        let mut coverage = Coverage::default();
        let reports = self.find_breaking_changes(changes, modules, &mut coverage).await?;
        let validation =
            self.validate_stored_items(validation_changes, name, modules, &mut coverage).await;
        if reports.is_empty() {
            return validation.map(|()| coverage);
        }
        let mut summaries: Vec<String> = reports.iter().map(describe_impact).collect();
        // One confirmation overrides both checks, so report both. The summary may cover tables that
        // the caller cannot read, so it names no items.
        match validation {
            Err(AdminError::InvalidItems { summary, .. }) => summaries.push(summary),
            result => result?,
        }
        Err(AdminError::BreakingChange {
            summary: summaries.join("; "),
            name: name.to_owned(),
            reports: reports.into(),
        })
    }

    fn origin(&self) -> ChangeOrigin {
        ChangeOrigin {
            at_us: self.cluster.clock.now().wall_us,
            node_name: self.cluster.name.clone(),
        }
    }

    /// Tests each table change on sampled items, and returns the reports of those that would break
    /// or alter reads.
    async fn find_breaking_changes(
        &self,
        changes: Vec<TableChange>,
        modules: &ModuleSource,
        coverage: &mut Coverage,
    ) -> Result<Vec<DryRunReport>, AdminError> {
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        let _guard = self.lock_preflight().await?;
        let requests = Vec::from_iter(changes.iter().map(|change| SampleRequest {
            table: change.old_table.id,
            is_exhaustive: change.is_strict_rollback,
        }));
        let samples = self.sample_items(&requests, SAMPLING_TIMEOUT).await;
        let is_unreadable =
            samples.iter().all(|sample| sample.pages_read == 0 && !sample.is_complete);

        let (modules, clock) = (modules.clone(), self.cluster.clock.clone());
        let task = host::spawn_compilation(&self.runtime, move || {
            let comparisons = compare_samples(&modules, &changes, &samples, &*clock)?;
            let tables = comparisons.into_iter().zip(changes.iter().zip(&samples));
            let reports =
                tables.map(|(comparison, (change, sample))| comparison.into_report(change, sample));
            Ok::<Vec<_>, AdminError>(reports.collect())
        });
        let all_reports = map_join_error(task.await)??;

        let mut reports = Vec::new();
        for (report, request) in all_reports.into_iter().zip(&requests) {
            coverage.record(
                &report.table.name,
                report.results.items_tested(),
                report.is_complete(),
            );
            let is_inconclusive = request.is_exhaustive && !report.is_complete();
            reports.extend((report.results.is_breaking() || is_inconclusive).then_some(report));
        }
        if is_unreadable && reports.is_empty() {
            for request in &requests {
                self.ensure_nothing_to_test(request.table).await?;
            }
        }
        Ok(reports)
    }

    /// Waits until no other preflight check runs on this node.
    async fn lock_preflight(&self) -> Result<tokio::sync::MutexGuard<'_, ()>, AdminError> {
        let lock_result =
            tokio::time::timeout(PREFLIGHT_LOCK_TIMEOUT, self.preflight_lock.lock()).await;
        lock_result.map_err(|_| {
            AdminError::Busy(
                "other changes are being validated on this node, and nothing was changed; try \
                 again, or use another node",
            )
        })
    }

    /// Fails unless a table from which no item could be sampled is empty.
    async fn ensure_nothing_to_test(&self, table: TableId) -> Result<(), AdminError> {
        if self.scans.may_hold_items(table).await {
            return Err(AdminError::Busy(
                "no stored items could be read for validation, and nothing was changed; try again, \
                 or confirm the change to skip the check",
            ));
        }
        Ok(())
    }
}

impl TableChange {
    /// Returns the tables whose reads or validation a catalog change could affect.
    fn affected_tables(
        catalog: &Catalog,
        change: &CatalogChange,
        origin: &ChangeOrigin,
    ) -> Vec<Self> {
        if matches!(change, CatalogChange::SetTable { name, .. } if catalog.table(name).is_none()) {
            // Skip the check for a new table, which has no items and does not affect other tables.
            return Vec::new();
        }
        let mut after = catalog.clone();
        if after.apply(change, origin).is_err() {
            // Skip the check for an invalid change. The caller gets the error when applying the
            // change.
            return Vec::new();
        }
        let mut after = after.resolve();
        let tables = catalog.resolve().into_iter();
        let changes = tables.filter_map(|(name, old_table)| {
            let new_table = after.remove(&name)?;
            let is_strict_rollback = old_table.definition.is_strict()
                && matches!(change, CatalogChange::RollBack { .. });
            Some(TableChange { old_table, new_table, is_strict_rollback })
        });
        changes.filter(|change| change.affects_reads() || change.adds_validation()).collect()
    }

    /// Returns whether read results may change, because of a different module, other options or a
    /// lower value size limit.
    fn affects_reads(&self) -> bool {
        let digest = |table: &Table| table.module.as_ref().map(|module| module.digest);
        let max_bytes = |table: &Table| table.definition.max_value_bytes;
        let lowers_size_limit = self.new_table.module.is_some()
            && max_bytes(&self.new_table) < max_bytes(&self.old_table);
        digest(&self.old_table) != digest(&self.new_table)
            || lowers_size_limit
            || self.old_table.definition.reconciler_options
                != self.new_table.definition.reconciler_options
    }

    /// Returns whether the table switches between plain values and data type states. A document
    /// type also reads plain values.
    fn changes_storage_format(&self) -> bool {
        // Require a module both before and after the change: a deleted reconciler's storage format
        // is unknown and does not count as a mismatch.
        self.old_table.module.is_some()
            && self.new_table.module.is_some()
            && !self.new_table.has_documents()
            && self.old_table.is_data_type() != self.new_table.is_data_type()
    }
}

/// Runs the old and the new module of each table on its sample. Blocks the calling thread.
fn compare_samples(
    modules: &ModuleSource,
    changes: &[TableChange],
    samples: &[ItemSample],
    clock: &dyn Clock,
) -> Result<Vec<TableComparison>, AdminError> {
    let mut comparisons = Vec::from_iter(changes.iter().map(|_| TableComparison::default()));
    let sampled = changes.iter().zip(samples).filter(|(_, sample)| sample.item_count() > 0);
    let versions =
        sampled.flat_map(|(change, _)| [&change.old_table.module, &change.new_table.module]);
    let digests = BTreeSet::from_iter(versions.flatten().map(|module| module.digest));
    if digests.is_empty() {
        return Ok(comparisons);
    }
    let mut sandbox = modules.registry.new_dry_run_sandbox()?;
    for digest in digests {
        modules.prepare(&mut sandbox, digest)?;
    }

    let mut operations_by_table = BTreeMap::new();
    let mut throttle = DutyCycleThrottle::default();
    let deadline_ms = clock.now().monotonic_ms + MERGE_TIMEOUT.as_millis() as u64;
    // Reserve half of the time for reads, which are cheaper and cover more items.
    let operations_deadline_ms = deadline_ms - MERGE_TIMEOUT.as_millis() as u64 / 2;
    for (index, (replica, key, set)) in in_test_order(samples) {
        let TableChange { old_table, new_table, is_strict_rollback } = &changes[index];
        let start_us = clock.now().wall_us;
        let operations = match operations_by_table.remove(&index) {
            Some(operations) => operations,
            None if *is_strict_rollback => None,
            None => OperationComparator::new(&sandbox, old_table, new_table),
        };
        let comparator = ModuleComparator {
            operations,
            sandbox,
            current_table: old_table.clone(),
            candidate_table: new_table.clone(),
            max_examples: DEFAULT_EXAMPLE_COUNT,
        };

        let comparison = &mut comparisons[index];
        let has_skipped = Cell::from_mut(&mut comparison.has_skipped_operations);
        let is_timed_out = || {
            has_skipped.set(clock.now().monotonic_ms >= operations_deadline_ms);
            has_skipped.get()
        };
        comparator.compare_item(key, set, *replica, &is_timed_out, &mut comparison.results);
        sandbox = comparator.sandbox;
        operations_by_table.insert(index, comparator.operations);

        throttle.record_work(elapsed_since(clock, start_us));
        comparison.elapsed += elapsed_since(clock, start_us);
        if clock.now().monotonic_ms >= deadline_ms {
            break;
        }
    }
    Ok(comparisons)
}

impl TableComparison {
    fn into_report(self, change: &TableChange, sample: &ItemSample) -> DryRunReport {
        let stop_reason =
            if self.has_skipped_operations || self.results.items_tested() < sample.item_count() {
                Some(StopReason::Timeout)
            } else {
                (!sample.is_complete).then_some(StopReason::ItemLimit)
            };
        DryRunReport {
            table: change.old_table.clone(),
            candidate: change.new_table.module.clone(),
            is_upload: false,
            is_sample: true,
            item_limit: (MAX_SAMPLED_CONFLICTS + MAX_SAMPLED_NON_CONFLICTS) as u64,
            partition_count: 0,
            partitions_read: 0,
            partitions_unread: 0,
            reads_by_replica: BTreeMap::new(),
            items_scanned: sample.items_scanned,
            results: self.results,
            stop_reason,
            rejection: None,
            elapsed_ms: self.elapsed.as_millis() as u64,
        }
    }
}

/// Summarizes for the operator how many items would become unreadable or change.
fn describe_impact(report: &DryRunReport) -> String {
    let DryRunResults { regressions, failures, .. } = &report.results;
    if !report.results.is_breaking() {
        return format!(
            "only {} items of the table {} could be tested, and others may become unwritable \
             (`kinfold reconciler dry-run --limit` tests more)",
            report.results.items_tested(),
            report.table.name
        );
    }
    let operation_count = report.results.different_operation_items;
    let changed_count = report.results.changed_item_count() - report.results.operation_only_items;
    let consequence =
        if report.table.definition.is_strict() { " and may become unwritable" } else { "" };
    let reason = failures.iter().max_by_key(|(_, failures)| failures.count);
    let reason = reason.map_or_else(String::new, |(reason, _)| format!(" ({reason})"));
    // A read of a single value does not call a merge function.
    let only_merges =
        report.candidate.as_ref().is_some_and(|module| !module.kind.takes_operations())
            && !report.table.is_data_type();
    let verb = if only_merges { "merged" } else { "read" };
    let parts = [
        (*regressions, format!("{regressions} could not be {verb} any more{reason}{consequence}")),
        (operation_count, format!("{operation_count} would respond differently to an operation")),
        (changed_count, format!("{changed_count} would return a different value")),
    ];
    let parts = parts.into_iter().filter(|(count, _)| *count > 0);
    let parts: Vec<String> = parts.map(|(_, text)| text).collect();
    format!(
        "of {} items tried in the table {}, {}",
        report.results.items_tested(),
        report.table.name,
        parts.join(", and ")
    )
}
