//! Shrinks counterexamples: removes siblings or steps, then simplifies values, timestamps, content
//! types and keys.
//!
//! Each candidate is run to verify that it violates the same law in the same way. The result is not
//! necessarily minimal.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde_json::Value as Json;

use crate::case::{
    Action, Case, History, MAX_REPLICAS, SiblingSet, default_item, dot, infer_content_type,
};
use crate::check::try_case;
use crate::finding::Violation;
use crate::subject::{Sibling, Subject};

/// The maximum number of shrink candidates to run. Each takes tens of merges.
const MAX_SHRINK_ATTEMPTS: usize = 600;
/// The maximum number of candidates when each runs into a resource limit, which takes seconds.
const MAX_SLOW_SHRINK_ATTEMPTS: usize = 4;
/// The simplest text, number and JSON string values, each in byte order.
const SIMPLEST_VALUES: [&[&str]; 3] = [
    &["a", "b", "c", "d", "e"],
    &["1", "2", "3", "4", "5"],
    &["\"a\"", "\"b\"", "\"c\"", "\"d\"", "\"e\""],
];
/// Only this many leading bytes are removed individually. Longer values shrink by halving.
const MAX_BYTEWISE_REMOVALS: usize = 48;
/// A JSON collection with more entries shrinks only by removing runs of entries. Each candidate
/// copies the collection, so simplifying every entry would take quadratic time.
const MAX_SIMPLIFIED_ENTRIES: usize = 32;

/// Shrinks a case that broke a law.
pub(crate) fn shrink(
    subject: &dyn Subject,
    mut case: Case,
    mut violation: Violation,
) -> (Case, Violation) {
    let signature = violation.signature();
    let mut attempts_left =
        if violation.is_slow() { MAX_SLOW_SHRINK_ATTEMPTS } else { MAX_SHRINK_ATTEMPTS };
    'smaller: loop {
        let mut candidates = candidates(&case);
        if !subject.allows_mutation() {
            let inputs = case.inputs();
            candidates
                .retain(|candidate| candidate.inputs().iter().all(|input| inputs.contains(input)));
        }
        for candidate in candidates {
            if attempts_left == 0 || subject.is_spent() {
                return (case, violation);
            }
            attempts_left -= 1;
            if let Err(reproduced) = try_case(subject, &candidate)
                && reproduced.signature() == signature
            {
                case = candidate;
                violation = *reproduced;
                continue 'smaller;
            }
        }
        return (case, violation);
    }
}

/// Returns simplifications of `case`, most aggressive first.
fn candidates(case: &Case) -> Vec<Case> {
    match case {
        Case::SiblingSet(values) => {
            let simpler = simpler_siblings(values);
            simpler.into_iter().map(Case::SiblingSet).collect()
        }
        Case::History(history) => {
            let simpler = simpler_histories(history);
            simpler.into_iter().map(Case::History).collect()
        }
    }
}

fn simpler_siblings(values: &SiblingSet) -> Vec<SiblingSet> {
    let siblings = &values.siblings;
    let mut simpler = Vec::new();
    let mut push = |change: &dyn Fn(&mut SiblingSet)| {
        let mut other = values.clone();
        change(&mut other);
        if other != *values {
            simpler.push(other);
        }
    };
    if siblings.len() > 1 {
        for removed in 0..siblings.len() {
            push(&|other| {
                other.siblings.remove(removed);
            });
        }
    }
    for replacements in SIMPLEST_VALUES {
        push(&|other| replace_values(&mut other.siblings, replacements));
    }
    for (index, sibling) in siblings.iter().enumerate() {
        let Some(value) = &sibling.value else {
            continue;
        };
        // Try another sibling's value if it is simpler.
        for other in siblings.iter().filter_map(|other| other.value.as_ref()) {
            if weight(other) < weight(value) {
                push(&|changed| changed.siblings[index].value = Some(other.clone()));
            }
        }
        for simplified in simpler_values(value) {
            push(&|changed| {
                let has_inferred_type = infer_content_type(Some(value)) == sibling.content_type;
                if has_inferred_type {
                    changed.siblings[index].content_type = infer_content_type(Some(&simplified));
                }
                changed.siblings[index].value = Some(simplified.clone());
            });
        }
    }
    // Prefer the distinct timestamps 1, 2, 3, so that the report does not suggest that equal
    // timestamps cause the violation. If they do cause it, set as many as possible to 1.
    let is_sequential = (1..).zip(siblings).all(|(time, sibling)| sibling.written_at_us == time);
    if !is_sequential {
        push(&|other| {
            for (time, sibling) in (1..).zip(&mut other.siblings) {
                sibling.written_at_us = time;
            }
        });
        push(&|other| {
            let mut times: Vec<u64> =
                siblings.iter().map(|sibling| sibling.written_at_us).collect();
            times.sort_unstable();
            times.dedup();
            for sibling in &mut other.siblings {
                let rank = times.binary_search(&sibling.written_at_us);
                sibling.written_at_us = rank.map_or(1, |rank| rank as u64 + 1);
            }
        });
    }
    for (index, sibling) in siblings.iter().enumerate() {
        if sibling.written_at_us > 1 && !is_sequential {
            push(&|other| other.siblings[index].written_at_us = 1);
        }
        push(&|other| {
            other.siblings[index].content_type = infer_content_type(sibling.value.as_deref());
        });
    }
    // Give each sibling its own actor, preserving the order, and use the default item.
    push(&|other| {
        for (actor, sibling) in other.siblings.iter_mut().enumerate() {
            sibling.dot = dot(actor, 1);
        }
    });
    push(&|other| other.item = default_item());
    simpler
}

/// Returns the index in [`SIMPLEST_VALUES`] for a value's type, or `None` if it has no entry.
fn kind(value: &[u8]) -> Option<usize> {
    match serde_json::from_slice(value) {
        Err(_) => Some(0),
        Ok(Json::Number(_)) => Some(1),
        Ok(Json::String(_)) => Some(2),
        Ok(_) => None,
    }
}

/// Replaces each distinct value with one of `replacements`, provided that this simplifies all of
/// them.
fn replace_values(siblings: &mut [Sibling], replacements: &[&str]) {
    let values = siblings.iter().filter_map(|sibling| sibling.value.clone());
    let distinct: BTreeSet<Vec<u8>> = values.collect();
    let mapping: BTreeMap<Vec<u8>, &[u8]> = distinct
        .into_iter()
        .zip(replacements.iter().map(|replacement| replacement.as_bytes()))
        .collect();
    let is_simpler = |value: &Vec<u8>| {
        let replacement = mapping.get(value);
        replacement.is_some_and(|replacement| weight(replacement) <= weight(value))
    };
    let mut values = siblings.iter().filter_map(|sibling| sibling.value.as_ref());
    // Preserve the type of each value.
    let is_same_kind = |value: &Vec<u8>| kind(value) == kind(replacements[0].as_bytes());
    if !values.all(|value| is_simpler(value) && is_same_kind(value)) {
        return;
    }
    for sibling in siblings {
        if let Some(value) = &sibling.value {
            let replacement = mapping[value].to_vec();
            sibling.content_type = infer_content_type(Some(&replacement));
            sibling.value = Some(replacement);
        }
    }
}

fn simpler_histories(history: &History) -> Vec<History> {
    let mut simpler = Vec::new();
    let mut push = |change: &dyn Fn(&mut History)| {
        let mut other = history.clone();
        change(&mut other);
        if other != *history {
            simpler.push(other);
        }
    };
    push(&|other| other.stale_states.clear());
    for removed in 0..history.stale_states.len() {
        push(&|other| {
            other.stale_states.remove(removed);
        });
    }
    let count = history.steps.len();
    if count > 3 {
        push(&|other| {
            other.steps.drain(..count / 2);
        });
        push(&|other| other.steps.truncate(count / 2));
    }
    for removed in 0..count {
        push(&|other| {
            other.steps.remove(removed);
        });
    }
    push(&|other| other.clock_skew_us = [0; MAX_REPLICAS]);
    for (index, step) in history.steps.iter().enumerate() {
        if step.replica > 0 {
            push(&|other| other.steps[index].replica = step.replica - 1);
        }
        if let Action::Apply(operation) = &step.action {
            for operation in simpler_values(operation) {
                push(&|other| other.steps[index].action = Action::Apply(operation.clone()));
            }
        }
        if step.delay_us > 0 {
            push(&|other| other.steps[index].delay_us = 0);
        }
    }
    push(&|other| other.item = default_item());
    // Discard candidates in which a replica merges its own state. Such a step is a no-op, and
    // removing it is tried earlier.
    simpler.retain(|history| {
        let is_self_merge =
            |step: &crate::case::Step| matches!(step.action, Action::Merge(source) if source == step.replica);
        !history.steps.iter().any(is_self_merge)
    });
    simpler
}

/// Returns values that are strictly simpler than the input according to [`weight`], which
/// guarantees that shrinking terminates.
fn simpler_values(value: &[u8]) -> Vec<Vec<u8>> {
    let mut simpler: Vec<Vec<u8>> = Vec::new();
    match serde_json::from_slice::<Json>(value) {
        Ok(json) => {
            let texts = simpler_json(&json);
            simpler.extend(texts.iter().map(|json| json.to_string().into_bytes()));
        }
        Err(_) => {
            let half = value.len() / 2;
            simpler.push(Vec::new());
            simpler.push(value[..half].to_vec());
            simpler.push(value[half..].to_vec());
            let lines: Vec<&[u8]> = value.split_inclusive(|byte| *byte == b'\n').collect();
            if lines.len() > 1 {
                for removed in 0..lines.len().min(MAX_BYTEWISE_REMOVALS) {
                    let mut fewer = lines.clone();
                    fewer.remove(removed);
                    simpler.push(fewer.concat());
                }
            }
            // Remove single bytes only from a prefix that is short enough to read.
            for removed in 0..value.len().min(MAX_BYTEWISE_REMOVALS) {
                let mut shorter = value.to_vec();
                shorter.remove(removed);
                simpler.push(shorter);
            }
        }
    }
    simpler.retain(|other| weight(other) < weight(value));
    simpler
}

/// Returns the sort key for simplicity: length, then bytes.
fn weight(value: &[u8]) -> (usize, &[u8]) {
    (value.len(), value)
}

/// Returns ranges that omit a half, a quarter and so on of `len` entries, from either end.
fn shorter_ranges(len: usize) -> impl Iterator<Item = Range<usize>> {
    (1..=len.ilog2()).flat_map(move |shift| [0..len - (len >> shift), (len >> shift)..len])
}

fn simpler_json(json: &Json) -> Vec<Json> {
    match json {
        Json::Object(fields) if fields.len() > MAX_SIMPLIFIED_ENTRIES => {
            let entries: Vec<(String, Json)> = fields.clone().into_iter().collect();
            shorter_ranges(entries.len())
                .map(|range| Json::Object(entries[range].iter().cloned().collect()))
                .collect()
        }
        Json::Array(items) if items.len() > MAX_SIMPLIFIED_ENTRIES => {
            shorter_ranges(items.len()).map(|range| Json::from(&items[range])).collect()
        }
        Json::Object(fields) => {
            let mut simpler = vec![Json::Object(serde_json::Map::new())];
            if fields.len() > 3 {
                // Halve large objects first.
                for keep in 0..2 {
                    let half = fields.iter().enumerate();
                    let half = half.filter(|(index, _)| index * 2 / fields.len() == keep);
                    let half = half.map(|(_, (name, field))| (name.clone(), field.clone()));
                    simpler.push(Json::Object(half.collect()));
                }
            }
            for name in fields.keys() {
                let mut fewer = fields.clone();
                fewer.remove(name);
                simpler.push(Json::Object(fewer));
            }
            for (name, field) in fields {
                for field in simpler_json(field) {
                    let mut other = fields.clone();
                    other.insert(name.clone(), field);
                    simpler.push(Json::Object(other));
                }
            }
            for (name, field) in fields {
                for short in ["a", "b"] {
                    if !fields.contains_key(short) {
                        let mut other = fields.clone();
                        other.remove(name);
                        other.insert(short.to_owned(), field.clone());
                        simpler.push(Json::Object(other));
                    }
                }
            }
            simpler
        }
        Json::Array(items) => {
            let mut simpler = vec![Json::Array(vec![])];
            if items.len() > 3 {
                simpler.push(Json::from(items[..items.len() / 2].to_vec()));
                simpler.push(Json::from(items[items.len() / 2..].to_vec()));
            }
            for removed in 0..items.len() {
                let mut fewer = items.clone();
                fewer.remove(removed);
                simpler.push(Json::Array(fewer));
            }
            for (index, item) in items.iter().enumerate() {
                for item in simpler_json(item) {
                    let mut other = items.clone();
                    other[index] = item;
                    simpler.push(Json::Array(other));
                }
            }
            simpler
        }
        Json::Number(_) => vec![Json::from(0), Json::from(1), Json::from(2)],
        Json::String(text) if text.chars().count() > 1 => {
            let half: String = text.chars().take(text.chars().count() / 2).collect();
            let first: String = text.chars().take(1).collect();
            vec![Json::from("a"), Json::from("b"), Json::from(first), Json::from(half)]
        }
        _ => vec![],
    }
}
