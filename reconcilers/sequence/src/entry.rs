//! The identity and the three-way merge of list entries. An entry is a line of canonical JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kinfold_reconciler::json::text::{self, Ordered};

/// The maximum number of changed entries per edit that are matched with other entries, to detect
/// moves and duplicates. Bounds the memory of the lookup tables and of the resulting runs.
pub const MAX_MATCHED_ENTRIES: usize = 20_000;

/// Returns the `id` field of an entry, or `None` unless it is an object with a non-null `id`.
pub fn id(entry: &str) -> Option<&str> {
    if !entry.starts_with('{') {
        return None;
    }
    let (_, id) = text::members(entry.trim_ascii_end()).find(|(name, _)| *name == r#""id""#)?;
    (id != "null").then_some(id)
}

/// Applies the top-level fields that differ between the objects `base` and `ours` to `theirs`. A null
/// for a missing field, as a typed model writes it, replaces nothing. Returns `None` if both have changed a
/// field differently.
pub fn merge<'a>(base: &'a str, ours: &'a str, theirs: &'a str) -> Option<Cow<'a, str>> {
    if ours == base || ours == theirs {
        return Some(theirs.into());
    }
    let mut fields = BTreeMap::<_, [Option<&str>; 3]>::new();
    for (version, entry) in [base, ours, theirs].into_iter().enumerate() {
        for (name, value) in text::members(entry.trim_ascii_end()) {
            fields.entry(Ordered(name)).or_default()[version] = Some(value);
        }
    }
    let mut merged = Vec::new();
    for (Ordered(name), [base, ours, theirs]) in fields {
        let is_same = |one: Option<&str>, other| {
            one.map(text::normalized) == Option::map(other, text::normalized)
        };
        let is_unchanged = |value| is_same(value, base) || base.is_none() && value == Some("null");
        let value = match (is_unchanged(ours), is_unchanged(theirs)) {
            (true, true) => theirs.or(ours),
            (true, false) => theirs,
            (false, true) => ours,
            (false, false) if is_same(ours, theirs) => theirs,
            (false, false) => return None,
        };
        merged.extend(value.map(|value| [name, value].join(":")));
    }
    Some(["{", &merged.join(","), "}\n"].concat().into())
}
