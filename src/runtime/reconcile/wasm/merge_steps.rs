//! Merges many or large siblings in a balanced tree of calls, each with its own budget.
//!
//! Guarantees: the steps depend only on the siblings, so every node makes the same calls. An
//! intermediate result has the timestamp and dot of its newest input, as in the law check and in a
//! merge that a write stores.

use bytes::Bytes;
use kinfold_causality::siblings::Version;
use kinfold_protocol::effect::ModuleSibling;
use kinfold_protocol::merged_content_type;

use super::abi::MergeOutcome;
use super::failure::CallError;

/// Maximum product of a step's sibling count and input bytes, unless it has only two siblings. That
/// is the work of a module that copies its result for each sibling. It allows 16 siblings of 4 KiB.
const MAX_STEP_WORK: usize = 1 << 20;

/// Returns how many of the first siblings fit into one step.
fn step_len(siblings: &[ModuleSibling]) -> usize {
    let mut bytes = 0;
    let step = siblings.iter().zip(1..).take_while(|(sibling, count): &(_, usize)| {
        bytes += sibling.value_bytes();
        *count <= 2 || count * bytes <= MAX_STEP_WORK
    });
    step.count()
}

/// Merges adjacent siblings with an associative `fold`, until the rest fit into one call. Returns
/// `None` if the original siblings must be merged in one call instead.
pub(super) fn reduce(
    siblings: &[ModuleSibling],
    fold: &impl Fn(&[ModuleSibling]) -> Result<MergeOutcome, CallError>,
) -> Result<Option<Vec<ModuleSibling>>, CallError> {
    let mut reduced: Option<Vec<ModuleSibling>> = None;
    loop {
        let mut remaining = reduced.as_deref().unwrap_or(siblings);
        if step_len(remaining) == remaining.len() {
            return Ok(reduced);
        }
        let mut results = Vec::new();
        while remaining.len() > 1 {
            let step;
            (step, remaining) = remaining.split_at(step_len(remaining));
            let value = match fold(step) {
                Ok(MergeOutcome::Merged(value)) => Some(value.into()),
                Ok(MergeOutcome::Deleted) => None,
                // The laws allow a module to merge all siblings although it rejects a subset.
                Ok(MergeOutcome::Unresolved) | Err(CallError::Rejected(_)) => return Ok(None),
                Err(failure) => return Err(failure),
            };
            results.push(intermediate_sibling(step, value));
        }
        results.extend_from_slice(remaining);
        reduced = Some(results);
    }
}

fn intermediate_sibling(inputs: &[ModuleSibling], value: Option<Bytes>) -> ModuleSibling {
    let newest = inputs.iter().max_by_key(|input| (input.version.written_at_us, input.dot));
    let newest = newest.expect("a step has siblings");
    let content_type = value.as_ref().map(|value| merged_content_type(inputs, value));
    let version =
        Version::new(value, content_type.unwrap_or_default(), newest.version.written_at_us);
    ModuleSibling { dot: newest.dot, version }
}
