//! Describes the warnings of a write's coordinator: a write to a document has not done all that it says,
//! or any request has proceeded without its read quorum.
//!
//! Clients recognize the warnings by the prefixes `not_changed` and `not_current`.

use std::borrow::Cow;
use std::collections::BTreeSet;

use kinfold_cluster::catalog::Table;

use kinfold_protocol::editing::documents::{BodyFormat, DocumentBody, WriteWarning};
use kinfold_strict::request::{RequestKind, Response};
use serde_json::Value;

use crate::index_warnings::{self, Warning};

/// Maximum length of the field in a warning, which must fit a header.
const MAX_FIELD_CHARS: usize = 100;
const PARTIAL_READ: &str = "not_current: too few of the item's primaries responded, so this request \
    has seen only what the reachable nodes had, and a removal covers only that; read the item again \
    once the others are back";

/// Returns the text of a warning.
pub(crate) fn describe(warning: &WriteWarning) -> Warning {
    match warning {
        WriteWarning::FieldKept(pointer) => {
            let field = String::from_iter(pointer.chars().take(MAX_FIELD_CHARS));
            let reason = "because its policy allows no step backwards; the rest is stored";
            format!("not_changed: \"{}\" keeps its value, {reason}", field.escape_default()).into()
        }
        WriteWarning::PartialRead => Cow::Borrowed(PARTIAL_READ),
        WriteWarning::Unused => unreachable!("splitting a response drops it"),
    }
}

/// Returns the warning for a write to a strict table, if a field with the policy `order` has kept its value.
///
/// The result of such a write is the whole document, so the warning needs no place in the Raft log.
pub(crate) fn for_strict_write(
    table: &Table,
    write: &RequestKind,
    result: &Response,
) -> Option<Warning> {
    let options = table.definition.reconciler_options.as_ref().filter(|_| table.has_documents())?;
    let options: Value = serde_json::from_slice(options.as_bytes()).ok()?;
    let fields = options["fields"].as_object()?.iter();
    let ordered = Vec::from_iter(fields.filter(|(_, policy)| policy["order"].is_array()));
    let RequestKind::ApplyOperation { operation, .. } = write else { return None };
    let (document, _) = index_warnings::written_value(result).filter(|_| !ordered.is_empty())?;
    let document: Value = serde_json::from_slice(document).ok()?;
    let DocumentBody { format, json, .. } = DocumentBody::decode(operation);
    let body: Value = serde_json::from_slice(json).ok()?;
    // Each assigned value with its pointer, the last one first.
    let assigned = match (&body, format) {
        (Value::Array(operations), None | Some(BodyFormat::JsonPatch)) => {
            let operations = operations.iter().rev().filter(|operation| operation["op"] != "test");
            operations.filter_map(|it| Some((it["path"].as_str()?, it.get("value")?))).collect()
        }
        _ => vec![("", &body)],
    };
    ordered.into_iter().find_map(|(pattern, policy)| {
        let rank = |value: &Value| policy["order"].as_array()?.iter().position(|it| it == value);
        let mut written = Vec::new();
        for (pointer, value) in &assigned {
            collect_matches(pattern, (*pointer).to_owned(), value, &mut written);
        }
        let mut visited = BTreeSet::new();
        written.retain(|(pointer, _)| visited.insert(pointer.clone()));
        let is_kept = |(pointer, value): &(String, &Value)| {
            rank(value).is_some() && document.pointer(pointer).and_then(rank) > rank(value)
        };
        let (pointer, _) = written.into_iter().find(is_kept)?;
        Some(describe(&WriteWarning::FieldKept(pointer)))
    })
}

/// Appends each value at or inside `value` whose pointer matches `pattern`. `pointer` is that of `value`.
fn collect_matches<'v>(
    pattern: &str,
    pointer: String,
    value: &'v Value,
    matches: &mut Vec<(String, &'v Value)>,
) {
    let mut expected = pattern.split('/');
    if !pointer.split('/').all(|token| expected.next().is_some_and(|it| it == "*" || it == token)) {
        return;
    }
    match (expected.next(), value) {
        (None, _) => matches.push((pointer, value)),
        (_, Value::Object(fields)) => fields.iter().for_each(|(name, value)| {
            let token = name.replace('~', "~0").replace('/', "~1");
            collect_matches(pattern, format!("{pointer}/{token}"), value, matches);
        }),
        (_, Value::Array(values)) => values.iter().enumerate().for_each(|(index, value)| {
            collect_matches(pattern, format!("{pointer}/{index}"), value, matches);
        }),
        _ => {}
    }
}
