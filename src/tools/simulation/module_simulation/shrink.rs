//! Shrinks a counterexample: first to a shorter run with fewer faults, then to fewer and simpler
//! writes.
//!
//! The result still reproduces the failure with the real module, but is not necessarily minimal.
//! Shrinking takes at most [`MAX_SHRINK_RUNS`] runs and [`MAX_SHRINK_EVALUATIONS`] evaluations.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_protocol::effect::{ModuleResponse, ModuleSibling};

use super::derivation::{DerivationEvaluator, DerivationId};
use super::ledger::{Counterexample, VersionLedger};
use super::{ClusterPlan, ModuleUnderTest, RoundFailure, RoundResult, run_round};

const MAX_SHRINK_RUNS: u32 = 24;
const MAX_SHRINK_EVALUATIONS: u32 = 4_000;

/// Returns the id of the item version whose merge or rendering failed. For a divergence, returns
/// the first of the two differing versions.
pub(super) fn failing_derivation(counterexample: &Counterexample) -> DerivationId {
    match counterexample {
        Counterexample::Divergence { first, .. } => *first,
        Counterexample::MergeFailed { merge, .. } => *merge,
        Counterexample::RenderFailed { state, .. } => *state,
    }
}

/// Returns true if both runs failed with the same kind of failure.
fn is_same_failure(first: &Option<RoundFailure>, second: &Option<RoundFailure>) -> bool {
    use Counterexample::{Divergence, MergeFailed, RenderFailed};
    match (first, second) {
        (Some(RoundFailure::Module(first)), Some(RoundFailure::Module(second))) => {
            match (first, second) {
                (Divergence { reordered: first, .. }, Divergence { reordered: second, .. }) => {
                    first == second
                }
                (MergeFailed { .. }, MergeFailed { .. })
                | (RenderFailed { .. }, RenderFailed { .. }) => true,
                _ => false,
            }
        }
        (Some(RoundFailure::Cluster(_)), Some(RoundFailure::Cluster(_))) => true,
        _ => false,
    }
}

/// Searches for a shorter plan with fewer fault kinds that fails in the same way. Returns that plan
/// and its result, or the originals if none is found.
pub fn shrink(
    module_under_test: &ModuleUnderTest,
    plan: ClusterPlan,
    result: RoundResult,
) -> (ClusterPlan, RoundResult) {
    let mut remaining_attempts = MAX_SHRINK_RUNS;
    let (mut best_plan, mut best_result) = (plan, result);
    let mut try_plan =
        |best_plan: &mut ClusterPlan, best_result: &mut RoundResult, plan: ClusterPlan| {
            if remaining_attempts == 0 {
                return;
            }
            remaining_attempts -= 1;
            let rerun_result = run_round(module_under_test, plan);
            if is_same_failure(&rerun_result.failure, &best_result.failure) {
                (*best_plan, *best_result) = (plan, rerun_result);
            }
        };
    // Try the simplest case first: no faults at all.
    let fault_free_plan = ClusterPlan { faults: super::FaultSet::NONE, ..best_plan };
    try_plan(&mut best_plan, &mut best_result, fault_free_plan);
    for kind in best_plan.faults.kinds().collect::<Vec<_>>() {
        let reduced_plan = ClusterPlan { faults: best_plan.faults.without(kind), ..best_plan };
        try_plan(&mut best_plan, &mut best_result, reduced_plan);
    }
    let mut step_ms = best_plan.duration_ms / 2;
    while step_ms > 0 && step_ms >= plan.duration_ms / 64 {
        let shorter_plan =
            ClusterPlan { duration_ms: best_plan.duration_ms - step_ms, ..best_plan };
        try_plan(&mut best_plan, &mut best_result, shorter_plan);
        step_ms = (step_ms / 2).min(best_plan.duration_ms / 2);
    }
    (best_plan, best_result)
}

/// The writes needed to reproduce a counterexample, with the simplest value for each.
pub(super) struct MinimizedWrites {
    pub omitted_writes: BTreeSet<DerivationId>,
    pub replacement_values: BTreeMap<DerivationId, Bytes>,
    /// The writes that remain after shrinking, in their original order.
    pub writes: Vec<DerivationId>,
    /// Number of writes before shrinking.
    pub original_write_count: usize,
}

/// Recomputes an item version with some client writes omitted or replaced. Returns `None` if all of
/// its writes are omitted.
pub(super) fn recompute_version(
    ledger: &VersionLedger,
    id: DerivationId,
    omitted_writes: &BTreeSet<DerivationId>,
    replacement_values: &BTreeMap<DerivationId, Bytes>,
) -> Result<Option<ModuleSibling>, String> {
    DerivationEvaluator::new(
        &ledger.derivations,
        &*ledger.module,
        &ledger.request_template,
        omitted_writes,
        replacement_values,
    )
    .recompute_version(id)
}

/// Returns true if the counterexample still reproduces with the given writes omitted or replaced.
fn still_fails(
    ledger: &VersionLedger,
    counterexample: &Counterexample,
    omitted_writes: &BTreeSet<DerivationId>,
    replacement_values: &BTreeMap<DerivationId, Bytes>,
) -> bool {
    let recompute = |id| recompute_version(ledger, id, omitted_writes, replacement_values);
    match counterexample {
        Counterexample::Divergence { first, second, .. } => {
            match (recompute(*first), recompute(*second)) {
                (Ok(Some(first)), Ok(Some(second))) => {
                    !(ledger.module).values_match(&first.version.value, &second.version.value)
                }
                _ => false,
            }
        }
        Counterexample::MergeFailed { merge, .. } => recompute(*merge).is_err(),
        Counterexample::RenderFailed { state, .. } => match recompute(*state) {
            Ok(Some(state)) => {
                let item = &ledger.derivations[failing_derivation(counterexample)].item_key;
                let mut request = ledger.request_template.merge_request(item, vec![state]);
                request.render = true;
                let response = ledger.module.call(&request);
                matches!(response, ModuleResponse::Failed(..) | ModuleResponse::Rejected(_))
            }
            _ => false,
        },
    }
}

/// Drops the writes that a counterexample does not need, and replaces the remaining values with
/// simpler samples.
pub(super) fn minimize_writes(
    ledger: &VersionLedger,
    counterexample: &Counterexample,
    samples: &[Bytes],
) -> MinimizedWrites {
    let mut writes =
        ledger.derivations[failing_derivation(counterexample)].contributing_writes.clone();
    if let Counterexample::Divergence { second, .. } = counterexample {
        writes.extend(&ledger.derivations[*second].contributing_writes);
    }
    let original_write_count = writes.len();
    let mut remaining_attempts = MAX_SHRINK_EVALUATIONS;
    let mut try_candidate =
        |omitted_writes: &BTreeSet<DerivationId>,
         replacement_values: &BTreeMap<DerivationId, Bytes>| {
            remaining_attempts = remaining_attempts.saturating_sub(1);
            remaining_attempts > 0
                && still_fails(ledger, counterexample, omitted_writes, replacement_values)
        };
    let (mut omitted_writes, mut replacement_values) = (BTreeSet::new(), BTreeMap::new());
    let mut made_progress = true;
    while made_progress {
        made_progress = false;
        for write in writes.clone() {
            omitted_writes.insert(write);
            if try_candidate(&omitted_writes, &replacement_values) {
                writes.remove(&write);
                made_progress = true;
            } else {
                omitted_writes.remove(&write);
            }
        }
    }
    let mut simplest_samples: Vec<&Bytes> = samples.iter().collect();
    simplest_samples.sort_by_key(|value| (value.len(), *value));
    simplest_samples.dedup();
    for &write in &writes {
        for value in &simplest_samples {
            let previous_value = replacement_values.insert(write, (*value).clone());
            if try_candidate(&omitted_writes, &replacement_values) {
                break;
            }
            match previous_value {
                Some(previous_value) => replacement_values.insert(write, previous_value),
                None => replacement_values.remove(&write),
            };
        }
    }
    MinimizedWrites {
        omitted_writes,
        replacement_values,
        writes: writes.into_iter().collect(),
        original_write_count,
    }
}
