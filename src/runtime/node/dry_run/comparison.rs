//! Compares the merge results of a candidate module and the current module, and aggregates them.
//!
//! Guarantees: every tested item is counted under exactly one outcome. Memory for examples is
//! bounded: at most [`MAX_REQUESTED_EXAMPLES`] per outcome, with truncated values.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{Digest, Table};
use kinfold_protocol::effect::{
    ModuleCost, ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask, OperationFault,
    ResourceLimit,
};
use kinfold_protocol::machine::{merged_content_type, module_siblings};
use kinfold_protocol::message::Response;
use kinfold_protocol::render_with_module;
use kinfold_reconcile::dry_run::DryRunSandbox;
use kinfold_reconcile::laws::{StoredItem, Violation};

use super::operations::{OperationComparator, OperationTrace};

/// Default number of example items that a dry run reports per comparison outcome, small enough for
/// a person to read.
pub const DEFAULT_EXAMPLE_COUNT: usize = 10;
/// Maximum number of examples per outcome that a client may request. Examples after the first
/// [`DEFAULT_EXAMPLE_COUNT`] omit their siblings, so each takes at most about 10 KiB.
pub const MAX_REQUESTED_EXAMPLES: usize = 1_000;
/// Maximum number of items for which a dry run keeps the candidate module's debug output, which is
/// a few KiB per item.
pub const MAX_LOGGED_ITEMS: usize = 100;
/// Maximum number of bytes of a value included in a dry run report.
pub const MAX_PREVIEW_BYTES: usize = 4 << 10;
/// Maximum number of siblings included in an example.
pub const MAX_PREVIEW_SIBLINGS: usize = 16;
/// Maximum number of distinct failure reasons counted separately. The rest share one counter.
pub const MAX_FAILURE_REASONS: usize = 32;

/// A truncated value and its full length.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ValuePreview {
    pub bytes: Bytes,
    pub size_bytes: u64,
}

impl ValuePreview {
    pub(super) fn new(bytes: &Bytes) -> Self {
        let prefix = &bytes[..bytes.len().min(MAX_PREVIEW_BYTES)];
        ValuePreview {
            // Copy the prefix, because a slice would keep the entire scan page in memory.
            bytes: Bytes::copy_from_slice(prefix),
            size_bytes: bytes.len() as u64,
        }
    }
}

/// One sibling of an example item, with its value truncated.
#[derive(Clone, Debug)]
pub struct SiblingPreview {
    pub dot: Dot,
    pub written_at_us: u64,
    pub content_type: Arc<str>,
    /// The sibling's truncated value, or `None` for a tombstone.
    pub value: Option<ValuePreview>,
}

/// The result that a client would get from reading an item or applying an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadResult {
    Value {
        value: Bytes,
        content_type: Arc<str>,
    },
    Deleted,
    /// The siblings are returned unmerged, because the table has no module.
    Siblings,
    /// The siblings are returned unmerged, because the module declined to resolve them.
    Unresolved,
    /// The siblings are returned unmerged, because the module failed for this reason.
    Failed(String, Option<ResourceLimit>),
    /// The module rejected the operation; see [`ModuleResponse::BadOperation`].
    Rejected {
        reason: String,
        is_always_invalid: bool,
    },
}

impl ReadResult {
    fn is_merged(&self) -> bool {
        matches!(self, ReadResult::Value { .. } | ReadResult::Deleted)
    }
}

/// A [`ReadResult`] with its value truncated for the report.
#[derive(Clone, Debug)]
pub enum ReadResultPreview {
    Value { value: ValuePreview, content_type: Arc<str> },
    Deleted,
    Siblings,
    Unresolved,
    Failed(String, Option<ResourceLimit>),
    Rejected(String),
}

impl From<&ReadResult> for ReadResultPreview {
    fn from(result: &ReadResult) -> Self {
        match result {
            ReadResult::Value { value, content_type } => ReadResultPreview::Value {
                value: ValuePreview::new(value),
                content_type: content_type.clone(),
            },
            ReadResult::Deleted => ReadResultPreview::Deleted,
            ReadResult::Siblings => ReadResultPreview::Siblings,
            ReadResult::Unresolved => ReadResultPreview::Unresolved,
            ReadResult::Failed(reason, limit) => ReadResultPreview::Failed(reason.clone(), *limit),
            ReadResult::Rejected { reason, is_always_invalid } => {
                let suffix = if *is_always_invalid { " (invalid in any state)" } else { "" };
                ReadResultPreview::Rejected(format!("{reason}{suffix}"))
            }
        }
    }
}

/// The outcome of comparing the candidate and the current module on one item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ComparisonOutcome {
    /// Both modules give the client the same result.
    Same,
    /// The candidate module gives the client a different result than the current module.
    Different,
    /// The candidate module failed to merge the siblings.
    Failed,
    /// The candidate module declined to resolve the siblings.
    Unresolved,
    /// The candidate module fails on a stored item that has only one sibling.
    Unreadable,
}

impl ComparisonOutcome {
    /// Returns the outcome's name in the JSON report.
    pub fn name(self) -> &'static str {
        match self {
            ComparisonOutcome::Same => "same",
            ComparisonOutcome::Different => "different",
            ComparisonOutcome::Failed => "failed",
            ComparisonOutcome::Unresolved => "unresolved",
            ComparisonOutcome::Unreadable => "unreadable",
        }
    }
}

/// An item on which the candidate module failed or differed, included in the report.
#[derive(Clone, Debug)]
pub struct DryRunExample {
    pub outcome: ComparisonOutcome,
    pub key: ItemKey,
    /// The replica from which the item was read.
    pub replica: NodeId,
    /// The item's total number of siblings.
    pub sibling_count: u64,
    /// Previews of up to [`MAX_PREVIEW_SIBLINGS`] of the item's siblings.
    pub sibling_previews: Vec<SiblingPreview>,
    /// The operations that gave the two results, or `None` if they are the results of a read.
    pub trace: Option<OperationTrace>,
    pub current_result: ReadResultPreview,
    pub candidate_result: ReadResultPreview,
}

/// The number of module calls that failed for the same reason, and the most WebAssembly fuel that
/// one of those calls consumed.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailureStats {
    /// The limit that the calls exceeded, if any.
    pub limit: Option<ResourceLimit>,
    pub count: u64,
    pub fuel_max: u64,
}

/// The fuel and time consumed by each call of a module.
#[derive(Clone, Debug, Default)]
pub struct ModuleCostSamples {
    fuel: Vec<u64>,
    time_us: Vec<u64>,
}

/// The median, the 99th percentile and the maximum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Percentiles {
    pub p50: u64,
    pub p99: u64,
    pub max: u64,
}

impl Percentiles {
    fn from_samples(mut samples: Vec<u64>) -> Self {
        samples.sort_unstable();
        let Some(last_index) = samples.len().checked_sub(1) else {
            return Percentiles::default();
        };
        let percentile = |percent: usize| samples[(last_index * percent).div_ceil(100)];
        Percentiles { p50: percentile(50), p99: percentile(99), max: samples[last_index] }
    }
}

impl ModuleCostSamples {
    fn add(&mut self, cost: ModuleCost) {
        self.fuel.push(cost.fuel);
        self.time_us.push(cost.time_us);
    }

    /// Returns the number of module calls measured.
    pub fn count(&self) -> u64 {
        self.fuel.len() as u64
    }

    /// Returns the percentiles of fuel consumed per call.
    pub fn fuel(&self) -> Percentiles {
        Percentiles::from_samples(self.fuel.clone())
    }

    /// Returns the percentiles of call duration, in microseconds.
    pub fn time_us(&self) -> Percentiles {
        Percentiles::from_samples(self.time_us.clone())
    }
}

/// The aggregated counts, costs and examples of a dry run.
#[derive(Clone, Debug, Default)]
pub struct DryRunResults {
    /// Number of tested items that have several siblings.
    pub conflicting_items: u64,
    pub single_sibling_items: u64,
    /// Number of tested items that consist only of tombstones, for which no module runs.
    pub deleted_items: u64,
    pub same_result_items: u64,
    pub different_result_items: u64,
    /// Number of items that clients currently read as unmerged siblings but that the candidate
    /// module merges. These items also count as having a different result.
    pub newly_merged_items: u64,
    /// Number of items on which a sample operation gives another result.
    /// These items also count as having a different result.
    pub different_operation_items: u64,
    /// Number of those items that read the same with both modules.
    pub operation_only_items: u64,
    pub failed_items: u64,
    pub unresolved_items: u64,
    pub unreadable_items: u64,
    /// Number of items that currently merge successfully but would not with the candidate.
    pub regressions: u64,
    /// The candidate module's failures, grouped by reason.
    pub failures: BTreeMap<String, FailureStats>,
    /// Number of items that the current module failed or declined to merge.
    pub current_module_failures: u64,
    pub current_costs: ModuleCostSamples,
    pub candidate_costs: ModuleCostSamples,
    pub examples: Vec<DryRunExample>,
    /// The debug output that the candidate module printed, by item.
    pub module_output: Vec<(ItemKey, String)>,
    /// The warnings of the candidate's law check.
    pub law_notes: Vec<String>,
}

/// Runs a table's current module and a candidate module on the same items.
pub(super) struct ModuleComparator {
    pub sandbox: DryRunSandbox,
    pub current_table: Arc<Table>,
    pub candidate_table: Arc<Table>,
    /// Compares operations, or `None` to compare only reads.
    pub operations: Option<OperationComparator>,
    /// Maximum number of example items kept per comparison outcome (such as "different" or
    /// "failed").
    pub max_examples: usize,
}

/// Converts a module's response to the result that a client would see.
pub(super) fn to_read_result(siblings: &[ModuleSibling], reply: ModuleResponse) -> ReadResult {
    match reply {
        ModuleResponse::Done { value: None, .. } => ReadResult::Deleted,
        ModuleResponse::Done { view: Some(view), .. } => {
            ReadResult::Value { value: view.body, content_type: view.content_type }
        }
        ModuleResponse::Done { value: Some(value), .. } => {
            ReadResult::Value { content_type: merged_content_type(siblings, &value), value }
        }
        ModuleResponse::Unresolved => ReadResult::Unresolved,
        ModuleResponse::Failed(reason, limit) => ReadResult::Failed(reason, limit),
        ModuleResponse::Rejected(reason) | ModuleResponse::Quarantined(reason) => {
            ReadResult::Failed(reason, None)
        }
        ModuleResponse::BadOperation { reason, fault } => {
            ReadResult::Rejected { reason, is_always_invalid: fault == OperationFault::Malformed }
        }
        ModuleResponse::Missing => {
            ReadResult::Failed("the module is not on this node".to_owned(), None)
        }
        ModuleResponse::Overloaded => {
            ReadResult::Failed("too many concurrent module instances".to_owned(), None)
        }
    }
}

/// A read result and the cost of the module call, if there was one.
type MeasuredRead = (ReadResult, Option<ModuleCost>);

/// A candidate's failure to merge an item that has one sibling.
struct SingleSiblingFailure {
    candidate: ReadResult,
    /// What a conflict of the item gives now, unless it is merged.
    current: Option<ReadResult>,
    fuel: u64,
}

impl ModuleComparator {
    /// Computes the result of reading the item with this table definition.
    fn simulate_read(&self, table: &Table, key: &ItemKey, set: &SiblingSet) -> MeasuredRead {
        let mut module_result = None;
        let response = render_with_module(table, key, set.clone(), |request| {
            let (reply, cost) = self.sandbox.run(request);
            module_result = Some((to_read_result(&request.siblings, reply.clone()), Some(cost)));
            reply
        });
        module_result.unwrap_or_else(|| {
            let result = match response {
                Response::Value(value) => {
                    ReadResult::Value { value: value.value, content_type: value.content_type }
                }
                Response::Absent { .. } => ReadResult::Deleted,
                _ => ReadResult::Siblings,
            };
            (result, None)
        })
    }

    /// Runs the merge function on a single sibling, to check that it could handle that sibling in a
    /// conflict.
    fn merge_single_sibling(
        &self,
        (table, digest): (&Table, Digest),
        key: &ItemKey,
        siblings: &[ModuleSibling],
    ) -> MeasuredRead {
        let request = ModuleRequest {
            digest,
            table: table.name.clone(),
            options: table.definition.reconciler_options.clone(),
            key: key.clone(),
            siblings: siblings.to_vec(),
            operation: None,
            task: ModuleTask::Merge,
            render: true,
            max_output_bytes: self.candidate_table.definition.max_value_bytes,
            fallback_digests: Arc::default(),
            is_fallback_module: false,
            is_associative: false,
        };
        let (reply, cost) = self.sandbox.force_merge(&request);
        (to_read_result(siblings, reply), Some(cost))
    }

    /// Tests whether the candidate module can merge an item that has one sibling. Returns `None` if
    /// it can, or if it merely declines a value that the current module does not merge either.
    fn single_sibling_failure(
        &self,
        key: &ItemKey,
        siblings: &[ModuleSibling],
        results: &mut DryRunResults,
    ) -> Option<SingleSiblingFailure> {
        let merge = |table: &Table| {
            Some(self.merge_single_sibling((table, table.module.as_ref()?.digest), key, siblings))
        };
        let (result, cost) = merge(&self.candidate_table)?;
        let cost = cost.unwrap_or_default();
        results.candidate_costs.add(cost);
        let has_failed = matches!(result, ReadResult::Failed(..));
        let candidate = match result {
            ReadResult::Value { .. } => return None,
            ReadResult::Deleted => {
                ReadResult::Failed("returns a deletion when merging this state alone".into(), None)
            }
            ReadResult::Unresolved => {
                ReadResult::Failed("declines to merge this state alone".into(), None)
            }
            failure => failure,
        };
        let mut failure = SingleSiblingFailure { candidate, current: None, fuel: cost.fuel };
        if self.candidate_table.is_data_type() {
            return Some(failure);
        }
        // A plain value stays readable, so the failure is a regression only if a conflict merges now.
        failure.current = match merge(&self.current_table) {
            Some((ReadResult::Value { .. }, _)) => None,
            _ if !has_failed => return None,
            Some((result, _)) if !result.is_merged() => Some(result),
            _ => Some(ReadResult::Siblings),
        };
        Some(failure)
    }

    /// Returns whether a plain value differs from the candidate's document only in form, such as the
    /// order of its keys.
    fn is_same_document(&self, current: &ReadResult, candidate: &ReadResult) -> bool {
        let module = self.candidate_table.module.as_ref();
        match (module.filter(|_| !self.current_table.is_data_type()), current, candidate) {
            (
                Some(module),
                ReadResult::Value { value: plain, .. },
                ReadResult::Value { value, .. },
            ) => {
                module.interfaces.document && self.sandbox.values_equal(module.digest, plain, value)
            }
            _ => false,
        }
    }

    /// Returns true if the change stops a fallback version from applying a strict table's
    /// operations. An item that neither module reads may depend on that version.
    fn drops_fallback(&self) -> bool {
        let candidate = &self.candidate_table;
        let is_retained = |digest: &Digest| {
            candidate.operation_fallbacks.contains(digest)
                || candidate.module.as_ref().is_some_and(|module| module.digest == *digest)
        };
        candidate.definition.is_strict()
            && !self.current_table.operation_fallbacks.iter().all(is_retained)
    }

    /// Checks the candidate's laws on an item's conflict. Blocks the calling thread.
    pub fn find_violation(&self, key: &ItemKey, set: &SiblingSet) -> Option<Violation> {
        let table = &self.candidate_table;
        let item = StoredItem {
            table: table.name.clone(),
            options: table.definition.reconciler_options.clone(),
            key: key.clone(),
            siblings: module_siblings(set),
        };
        self.sandbox.find_violation(table.module.as_ref()?.digest, &item)
    }

    /// Runs the current and the candidate module on one item, and records how their results
    /// compare. Sample operations stop once `is_timed_out`. Blocks the calling thread.
    pub fn compare_item(
        &self,
        key: &ItemKey,
        set: &SiblingSet,
        replica: NodeId,
        is_timed_out: &dyn Fn() -> bool,
        results: &mut DryRunResults,
    ) {
        let item_index = results.items_tested();
        let has_single_sibling = set.len() == 1;
        if has_single_sibling {
            results.single_sibling_items += 1
        } else {
            results.conflicting_items += 1
        }
        if set.is_absent() {
            results.deleted_items += 1;
            results.same_result_items += 1;
            return;
        }
        let (mut current_result, cost) = self.simulate_read(&self.current_table, key, set);
        cost.into_iter().for_each(|cost| results.current_costs.add(cost));
        if matches!(current_result, ReadResult::Failed(..) | ReadResult::Unresolved) {
            results.current_module_failures += 1;
        }
        drop(self.sandbox.take_output());
        let (mut candidate_result, cost) = self.simulate_read(&self.candidate_table, key, set);
        cost.into_iter().for_each(|cost| results.candidate_costs.add(cost));
        if self.is_same_document(&current_result, &candidate_result) {
            current_result = candidate_result.clone();
        }
        let mut fuel = cost.unwrap_or_default().fuel;
        let calls_merge =
            !(self.candidate_table.definition.is_strict() && self.candidate_table.is_data_type());
        if calls_merge && has_single_sibling && candidate_result.is_merged() {
            // Also check that the candidate can merge this single sibling. Otherwise the item would
            // become unreadable at its first conflict.
            let failure = self.single_sibling_failure(key, &module_siblings(set), results);
            if let Some(failure) = failure {
                (candidate_result, fuel) = (failure.candidate, failure.fuel);
                current_result = failure.current.unwrap_or(current_result);
            }
        }
        let module_output = self.sandbox.take_output();
        if !module_output.is_empty() && results.module_output.len() < MAX_LOGGED_ITEMS {
            results.module_output.push((key.clone(), module_output));
        }
        if !current_result.is_merged() && !candidate_result.is_merged() && self.drops_fallback() {
            results.regressions += 1;
        }
        let is_readable = current_result.is_merged() && candidate_result.is_merged();
        let reads_same = current_result == candidate_result;
        let difference = self.operations.as_ref().filter(|_| is_readable).and_then(|operations| {
            let stored = module_siblings(set).pop()?;
            operations.find_difference(
                &self.sandbox,
                (key, &stored),
                item_index,
                reads_same,
                is_timed_out,
            )
        });
        let (trace, operation_results) = difference.unzip();
        let outcome = if let Some(operation_results) = operation_results {
            [current_result, candidate_result] = operation_results;
            results.different_result_items += 1;
            results.different_operation_items += 1;
            results.operation_only_items += u64::from(reads_same);
            ComparisonOutcome::Different
        } else {
            results.classify_and_count(has_single_sibling, &current_result, &candidate_result, fuel)
        };
        let examples = results.examples.iter();
        let example_count = examples.filter(|example| example.outcome == outcome).count();
        if outcome != ComparisonOutcome::Same && example_count < self.max_examples {
            let sibling_previews = if example_count < DEFAULT_EXAMPLE_COUNT {
                preview_siblings(set)
            } else {
                // Omit the siblings of further examples, to bound the report's size.
                Vec::new()
            };
            results.examples.push(DryRunExample {
                outcome,
                key: key.clone(),
                replica,
                sibling_count: set.len() as u64,
                sibling_previews,
                trace,
                current_result: ReadResultPreview::from(&current_result),
                candidate_result: ReadResultPreview::from(&candidate_result),
            });
        }
    }
}

fn preview_siblings(set: &SiblingSet) -> Vec<SiblingPreview> {
    set.siblings()
        .take(MAX_PREVIEW_SIBLINGS)
        .map(|(dot, version)| SiblingPreview {
            dot,
            written_at_us: version.written_at_us,
            content_type: version.content_type.clone(),
            value: version.value.as_ref().map(ValuePreview::new),
        })
        .collect()
}

impl DryRunResults {
    /// Determines an item's outcome and updates the counters.
    fn classify_and_count(
        &mut self,
        has_single_sibling: bool,
        current_result: &ReadResult,
        candidate_result: &ReadResult,
        fuel: u64,
    ) -> ComparisonOutcome {
        self.regressions += u64::from(current_result.is_merged() && !candidate_result.is_merged());
        match candidate_result {
            ReadResult::Failed(reason, limit) => {
                self.count_failure(reason, *limit, fuel);
                if has_single_sibling {
                    self.unreadable_items += 1;
                    return ComparisonOutcome::Unreadable;
                }
                self.failed_items += 1;
                ComparisonOutcome::Failed
            }
            ReadResult::Siblings if candidate_result == current_result => {
                self.same_result_items += 1;
                ComparisonOutcome::Same
            }
            ReadResult::Unresolved | ReadResult::Siblings => {
                self.unresolved_items += 1;
                ComparisonOutcome::Unresolved
            }
            merge_result if merge_result == current_result => {
                self.same_result_items += 1;
                ComparisonOutcome::Same
            }
            _ => {
                self.different_result_items += 1;
                self.newly_merged_items += u64::from(!current_result.is_merged());
                ComparisonOutcome::Different
            }
        }
    }

    fn count_failure(&mut self, reason: &str, limit: Option<ResourceLimit>, fuel: u64) {
        let is_known_reason = self.failures.contains_key(reason);
        let (reason, limit) = if is_known_reason || self.failures.len() < MAX_FAILURE_REASONS {
            (reason, limit)
        } else {
            ("other reasons", None)
        };
        let failures = self.failures.entry(reason.to_owned()).or_default();
        failures.limit = limit;
        failures.count += 1;
        failures.fuel_max = failures.fuel_max.max(fuel);
    }

    /// Returns the number of items that both the current and the candidate module merge, but with
    /// different results.
    pub fn changed_item_count(&self) -> u64 {
        self.different_result_items - self.newly_merged_items
    }

    /// Returns whether any currently readable item would fail or change.
    pub fn is_breaking(&self) -> bool {
        self.regressions + self.changed_item_count() > 0
    }

    /// Returns the total number of items tested.
    pub fn items_tested(&self) -> u64 {
        self.conflicting_items + self.single_sibling_items
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(bytes: &'static [u8]) -> ReadResult {
        ReadResult::Value { value: Bytes::from_static(bytes), content_type: "text/plain".into() }
    }

    #[test]
    fn each_item_is_counted_under_one_outcome() {
        let failed_result = || {
            ReadResult::Failed("ran out of fuel (limit 5)".to_owned(), Some(ResourceLimit::Fuel))
        };
        let mut results = DryRunResults::default();
        for (has_single_sibling, current_result, candidate_result, outcome) in [
            (false, value(b"a"), value(b"a"), ComparisonOutcome::Same),
            (false, ReadResult::Deleted, ReadResult::Deleted, ComparisonOutcome::Same),
            (false, value(b"a"), value(b"b"), ComparisonOutcome::Different),
            (false, value(b"a"), ReadResult::Deleted, ComparisonOutcome::Different),
            (false, ReadResult::Siblings, value(b"a"), ComparisonOutcome::Different),
            (false, failed_result(), value(b"a"), ComparisonOutcome::Different),
            (false, failed_result(), failed_result(), ComparisonOutcome::Failed),
            (false, value(b"a"), ReadResult::Unresolved, ComparisonOutcome::Unresolved),
            (true, value(b"a"), failed_result(), ComparisonOutcome::Unreadable),
            (true, value(b"a"), value(b"a"), ComparisonOutcome::Same),
        ] {
            let actual = results.classify_and_count(
                has_single_sibling,
                &current_result,
                &candidate_result,
                7,
            );
            assert_eq!(actual, outcome, "{current_result:?} {candidate_result:?}");
        }
        assert_eq!((results.same_result_items, results.different_result_items), (3, 4));
        assert_eq!(results.newly_merged_items, 2);
        assert_eq!(
            (results.failed_items, results.unreadable_items, results.unresolved_items),
            (1, 1, 1)
        );
        let failures = results.failures["ran out of fuel (limit 5)"];
        assert_eq!((failures.count, failures.fuel_max), (2, 7));
        assert_eq!(failures.limit, Some(ResourceLimit::Fuel));
    }

    #[test]
    fn distinct_failure_reasons_are_bounded() {
        let mut results = DryRunResults::default();
        for number in 0..MAX_FAILURE_REASONS as u64 + 5 {
            results.count_failure(&format!("reason {number}"), None, number);
        }
        assert_eq!(results.failures.len(), MAX_FAILURE_REASONS + 1);
        assert_eq!(results.failures["other reasons"].count, 5);
    }

    #[test]
    fn percentiles_are_computed_from_samples() {
        assert_eq!(Percentiles::from_samples(Vec::new()), Percentiles::default());
        let one_sample = Percentiles::from_samples(vec![7]);
        assert_eq!((one_sample.p50, one_sample.p99, one_sample.max), (7, 7, 7));
        let many_samples = Percentiles::from_samples((1..=1000).rev().collect());
        assert_eq!((many_samples.p50, many_samples.p99, many_samples.max), (501, 991, 1000));
    }
}
