//! Diagnoses which common mistake caused a counterexample.
//!
//! A diagnosis is confirmed with additional merges whose results are specific to that mistake. If
//! none matches, the report has no hint.

use serde_json::Value as Json;

use crate::case::{SiblingSet, dot, infer_content_type};
use crate::dice::SampleRng;
use crate::finding::{Law, Violation};
use crate::mutate::grow;
use crate::probe::check_merge_laws;
use crate::subject::{Answer, Failure, Item, Limit, Outcome, Sibling, Subject};

/// The minimum length at which a result is suspected of being truncated.
const MIN_TRUNCATED_BYTES: usize = 4;

const INFINITE_LOOP_HINT: &str = "an infinite loop, or work that grows much faster than the input; \
    bound every loop by the input size";
const MEMORY_HINT: &str = "unbounded allocation, or a buffer sized by an untrusted length; bound \
    allocations by the input size";
const RECURSION_HINT: &str = "infinite recursion, or recursion as deep as the input; \
    use a loop, or bound the depth";
const OUTPUT_SIZE_HINT: &str = "an output much larger than its inputs; \
    keep the result about as large as the inputs";
const PANIC_HINT: &str = "a crash on some number or combination of siblings (a missing element, a \
    division); handle any number of siblings";
const SINGLE_VALUE_PANIC_HINT: &str = "a crash on a value that clients may write (a missing \
    element, a division); handle that value, or reject it as invalid";
const OUTPUT_FORMAT_HINT: &str = "output in a different format than the input; results are merged \
    again, so use the same format for both";
const CONCATENATION_HINT: &str = "concatenation, which depends on order and duplicates; use a set \
    union instead";
const SUM_HINT: &str = "a sum, so a repeated sibling is counted twice; \
    keep a count for each writer, as pn-counter does";
const MEAN_HINT: &str = "a mean, which depends on grouping and duplicates; store each value under \
    a unique key and compute the mean on read";
const FLOAT_ROUNDING_HINT: &str = "floats summed in arrival order: (0.1 + 0.2) + 0.3 is not \
    0.1 + (0.2 + 0.3); sort before adding, or use integers";
const DUPLICATES_HINT: &str = "a union that keeps duplicates; \
    deduplicate and sort the elements";
const ELEMENT_ORDER_HINT: &str = "elements in arrival order or hash map order; sort them";
const NON_CANONICAL_HINT: &str = "equal values serialized with different key order or whitespace; \
    serialize canonically, with sorted keys";
const TIE_BREAK_HINT: &str = "last write wins without a tie-break; \
    if timestamps are equal, pick the sibling with the greater dot";
const POSITION_WINS_HINT: &str = "the sibling that comes first (or last) wins; choose by value, or \
    by timestamp and then dot";
const TRUNCATION_HINT: &str = "a truncated result, whose missing part returns in a later merge; \
    reject oversized values, or keep only the smallest complete elements";
const TOMBSTONE_HINT: &str = "ignored deletions, whose timestamps the result still inherits; let a \
    tombstone win or lose like any other sibling";
const NON_INFLATIONARY_HINT: &str = "an operation that discards part of the state; merging the old \
    and new states must yield the new state";
const MIGRATION_HINT: &str = "a migration that does not recognize the current format; store a \
    format number in the state";

/// Runs additional merges to confirm a diagnosis.
struct MergeRunner<'a> {
    subject: &'a dyn Subject,
    item: &'a Item,
}

/// A value (`None` for a tombstone) and its timestamp.
type Version<'a> = (Option<&'a [u8]>, u64);

impl MergeRunner<'_> {
    fn siblings(versions: &[Version<'_>]) -> Vec<Sibling> {
        let versions = versions.iter().enumerate();
        versions
            .map(|(index, (value, written_at_us))| Sibling {
                value: value.map(<[u8]>::to_vec),
                content_type: infer_content_type(*value),
                written_at_us: *written_at_us,
                dot: dot(index, 1),
            })
            .collect()
    }

    fn fold(&self, versions: &[Version<'_>]) -> Answer {
        let siblings = Self::siblings(versions);
        let siblings: Vec<&Sibling> = siblings.iter().collect();
        self.subject.fold(self.item, &siblings)
    }

    /// Merges values with equal timestamps. Returns `None` unless the result is a value.
    fn merge_values(&self, values: &[&[u8]]) -> Option<Vec<u8>> {
        let versions: Vec<Version<'_>> = values.iter().map(|value| (Some(*value), 1)).collect();
        match self.fold(&versions) {
            Ok(Outcome::Merged(value)) => Some(value),
            _ => None,
        }
    }
}

fn merged_value(result: &Answer) -> Option<&[u8]> {
    match result {
        Ok(Outcome::Merged(value)) => Some(value),
        _ => None,
    }
}

/// Returns advice on the mistake behind a violation, or `None` if it is not recognized.
pub(crate) fn hint(
    subject: &dyn Subject,
    item: &Item,
    violation: &Violation,
) -> Option<&'static str> {
    if violation.law == Law::Stable {
        return Some(MIGRATION_HINT);
    }
    let runner = MergeRunner { subject, item };
    let results = [&violation.right.answer, &violation.left.answer];
    let failure = results.into_iter().find_map(|result| result.as_ref().err());
    if let Some(failure) = failure {
        return diagnose_failure(&runner, violation, failure);
    }
    let (left, right) =
        (merged_value(&violation.left.answer), merged_value(&violation.right.answer));
    let values: Vec<&[u8]> =
        violation.siblings.iter().filter_map(|sibling| sibling.value.as_deref()).collect();
    let both = left.zip(right);
    let json = both.and_then(|(left, right)| {
        let parse = |value| serde_json::from_slice::<Json>(value).ok();
        Some((parse(left)?, parse(right)?))
    });
    if violation.law == Law::DataType {
        let formula = &violation.left.formula;
        return (formula.contains("apply(") || formula.contains("edit("))
            .then_some(NON_INFLATIONARY_HINT);
    }
    detect_mean(&runner, &values)
        .or_else(|| detect_concatenation(&runner, &values))
        .or_else(|| both.and_then(|(left, right)| detect_float_rounding(left, right)))
        .or_else(|| detect_sum(&runner, &values))
        .or_else(|| both.and_then(|(left, right)| detect_truncation(&runner, left, right, &values)))
        .or_else(|| both.and_then(|(left, right)| detect_reordering(left, right)))
        .or_else(|| json.as_ref().and_then(|(left, right)| diagnose_json_difference(left, right)))
        .or_else(|| diagnose_winner(&runner, violation))
}

/// Diagnoses a violation in which a call failed.
fn diagnose_failure(
    runner: &MergeRunner<'_>,
    violation: &Violation,
    failure: &Failure,
) -> Option<&'static str> {
    match failure {
        Failure::Limit(Limit::Fuel, _) => Some(INFINITE_LOOP_HINT),
        Failure::Limit(Limit::Memory, _) => Some(MEMORY_HINT),
        Failure::Limit(Limit::Stack, _) => Some(RECURSION_HINT),
        Failure::Limit(Limit::Output, _) => Some(OUTPUT_SIZE_HINT),
        // The module's output violated the WIT interface.
        Failure::Trapped(text) if text.starts_with("broke") => None,
        Failure::Trapped(_) if violation.siblings.len() < 2 => Some(SINGLE_VALUE_PANIC_HINT),
        Failure::Trapped(_) => Some(PANIC_HINT),
        Failure::Refused(_) => {
            let output = merged_value(&violation.left.answer)?;
            let remerged = runner.fold(&[(Some(output), 1)]);
            matches!(remerged, Err(Failure::Refused(_))).then_some(OUTPUT_FORMAT_HINT)
        }
        Failure::Unavailable(_) => None,
    }
}

/// Detects concatenation: merging a value with itself repeats it.
fn detect_concatenation(runner: &MergeRunner<'_>, values: &[&[u8]]) -> Option<&'static str> {
    let value = values.iter().find(|value| !value.is_empty())?;
    let twice = runner.merge_values(&[value, value])?;
    let is_concatenated = twice.len() >= 2 * value.len()
        && twice.len() <= 2 * value.len() + 1
        && twice.starts_with(value)
        && twice.ends_with(value);
    is_concatenated.then_some(CONCATENATION_HINT)
}

/// Collects all numbers in a JSON document.
fn collect_numbers(json: &Json, numbers: &mut Vec<f64>) {
    match json {
        Json::Number(number) => numbers.extend(number.as_f64()),
        Json::Object(fields) => fields.values().for_each(|field| collect_numbers(field, numbers)),
        Json::Array(items) => items.iter().for_each(|item| collect_numbers(item, numbers)),
        _ => {}
    }
}

fn numbers_of(value: &[u8]) -> Vec<f64> {
    let mut numbers = Vec::new();
    if let Ok(json) = serde_json::from_slice(value) {
        collect_numbers(&json, &mut numbers);
    }
    numbers
}

/// Detects summing: a number in the result grows linearly with the number of copies of a value.
fn detect_sum(runner: &MergeRunner<'_>, values: &[&[u8]]) -> Option<&'static str> {
    values.iter().find_map(|value| {
        let times = |count| Some(numbers_of(&runner.merge_values(&vec![*value; count])?));
        // The SDKs merge a single value with a copy, so one copy counts like two.
        let (two, three, four) = (times(2)?, times(3)?, times(4)?);
        let grows = two.iter().zip(&three).zip(&four).any(|((two, three), four)| {
            let step = three - two;
            step != 0.0 && (four - three - step).abs() <= step.abs() * 1e-9
        });
        (grows && two.len() == four.len()).then_some(SUM_HINT)
    })
}

/// Detects averaging: merging a value with a copy that has larger numbers yields the midpoint.
fn detect_mean(runner: &MergeRunner<'_>, values: &[&[u8]]) -> Option<&'static str> {
    const OFFSET: f64 = 100.0;
    let is_mean = |value: &&[u8]| {
        let mut json = serde_json::from_slice::<Json>(value).ok()?;
        add_to_numbers(&mut json, OFFSET);
        let folded = runner.merge_values(&[value, json.to_string().as_bytes()])?;
        let (before, after) = (numbers_of(value), numbers_of(&folded));
        let mut pairs = before.iter().zip(&after);
        // Allow for integer rounding.
        let is_middle = pairs.any(|(one, folded)| (one + OFFSET / 2.0 - folded).abs() < 1.0);
        Some(before.len() == after.len() && is_middle)
    };
    let mut values = values.iter();
    values.any(|value| is_mean(value) == Some(true)).then_some(MEAN_HINT)
}

/// Adds `delta` to every number in a JSON document. Integers stay integers.
fn add_to_numbers(json: &mut Json, delta: f64) {
    match json {
        Json::Number(number) => {
            let integer = number.as_i64().and_then(|integer| integer.checked_add(delta as i64));
            let raised = integer.map(Json::from);
            *json = raised.unwrap_or_else(|| Json::from(number.as_f64().unwrap_or(0.0) + delta));
        }
        Json::Array(items) => items.iter_mut().for_each(|item| add_to_numbers(item, delta)),
        Json::Object(fields) => fields.values_mut().for_each(|field| add_to_numbers(field, delta)),
        _ => {}
    }
}

/// Detects floating-point rounding: the results differ only in a number's last digits. Works on the
/// text, because a JSON parser may lose the difference.
fn detect_float_rounding(left: &[u8], right: &[u8]) -> Option<&'static str> {
    let start = left.iter().zip(right).take_while(|(one, other)| one == other);
    let start = start.count();
    let token = |value: &[u8]| -> Option<(f64, bool)> {
        let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'-' | b'+');
        let before = value[..start].iter().rev().take_while(|byte| is_digit(byte));
        let after = value[start..].iter().take_while(|byte| is_digit(byte));
        let (from, to) = (start - before.count(), start + after.count());
        let text = std::str::from_utf8(&value[from..to]).ok()?;
        Some((text.parse().ok()?, text.contains(['.', 'e'])))
    };
    let ((one, is_float), (other, is_other_float)) = (token(left)?, token(right)?);
    let is_near = (one - other).abs() <= one.abs().max(other.abs()) * 1e-9;
    // Require a float, because large integers such as timestamps can also be this close.
    (one != other && is_near && (is_float || is_other_float)).then_some(FLOAT_ROUNDING_HINT)
}

/// Returns the serialized elements of the first pair of arrays that differ, if any.
fn lists_that_differ(left: &Json, right: &Json) -> Option<(Vec<String>, Vec<String>)> {
    let texts = |items: &[Json]| items.iter().map(Json::to_string).collect();
    match (left, right) {
        (Json::Array(left), Json::Array(right)) if left != right => {
            Some((texts(left), texts(right)))
        }
        (Json::Object(left), Json::Object(right)) => left
            .iter()
            .filter_map(|(name, field)| Some((field, right.get(name)?)))
            .find_map(|(left, right)| lists_that_differ(left, right)),
        _ => None,
    }
}

/// Detects results that contain the same lines or words in a different order.
fn detect_reordering(left: &[u8], right: &[u8]) -> Option<&'static str> {
    let parts = |value: &[u8], separator: u8| {
        let mut parts: Vec<Vec<u8>> =
            value.split(|byte| *byte == separator).map(Into::into).collect();
        parts.sort();
        parts
    };
    let is_json = serde_json::from_slice::<Json>(left).is_ok();
    let is_moved = |separator: &u8| parts(left, *separator) == parts(right, *separator);
    (!is_json && b"\n ,;".iter().any(is_moved)).then_some(ELEMENT_ORDER_HINT)
}

fn diagnose_json_difference(left: &Json, right: &Json) -> Option<&'static str> {
    if left == right {
        // The documents are equal but serialized differently.
        return Some(NON_CANONICAL_HINT);
    }
    let (mut left, mut right) = lists_that_differ(left, right)?;
    left.sort();
    right.sort();
    if left == right {
        return Some(ELEMENT_ORDER_HINT);
    }
    left.dedup();
    right.dedup();
    (left == right).then_some(DUPLICATES_HINT)
}

/// Diagnoses a module that picks one input as the winner, but does so inconsistently.
fn diagnose_winner(runner: &MergeRunner<'_>, violation: &Violation) -> Option<&'static str> {
    let choice = |result: &Answer| match result {
        Ok(Outcome::Merged(value)) => Some(Some(value.clone())),
        Ok(Outcome::Deleted) => Some(None),
        _ => None,
    };
    let is_input =
        |value: &Option<Vec<u8>>| violation.siblings.iter().any(|one| one.value == *value);
    let left = choice(&violation.left.answer).filter(is_input)?;
    let right = choice(&violation.right.answer).filter(is_input)?;
    if violation.law != Law::OrderFree {
        return detect_ignored_tombstones(runner, violation);
    }
    let (one, other) = (left.as_deref(), right.as_deref());
    // Try each pair of timestamps in both orders to see whether time or position determines the
    // winner.
    let wins = |first: Version<'_>, second: Version<'_>| choice(&runner.fold(&[first, second]));
    let is_winner = |winner: Option<Option<Vec<u8>>>, version: Option<&[u8]>| {
        winner.is_some_and(|winner| winner.as_deref() == version)
    };
    let newest_wins = is_winner(wins((one, 1), (other, 2)), other)
        && is_winner(wins((other, 2), (one, 1)), other)
        && is_winner(wins((one, 2), (other, 1)), one)
        && is_winner(wins((other, 1), (one, 2)), one);
    let position_wins = [[one, other], [other, one]].map(|[first, second]| {
        let times = [(1, 2), (2, 1), (1, 1)];
        let all = |wanted| {
            let mut times = times.iter();
            times.all(|(at, later)| is_winner(wins((first, *at), (second, *later)), wanted))
        };
        (all(first), all(second))
    });
    match position_wins {
        _ if newest_wins => Some(TIE_BREAK_HINT),
        [(true, _), (true, _)] | [(_, true), (_, true)] => Some(POSITION_WINS_HINT),
        _ => None,
    }
}

/// Detects mishandled tombstones: the laws hold once the tombstones are removed.
fn detect_ignored_tombstones(
    runner: &MergeRunner<'_>,
    violation: &Violation,
) -> Option<&'static str> {
    let live = violation.siblings.iter().filter(|one| one.value.is_some());
    let live: Vec<Sibling> = live.cloned().collect();
    if live.is_empty() || live.len() == violation.siblings.len() {
        return None;
    }
    let values = SiblingSet { item: runner.item.clone(), siblings: live, is_large: false };
    check_merge_laws(runner.subject, &values).is_ok().then_some(TOMBSTONE_HINT)
}

/// Detects truncation: both results have the same length, as does the merge of much longer values.
/// Valid JSON is assumed not to be truncated.
fn detect_truncation(
    runner: &MergeRunner<'_>,
    left: &[u8],
    right: &[u8],
    values: &[&[u8]],
) -> Option<&'static str> {
    if left.len() != right.len() || left.len() < MIN_TRUNCATED_BYTES {
        return None;
    }
    let mut rng = SampleRng::new(1);
    let longer: Vec<Vec<u8>> = [4, 8]
        .into_iter()
        .zip(values.iter().cycle())
        .map(|(times, value)| grow(&mut rng, value, times * left.len() + 64))
        .collect();
    let longer: Vec<&[u8]> = longer.iter().map(Vec::as_slice).collect();
    let is_longer = longer.iter().all(|value| value.len() > left.len());
    let folded = runner.merge_values(&longer)?;
    let is_valid_json = serde_json::from_slice::<Json>(&folded).is_ok();
    (is_longer && !is_valid_json && folded.len() == left.len()).then_some(TRUNCATION_HINT)
}
