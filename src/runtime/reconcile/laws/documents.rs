//! Runs a document type's rule on a table's documents.
//!
//! A rule is called only for a field with a conflict, and few are stored at any time. So two replicas
//! edit a stored document concurrently: one gives its fields their real values, and the other the
//! values that the same fields have in other documents.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use kinfold_laws::{
    Counterexample, Dot, Event, Failure, Item, Law, Outcome, Sibling, Side, Subject,
};
use serde_json::{Value, json};

use super::stored::{STEP_FUEL, StoredItem, within_fuel};
use super::{SandboxedModule, Violation};
use crate::wasm::{LoadedModule, Sandbox};

/// The number of documents that are tested even if they have no new field, and no new type of value.
const MIN_TESTED_DOCUMENTS: usize = 64;
/// The maximum size of a tested document. A larger one could exceed a limit without the rule's fault.
const MAX_DOCUMENT_BYTES: usize = 64 << 10;
/// The number of different values that are kept for a field.
const MAX_VALUES_PER_FIELD: usize = 8;

/// Returns a pair of edits after which the module fails on a document.
pub(super) fn find_violation(
    sandbox: &Sandbox,
    module: &LoadedModule,
    items: &[&StoredItem],
) -> Option<Violation> {
    let mut values_by_field = BTreeMap::<String, Vec<Value>>::new();
    let (mut seen_types, mut documents) = (BTreeSet::new(), Vec::new());
    for item in within_fuel(STEP_FUEL, items) {
        let document = item.with_module(sandbox, module, |subject, name| read(subject, name, item));
        let Some(mut document) = document else { continue };
        let mut is_tested = documents.len() < MIN_TESTED_DOCUMENTS;
        visit_fields(&mut document, &item.table, &mut |path, value| {
            let value_type = format!("{:?}", (discriminant(value), value.is_i64(), value.is_u64()));
            is_tested |= seen_types.insert((path.to_owned(), value_type));
            let values = values_by_field.entry(path.to_owned()).or_default();
            if values.len() < MAX_VALUES_PER_FIELD && !values.contains(value) {
                values.push(value.clone());
            }
        });
        documents.extend(is_tested.then_some((item, document)));
    }

    within_fuel(STEP_FUEL, documents).enumerate().find_map(|(index, (item, document))| {
        // Each round leaves half of the fields alone, by which the elements of arrays are recognized.
        (0..2).find_map(|round| {
            let change = |new_value: &dyn Fn(&str, &Value) -> Value| {
                let (mut changed, mut is_selected) = (document.clone(), round == 0);
                visit_fields(&mut changed, &item.table, &mut |path, value| {
                    if is_selected {
                        *value = new_value(path, value);
                    }
                    is_selected = !is_selected;
                });
                changed
            };
            let base = change(&|_, value| placeholder(value));
            let rival = change(&|path, value| {
                let others = Vec::from_iter(values_by_field[path].iter().filter(|it| *it != value));
                let other = others.get(index % others.len().max(1));
                other.map_or_else(|| similar_value(value), |other| (*other).clone())
            });
            item.with_module(sandbox, module, |subject, name| {
                let documents = [&base, &document, &rival];
                let failure = edit_concurrently(subject, name, documents).err()?;
                let is_crash = matches!(failure, Failure::Trapped(_) | Failure::Limit(..));
                is_crash
                    .then(|| Violation::of_stored_item(describe(documents, failure), name.clone()))
            })
        })
    })
}

/// Returns the document that a read of the item returns.
fn read(subject: &SandboxedModule<'_>, name: &Item, item: &StoredItem) -> Option<Value> {
    let siblings = item.law_siblings();
    let Ok(Outcome::Merged(state)) = subject.fold(name, &Vec::from_iter(&siblings)) else {
        return None;
    };
    let view = subject.render(&state).ok().filter(|view| view.body.len() <= MAX_DOCUMENT_BYTES)?;
    serde_json::from_slice(&view.body).ok()
}

/// Calls `on_field` with each value that is no object or array, and its path without array indexes.
fn visit_fields(value: &mut Value, path: &str, on_field: &mut dyn FnMut(&str, &mut Value)) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                visit_fields(field, &format!("{path}/{name}"), on_field);
            }
        }
        Value::Array(elements) => {
            elements.iter_mut().for_each(|element| visit_fields(element, path, on_field));
        }
        value => on_field(path, value),
    }
}

/// Returns a value that both edits will replace. No rule sees it.
fn placeholder(value: &Value) -> Value {
    match value {
        Value::Number(_) => json!(-7919),
        _ => json!("?"),
    }
}

/// Returns a rival for a value that has none in other documents. An invented string could be invalid.
fn similar_value(value: &Value) -> Value {
    match (value, value.as_i64(), value.as_f64()) {
        (Value::Bool(flag), ..) => json!(!flag),
        (_, Some(integer), _) => json!(integer ^ 1),
        (_, _, Some(float)) => json!(float * 2.0),
        _ => value.clone(),
    }
}

/// Lets two replicas of `base` save one of the other documents each, and reads their merged states.
fn edit_concurrently(
    subject: &SandboxedModule<'_>,
    name: &Item,
    [base, one, other]: [&Value; 3],
) -> Result<(), Failure> {
    let save = |actor: u8, state: &[u8], document: &Value| {
        let event =
            Event { dot: Dot { actor: vec![actor], counter: 1 }, written_at_us: actor.into() };
        subject.edit(name, state, document.to_string().as_bytes(), &[], &event).map(|state| {
            Sibling {
                value: Some(state),
                content_type: String::new(),
                written_at_us: event.written_at_us,
                dot: event.dot,
            }
        })
    };
    let base = save(1, b"{}", base)?.value.unwrap_or_default();
    if let Outcome::Merged(state) =
        subject.fold(name, &[&save(2, &base, one)?, &save(3, &base, other)?])?
    {
        subject.render(&state)?;
    }
    Ok(())
}

fn describe([base, one, other]: [&Value; 3], failure: Failure) -> Box<Counterexample> {
    let side = |formula: &str, words: &str, answer| Side {
        formula: formula.to_owned(),
        words: words.to_owned(),
        answer,
        within: Vec::new(),
    };
    Box::new(Counterexample {
        law: Law::DataType,
        seed: 0,
        case: 0,
        history: vec![
            format!("both replicas have {base}"),
            format!("replica 1 saves {one}"),
            format!("replica 2 saves {other}"),
        ],
        siblings: Vec::new(),
        left: side("render(a)", "replica 1", Ok(Outcome::Merged(one.to_string().into_bytes()))),
        right: side("render(fold(a, b))", "both replicas", Err(failure)),
        hint: Some("the rule fails on these values; return `None` for any that it cannot compare"),
        is_mutated: false,
    })
}
