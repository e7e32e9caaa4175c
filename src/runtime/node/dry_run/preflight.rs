//! Preflight check for table and module changes: a short dry run on sampled items that detects
//! reads and strict table operations that would fail or change.
//!
//! Guarantees: nothing is written. Items are sampled from across the ring, and conflicts are tested
//! first. The check takes at most [`SAMPLING_TIMEOUT`] plus [`MERGE_TIMEOUT`] plus one merge. It
//! may cover only part of a large table, and skips unavailable partitions. The rollback of a strict
//! table passes only if every item was tested, because the rolled-back version is no fallback.

mod law_samples;
pub(super) mod validation;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kinfold_base::clock::Clock;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{Catalog, CatalogChange, ChangeOrigin, Digest, Table};
use kinfold_protocol::effect::{ScanPageRequest, ScanPosition};
use kinfold_protocol::message::{Rejection, Response};
use kinfold_reconcile::dry_run::DryRunSandbox;

use super::comparison::{DEFAULT_EXAMPLE_COUNT, DryRunResults, ModuleComparator};
use super::operations::OperationComparator;
use super::{
    DryRunReport, DutyCycleThrottle, MAX_ITEM_LIMIT, StopReason, elapsed_since,
    invalid_module_error, load_module_bytes,
};
use crate::{AdminError, ModuleRegistry, Node};

/// Time budget for sampling items, shared by all tables that a change affects.
const SAMPLING_TIMEOUT: Duration = Duration::from_secs(3);
/// Time budget for merging the sampled items, shared by all affected tables.
const MERGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for another preflight check to finish. Longer than one check takes.
const PREFLIGHT_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of ring segments sampled round-robin: enough to reach every node of a typical cluster.
const RING_SEGMENT_COUNT: u32 = 16;
/// Maximum number of items per sampled page.
const SCAN_PAGE_SIZE: u32 = 256;
/// Maximum number of conflicting items sampled. A module that fails on one value in a thousand is
/// detected more than half of the time.
const MAX_SAMPLED_CONFLICTS: usize = 1_000;
const MAX_SAMPLED_NON_CONFLICTS: usize = 1_000;
/// Maximum number of conflict-free items taken from one page, which spreads the sample over the
/// ring.
const MAX_NON_CONFLICTS_PER_PAGE: usize = 64;
/// Approximate memory limit for the sampled items.
const MAX_SAMPLE_BYTES: u64 = 32 << 20;

/// A table before and after a catalog change.
#[derive(Clone)]
struct TableChange {
    old_table: Arc<Table>,
    new_table: Arc<Table>,
    /// Whether a strict table's module is rolled back. Operations are then expected to differ, but
    /// every stored state must stay readable.
    is_strict_rollback: bool,
}

type SampledRow = (NodeId, ItemKey, SiblingSet);

/// The items sampled from one table for a preflight check.
#[derive(Default)]
struct ItemSample {
    conflicts: Vec<SampledRow>,
    non_conflicts: Vec<SampledRow>,
    bytes: u64,
    /// Number of items scanned, including those left out of the sample.
    items_scanned: u64,
    /// Whether the scan skipped an unavailable partition.
    has_gaps: bool,
    /// Whether the scan read all ring segments completely.
    is_complete: bool,
    /// Whether to keep all scanned items instead of a few per page.
    is_exhaustive: bool,
}

impl ItemSample {
    fn is_full(&self) -> bool {
        self.conflicts.len() >= MAX_SAMPLED_CONFLICTS
            || self.bytes >= MAX_SAMPLE_BYTES
            || self.non_conflicts.len() as u64 >= MAX_ITEM_LIMIT
    }

    fn add(&mut self, replica: NodeId, rows: impl Iterator<Item = (ItemKey, SiblingSet)>) {
        let mut non_conflict_count = 0;
        for (key, set) in rows {
            self.items_scanned += 1;
            if set.is_absent() || self.is_full() {
                continue;
            }
            let values = set.siblings().filter_map(|(_, sibling)| sibling.value.as_ref());
            let bytes: u64 = values.map(|value| value.len() as u64).sum();
            if set.len() > 1 {
                self.conflicts.push((replica, key, set));
            } else if self.is_exhaustive
                || (non_conflict_count < MAX_NON_CONFLICTS_PER_PAGE
                    && self.non_conflicts.len() < MAX_SAMPLED_NON_CONFLICTS)
            {
                non_conflict_count += 1;
                self.non_conflicts.push((replica, key, set));
            } else {
                continue;
            }
            self.bytes += bytes;
        }
    }
}

/// The part of a contiguous partition range that has not been sampled yet.
struct RingSegment {
    cursor: ScanPosition,
    last_partition: Partition,
}

impl Node {
    /// Rejects a catalog change that would make reads of stored items fail or return different
    /// values, or whose validation rules they violate. `name` is the value that the operator must
    /// pass to confirm it anyway.
    pub async fn preflight_catalog_change(
        &self,
        change: &CatalogChange,
        name: &str,
    ) -> Result<(), AdminError> {
        // Do not request a confirmation for a change that older nodes rule out.
        self.machine.lock().membership().check_members_support(change)?;
        let origin =
            ChangeOrigin { at_us: self.services.clock.now().wall_us, node_name: self.name.clone() };
        let mut changes = TableChange::affected_tables(&self.catalog(), change, &origin);
        let validation_changes: Vec<_> =
            changes.iter().filter(|change| change.adds_validation()).cloned().collect();
        changes.retain(TableChange::affects_reads);
        for change in changes.iter().filter(|change| change.changes_storage_format()) {
            if self.may_hold_items(change.old_table.id).await {
                return Err(AdminError::ConfirmationRequired(format!(
                    "either this module or the current one is a data type, so the items of the \
                     table {} could not be read any more; nothing was changed. Upload it under \
                     another name, or add ?confirm={name} if this is what you want",
                    change.old_table.name
                )));
            }
        }
        let reports = self.find_breaking_changes(changes).await?;
        let validation = self.validate_stored_items(validation_changes, name).await;
        if reports.is_empty() {
            return validation;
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

    /// Tests each table change on sampled items, and returns the reports of those that would break
    /// or alter reads.
    async fn find_breaking_changes(
        &self,
        changes: Vec<TableChange>,
    ) -> Result<Vec<DryRunReport>, AdminError> {
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        let _guard = self.lock_preflight().await?;
        let table_count = changes.len() as u32;
        let mut sandbox_state: Option<SandboxState> = None;
        let mut reports = Vec::new();
        for change in changes {
            let is_exhaustive = change.is_strict_rollback;
            let sample = self
                .sample_items(change.old_table.id, SAMPLING_TIMEOUT / table_count, is_exhaustive)
                .await;
            let is_empty = sample.conflicts.is_empty() && sample.non_conflicts.is_empty();
            if is_empty && (sample.is_complete || !is_exhaustive) {
                continue;
            }
            let (modules, clock) = (self.services.modules.clone(), self.services.clock.clone());
            let merge_task = self.runtime.spawn_blocking(move || {
                let sandbox_state = match sandbox_state {
                    Some(sandbox_state) => sandbox_state,
                    None => (modules.new_dry_run_sandbox()?, BTreeSet::new()),
                };
                let time_budget = (&*clock, MERGE_TIMEOUT / table_count);
                test_sample(&*modules, sandbox_state, &change, &sample, time_budget)
            });
            let (reusable_state, report) = crate::admin::map_join_error(merge_task.await)??;
            sandbox_state = Some(reusable_state);
            let is_inconclusive = is_exhaustive && !report.is_complete();
            reports.extend((report.results.is_breaking() || is_inconclusive).then_some(report));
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

    /// Samples a table's items round-robin from all ring segments.
    async fn sample_items(
        &self,
        table: TableId,
        time_budget: Duration,
        is_exhaustive: bool,
    ) -> ItemSample {
        let clock = self.services.clock.clone();
        let deadline_ms = clock.now().monotonic_ms + time_budget.as_millis() as u64;
        let partition_count = self.partition_count();
        let segment_width = partition_count.div_ceil(RING_SEGMENT_COUNT).max(1);
        let mut segments: Vec<RingSegment> = (0..partition_count)
            .step_by(segment_width as usize)
            .map(|first_partition| RingSegment {
                cursor: ScanPosition { partition: Partition(first_partition), after: None },
                last_partition: Partition(
                    (first_partition + segment_width - 1).min(partition_count - 1),
                ),
            })
            .collect();
        let mut sample = ItemSample { is_exhaustive, ..ItemSample::default() };
        while !segments.is_empty() {
            let mut unfinished_segments = Vec::new();
            for segment in segments {
                let now_ms = clock.now().monotonic_ms;
                if now_ms >= deadline_ms || sample.is_full() {
                    return sample;
                }
                let remaining_segment =
                    self.sample_segment(table, segment, deadline_ms - now_ms, &mut sample).await;
                unfinished_segments.extend(remaining_segment);
            }
            segments = unfinished_segments;
        }
        sample.is_complete = !sample.has_gaps && !sample.is_full();
        sample
    }

    /// Adds one page of a ring segment to the sample. Returns the rest of the segment, or `None`
    /// once it is exhausted.
    async fn sample_segment(
        &self,
        table: TableId,
        segment: RingSegment,
        timeout_ms: u64,
        sample: &mut ItemSample,
    ) -> Option<RingSegment> {
        let RingSegment { cursor, last_partition } = segment;
        let partition = cursor.partition;
        let request = self.raw_scan_request(table, cursor, Some(last_partition), SCAN_PAGE_SIZE);
        let next_position = match self.scan_page(ScanPageRequest { timeout_ms, ..request }).await {
            Ok(page) => {
                let replica = page.source_node.unwrap_or(NodeId::UNSPECIFIED);
                let rows = page.items.into_iter();
                let sets = rows.filter_map(|item| match item.response {
                    Response::Siblings { set, .. } => Some((item.key, set)),
                    _ => None,
                });
                sample.add(replica, sets);
                page.next_position
            }
            Err(Rejection::NoSuchTable) => None,
            Err(error) => {
                tracing::debug!(partition = partition.0, %error, "preflight check failed to read a page");
                sample.has_gaps = true;
                Some(ScanPosition { partition: Partition(partition.0 + 1), after: None })
            }
        };
        let cursor = next_position.filter(|cursor| cursor.partition <= last_partition)?;
        Some(RingSegment { cursor, last_partition })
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

    /// Returns whether read results may change, because of a different module or a lower value size
    /// limit.
    fn affects_reads(&self) -> bool {
        let digest = |table: &Table| table.module.as_ref().map(|module| module.digest);
        let max_bytes = |table: &Table| table.definition.max_value_bytes;
        let lowers_size_limit = self.new_table.module.is_some()
            && max_bytes(&self.new_table) < max_bytes(&self.old_table);
        digest(&self.old_table) != digest(&self.new_table) || lowers_size_limit
    }

    /// Returns whether the table switches between plain values and data type states.
    fn changes_storage_format(&self) -> bool {
        // Require a module both before and after the change: a deleted reconciler's storage format
        // is unknown and does not count as a mismatch.
        self.old_table.module.is_some()
            && self.new_table.module.is_some()
            && self.old_table.is_data_type() != self.new_table.is_data_type()
    }
}

/// A dry run sandbox and the digests of the modules compiled in it.
type SandboxState = (DryRunSandbox, BTreeSet<Digest>);

/// Runs the old and the new module on the sampled items. Blocks the calling thread.
fn test_sample(
    modules: &dyn ModuleRegistry,
    (mut sandbox, mut compiled_digests): SandboxState,
    TableChange { old_table, new_table, is_strict_rollback }: &TableChange,
    sample: &ItemSample,
    (clock, time_budget): (&dyn Clock, Duration),
) -> Result<(SandboxState, DryRunReport), AdminError> {
    let start_ms = clock.now().monotonic_ms;
    for module in [&old_table.module, &new_table.module].into_iter().flatten() {
        if compiled_digests.insert(module.digest) {
            let bytes = load_module_bytes(modules, module.digest)?;
            sandbox.prepare(&bytes).map_err(invalid_module_error)?;
        }
    }
    let operations = if *is_strict_rollback {
        None
    } else {
        OperationComparator::new(&sandbox, old_table, new_table)
    };
    let comparator = ModuleComparator {
        operations,
        sandbox,
        current_table: old_table.clone(),
        candidate_table: new_table.clone(),
        test_single_values: true,
        max_examples: DEFAULT_EXAMPLE_COUNT,
    };
    let mut results = DryRunResults::default();
    let mut throttle = DutyCycleThrottle::default();
    let deadline_ms = clock.now().monotonic_ms + time_budget.as_millis() as u64;
    // Reserve half of the time for reads, which are cheaper and cover more items.
    let operations_deadline_ms = deadline_ms - time_budget.as_millis() as u64 / 2;
    let is_timed_out = || clock.now().monotonic_ms >= operations_deadline_ms;
    let mut stop_reason = (!sample.is_complete).then_some(StopReason::ItemLimit);
    for (replica, key, set) in sample.conflicts.iter().chain(&sample.non_conflicts) {
        if clock.now().monotonic_ms >= deadline_ms {
            stop_reason = Some(StopReason::Timeout);
            break;
        }
        let start_us = clock.now().wall_us;
        comparator.compare_item(key, set, *replica, &is_timed_out, &mut results);
        throttle.record_work(elapsed_since(clock, start_us));
    }
    let report = DryRunReport {
        table: old_table.clone(),
        candidate: new_table.module.clone(),
        is_upload: false,
        is_sample: true,
        item_limit: (MAX_SAMPLED_CONFLICTS + MAX_SAMPLED_NON_CONFLICTS) as u64,
        partition_count: 0,
        partitions_read: 0,
        partitions_unread: 0,
        reads_by_replica: BTreeMap::new(),
        items_scanned: sample.items_scanned,
        results,
        stop_reason,
        elapsed_ms: clock.now().monotonic_ms.saturating_sub(start_ms),
    };
    Ok(((comparator.sandbox, compiled_digests), report))
}

/// Summarizes for the operator how many items would become unreadable or change.
fn describe_impact(report: &DryRunReport) -> String {
    let DryRunResults { regressions, failures, .. } = &report.results;
    if !report.results.is_breaking() {
        return format!(
            "only {} items of the table {} could be tested, and others may become unwritable \
             (`kinfold reconciler dry-run` tests more)",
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
    let parts = [
        (*regressions, format!("{regressions} could not be read any more{reason}{consequence}")),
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
