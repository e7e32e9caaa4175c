//! NAME: JSON documents that merge by field, with a rule of your own. Replace the rule.
//!
//! This module works like the built-in type `json`, and accepts the same `reconciler_options`. If
//! clients give one field different values concurrently, and no policy merges them, a read calls
//! `resolve`. No state stores its result, so it need only be deterministic.

#![forbid(unsafe_code)]

use kinfold_document::Rule;
use serde_json::Value;

pub struct LongestTitle;

impl Rule for LongestTitle {
    const SUMMARY: &str = "JSON documents in which the longest title wins";

    /// Receives the field's JSON Pointer and its concurrent values, newest first. Returning `None`
    /// leaves the conflict, in which the newest value wins.
    fn resolve(path: &str, values: &[Value]) -> Option<Value> {
        if path != "/title" {
            return None;
        }
        let titles = values.iter().filter_map(Value::as_str);
        titles.max_by_key(|title| title.len()).map(Value::from)
    }
}

kinfold_document::export_document!(LongestTitle);

#[cfg(test)]
mod tests {
    use kinfold_document::Document;
    use kinfold_reconciler::testing::{self, Replica};

    use super::*;

    #[test]
    fn longest_concurrent_title_wins() {
        let mut left = Replica::<Document<LongestTitle>>::new(1);
        let mut right = Replica::new(2);
        left.at(1).does(r#"{"title":"Long title","year":1843}"#);
        right.at(2).does(r#"{"title":"Short"}"#);
        left.receive(&right);
        assert_eq!(left.view(), r#"{"title":"Long title","year":1843}"#);
    }

    /// Fails if the rule panics, or if its result varies between calls.
    #[test]
    fn document_type_passes_law_check() {
        testing::check_editable_by_meaning::<Document<LongestTitle>>();
    }
}
