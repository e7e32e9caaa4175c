//! The report of a dry run, as clients receive it.

use std::sync::Arc;

use kinfold_cluster::catalog::ModuleInfo;
use kinfold_node::Node;
use kinfold_node::dry_run::comparison::{
    ComparisonOutcome, DEFAULT_EXAMPLE_COUNT, ModuleCostSamples, Percentiles,
};
use kinfold_node::dry_run::{DryRunReport, MAX_DURATION, StopReason};
use kinfold_protocol::effect::ResourceLimit;
use schemars::JsonSchema;
use serde::Serialize;

use super::examples::{Example, ItemName};
use crate::explain::NodeNames;
use crate::json_fields::DigestText;
use crate::reconcilers::module_json::{Kind, Laws};

/// The report of a dry run.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "DryRun")]
pub struct Report {
    table: Arc<str>,
    present: Option<CurrentModule>,
    candidate: Option<Candidate>,
    /// Whether it ran before a change, on a sample of the items.
    sample: bool,
    limit: u64,
    /// Whether all stored items were tested.
    complete: bool,
    #[schemars(extend("enum" = ["limit", "time", null]))]
    stopped: Option<&'static str>,
    /// Why deploying the candidate to this table would fail or need confirmation.
    rejection: Option<String>,
    partitions: Partitions,
    replicas: Vec<ReplicaReads>,
    /// Items scanned.
    items: u64,
    /// Tested items with several siblings.
    sibling_sets: u64,
    /// Tested items with a single value or state.
    states: u64,
    /// Of those, tombstones only.
    deleted: u64,
    same: u64,
    different: u64,
    /// Items with a different result that are currently returned as siblings.
    newly_folded: u64,
    failed: u64,
    unresolved: u64,
    /// Single values or states that the candidate cannot render or merge.
    unreadable: u64,
    /// Failed, unresolved and unreadable items for which reads currently return a value.
    lost: u64,
    present_failed: u64,
    failures: Vec<Failure>,
    costs: Costs,
    elapsed_ms: u64,
    examples_at_most: usize,
    differences: Vec<Example>,
    failed_examples: Vec<Example>,
    unresolved_examples: Vec<Example>,
    unreadable_examples: Vec<Example>,
    /// The candidate's debug output, by item.
    printed: Vec<DebugOutput>,
    notes: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct CurrentModule {
    name: Arc<str>,
    digest: DigestText,
    #[schemars(with = "String")]
    kind: Kind,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Candidate {
    digest: DigestText,
    size_bytes: u64,
    #[schemars(with = "String")]
    kind: Kind,
    eager: bool,
    summary: Arc<str>,
    version: Arc<str>,
    laws: Laws,
    stored: bool,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Partitions {
    all: u64,
    read: u64,
    unread: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct ReplicaReads {
    node: String,
    partitions: u64,
    items: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Failure {
    reason: String,
    limit: Option<ResourceLimit>,
    count: u64,
    fuel_max: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Costs {
    present: ModuleCosts,
    candidate: ModuleCosts,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct ModuleCosts {
    calls: u64,
    fuel: Distribution,
    time_us: Distribution,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Distribution {
    p50: u64,
    p99: u64,
    max: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct DebugOutput {
    #[serde(flatten)]
    item: ItemName,
    text: String,
}

impl Report {
    /// Converts a dry run's results.
    pub fn new(node: &Node, report: &DryRunReport) -> Self {
        let names = NodeNames::from_cluster(node);
        let DryRunReport { table, results, .. } = report;
        let current_module = table.definition.reconciler.clone().zip(table.module.as_ref());
        let replicas = report.reads_by_replica.iter().map(|(&node, &(partitions, items))| {
            ReplicaReads { node: names.name_of(node), partitions, items }
        });
        let failures = results.failures.iter().map(|(reason, stats)| Failure {
            reason: reason.clone(),
            limit: stats.limit,
            count: stats.count,
            fuel_max: stats.fuel_max,
        });
        let examples = |verdict: ComparisonOutcome| {
            let matching_examples =
                results.examples.iter().filter(|entry| entry.outcome == verdict);
            matching_examples.map(|entry| Example::new(&table.name, &names, entry)).collect()
        };
        let printed = results.module_output.iter().map(|(key, text)| DebugOutput {
            item: ItemName::new(&table.name, key),
            text: text.clone(),
        });
        Report {
            table: table.name.clone(),
            present: current_module.map(|(name, module)| CurrentModule {
                name,
                digest: DigestText(module.digest),
                kind: module.kind.into(),
            }),
            candidate: report.candidate.as_ref().map(|module| Candidate {
                digest: DigestText(module.digest),
                size_bytes: module.size_bytes,
                kind: module.kind.into(),
                eager: module.merges_eagerly(),
                summary: module.summary.clone(),
                version: module.version.clone(),
                laws: Laws::new(module, Vec::new()),
                stored: !report.is_upload,
            }),
            sample: report.is_sample,
            limit: report.item_limit,
            complete: report.is_complete(),
            stopped: report.stop_reason.map(|stopped| match stopped {
                StopReason::ItemLimit => "limit",
                StopReason::Timeout => "time",
            }),
            rejection: report.rejection.clone(),
            partitions: Partitions {
                all: report.partition_count,
                read: report.partitions_read,
                unread: report.partitions_unread,
            },
            replicas: replicas.collect(),
            items: report.items_scanned,
            sibling_sets: results.conflicting_items,
            states: results.single_sibling_items,
            deleted: results.deleted_items,
            same: results.same_result_items,
            different: results.different_result_items,
            newly_folded: results.newly_merged_items,
            failed: results.failed_items,
            unresolved: results.unresolved_items,
            unreadable: results.unreadable_items,
            lost: results.regressions,
            present_failed: results.current_module_failures,
            failures: failures.collect(),
            costs: Costs {
                present: module_costs(&results.current_costs),
                candidate: module_costs(&results.candidate_costs),
            },
            elapsed_ms: report.elapsed_ms,
            examples_at_most: DEFAULT_EXAMPLE_COUNT,
            differences: examples(ComparisonOutcome::Different),
            failed_examples: examples(ComparisonOutcome::Failed),
            unresolved_examples: examples(ComparisonOutcome::Unresolved),
            unreadable_examples: examples(ComparisonOutcome::Unreadable),
            printed: printed.collect(),
            notes: coverage_notes(report),
        }
    }
}

fn module_costs(costs: &ModuleCostSamples) -> ModuleCosts {
    let distribution = |Percentiles { p50, p99, max }| Distribution { p50, p99, max };
    ModuleCosts {
        calls: costs.count(),
        fuel: distribution(costs.fuel()),
        time_us: distribution(costs.time_us()),
    }
}

/// Returns the warnings of the law check, and caveats about the dry run's coverage.
fn coverage_notes(report: &DryRunReport) -> Vec<String> {
    let mut notes = report.results.law_notes.clone();
    if report.is_sample {
        let note = match report.stop_reason {
            Some(_) => "a sample of the table's items was tested, those in conflict first",
            None => "all of the table's items were examined",
        };
        return vec![note.to_owned()];
    }
    let merges_eagerly = |module: &ModuleInfo| module.merges_eagerly();
    if report.table.module.as_ref().is_some_and(merges_eagerly) {
        notes.push(
            "the table merges siblings eagerly, so few are stored at any time; earlier merges \
             are not tested again"
                .to_owned(),
        );
    }
    match report.stop_reason {
        Some(StopReason::ItemLimit) => notes.push(format!(
            "stopped after {} items because of the limit; the remaining items were not examined",
            report.results.items_tested()
        )),
        Some(StopReason::Timeout) => notes.push(format!(
            "stopped after {} s, the longest that a dry run may take",
            MAX_DURATION.as_secs()
        )),
        None => {}
    }
    if report.partitions_unread > 0 {
        notes.push(format!(
            "no replica of {} partitions responded; their items are not counted",
            report.partitions_unread
        ));
    }
    notes
}
