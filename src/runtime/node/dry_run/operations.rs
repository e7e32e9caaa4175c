//! Applies sample operations with the current and the candidate module of a strict table, and finds
//! differences in what clients would get. States are not compared, because their format may change.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::{Digest, ModuleOptions, Table};
use kinfold_protocol::effect::{
    ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask, Operation,
};
use kinfold_reconcile::dry_run::DryRunSandbox;

use super::comparison::{ReadResult, ValuePreview, to_read_result};

/// Number of operations that each module generates: enough to include its rarer kinds.
const SAMPLES_PER_MODULE: u32 = 64;
/// Number of items that get all sample operations, so that a small table is tested thoroughly.
const EXHAUSTIVE_ITEM_COUNT: u64 = 16;
/// Number of operations for each further item, so that the time limit covers many states.
const OPERATIONS_PER_ITEM: usize = 4;
/// Length of the sequences that start from a new item: enough to create it and to change it.
const SEQUENCE_LENGTH: usize = 8;

/// The operations after which two modules give different results.
#[derive(Clone, Debug)]
pub struct OperationTrace {
    pub operations: Vec<ValuePreview>,
    /// True if the operations started from a nonexistent item instead of the stored state.
    pub is_new_item: bool,
}

/// A trace, with the results of the current and the candidate module for its last operation.
type Difference = (OperationTrace, [ReadResult; 2]);

/// Compares the current and the candidate module on sample operations.
pub(super) struct OperationComparator {
    table: Arc<Table>,
    digests: [Digest; 2],
    options: [Option<ModuleOptions>; 2],
    samples: Vec<Bytes>,
    distinct_samples: Vec<Bytes>,
}

impl OperationComparator {
    /// Generates samples with both modules, from fixed seeds so that results are reproducible.
    /// Returns `None` unless a strict table changes its data type's module or options.
    pub fn new(sandbox: &DryRunSandbox, current: &Table, candidate: &Arc<Table>) -> Option<Self> {
        let digests = [current.module.as_ref()?.digest, candidate.module.as_ref()?.digest];
        let options = [current, candidate].map(|table| table.definition.reconciler_options.clone());
        let is_same = digests[0] == digests[1] && options[0] == options[1];
        if !current.definition.is_strict() || !current.is_data_type() || is_same {
            return None;
        }
        let generate = |(digest, seed)| sandbox.sample_operations(digest, seed, SAMPLES_PER_MODULE);
        let samples: Vec<Bytes> = digests.into_iter().zip(1..).flat_map(generate).collect();
        let mut distinct_samples = samples.clone();
        distinct_samples.sort();
        distinct_samples.dedup();
        (!samples.is_empty()).then(|| OperationComparator {
            table: candidate.clone(),
            digests,
            options,
            samples,
            distinct_samples,
        })
    }

    /// Returns the first difference on an item, or `None` if there is none before `is_timed_out`.
    /// `item_index` counts the items tested earlier. The first item is also tested as a new item,
    /// which finds changed rules that no stored state is close to. Without `compare_views`, only
    /// rejections and failures count, so that a changed view does not hide a changed rule.
    pub fn find_difference(
        &self,
        sandbox: &DryRunSandbox,
        (key, stored): (&ItemKey, &ModuleSibling),
        item_index: u64,
        compare_views: bool,
        is_timed_out: &dyn Fn() -> bool,
    ) -> Option<Difference> {
        let sample_count = self.distinct_samples.len();
        let count =
            if item_index < EXHAUSTIVE_ITEM_COUNT { sample_count } else { OPERATIONS_PER_ITEM };
        let offset = item_index as usize * OPERATIONS_PER_ITEM % sample_count;
        let on_stored_state = self.distinct_samples.chunks(1).cycle().skip(offset).take(count);
        let on_new_item = self.samples.chunks(SEQUENCE_LENGTH).filter(|_| item_index == 0);
        let sequences = on_stored_state
            .map(|sequence| (sequence, false))
            .chain(on_new_item.map(|sequence| (sequence, true)));
        for (sequence, is_new_item) in sequences {
            let state = (!is_new_item).then(|| stored.clone());
            let mut states = [state.clone(), state];
            for (body, length) in sequence.iter().zip(1..) {
                if is_timed_out() {
                    return None;
                }
                let operation = Operation {
                    body: body.clone(),
                    edit_base: None,
                    dot: Dot { counter: stored.dot.counter + length, ..stored.dot },
                    written_at_us: stored.version.written_at_us + length,
                    operation_id: None,
                };
                let results = [0, 1].map(|side| {
                    let request = self.request(side, key, states[side].clone(), &operation);
                    let (response, _) = sandbox.execute(&request);
                    if let ModuleResponse::Done { value, .. } = &response {
                        states[side]
                            .get_or_insert_with(|| stored.clone())
                            .version
                            .value
                            .clone_from(value);
                    }
                    to_read_result(&request.siblings, response)
                });
                let differs = match &results {
                    // The messages of failures can contain source locations.
                    [ReadResult::Failed(..), ReadResult::Failed(..)] => false,
                    [ReadResult::Value { .. }, ReadResult::Value { .. }] if !compare_views => false,
                    [current, candidate] => current != candidate,
                };
                if differs {
                    let operations =
                        sequence[..length as usize].iter().map(ValuePreview::new).collect();
                    return Some((OperationTrace { operations, is_new_item }, results));
                }
            }
        }
        None
    }

    fn request(
        &self,
        side: usize,
        key: &ItemKey,
        state: Option<ModuleSibling>,
        operation: &Operation,
    ) -> ModuleRequest {
        ModuleRequest {
            digest: self.digests[side],
            table: self.table.name.clone(),
            options: self.options[side].clone(),
            key: key.clone(),
            siblings: state.into_iter().collect(),
            operation: Some(operation.clone()),
            task: ModuleTask::Merge,
            render: true,
            max_output_bytes: self.table.definition.max_value_bytes,
            fallback_digests: Arc::default(),
            is_fallback_module: false,
            is_associative: false,
        }
    }
}
