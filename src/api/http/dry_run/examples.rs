//! Describes the example items in a dry run report.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kinfold_causality::id::ItemKey;
use kinfold_node::dry_run::comparison::{
    DryRunExample, ReadResultPreview, SiblingPreview, ValuePreview,
};
use kinfold_protocol::effect::ResourceLimit;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use crate::explain::{NodeNames, value_as_json};
use crate::json_fields::Timestamp;
use crate::path;

/// An item, with the results of the current module and of the candidate.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "DryRunExample")]
pub struct Example {
    #[serde(flatten)]
    item: ItemName,
    verdict: &'static str,
    replica: String,
    sibling_count: u64,
    #[schemars(extend("items" = {"type": "object"}))]
    siblings: Vec<Value>,
    /// Strict tables: the sample operations, of which the last gave the results.
    #[serde(skip_serializing_if = "Option::is_none")]
    operations: Option<Vec<String>>,
    /// Whether the operations started from a new item, not the stored state.
    #[serde(skip_serializing_if = "Option::is_none")]
    new_item: Option<bool>,
    present: ReadResult,
    candidate: ReadResult,
}

impl Example {
    /// Describes an item of `table`.
    pub fn new(table: &str, names: &NodeNames, example: &DryRunExample) -> Self {
        let siblings = example.sibling_previews.iter();
        let trace = example.trace.as_ref();
        Example {
            item: ItemName::new(table, &example.key),
            verdict: example.outcome.name(),
            replica: names.name_of(example.replica),
            sibling_count: example.sibling_count,
            siblings: siblings.map(|sibling| sibling_to_json(names, sibling)).collect(),
            operations: trace
                .map(|trace| trace.operations.iter().map(|body| lossy_text(&body.bytes)).collect()),
            new_item: trace.map(|trace| trace.is_new_item),
            present: ReadResult::new(&example.current_result),
            candidate: ReadResult::new(&example.candidate_result),
        }
    }
}

fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// An item's keys as lossy UTF-8, and its exact URL path.
#[derive(Serialize, JsonSchema)]
pub struct ItemName {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_key: Option<String>,
    /// The item's unique path.
    path: String,
}

impl ItemName {
    /// Names an item of `table`.
    pub fn new(table: &str, key: &ItemKey) -> Self {
        let (_, partition_key, sort_key) = key.parts();
        ItemName {
            key: lossy_text(&partition_key),
            sort_key: sort_key.as_deref().map(lossy_text),
            path: path::item_path(table, &partition_key, sort_key.as_deref()),
        }
    }
}

/// What a read returns with one of the modules.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct ReadResult {
    #[schemars(extend("enum" = ["value", "deleted", "siblings", "unresolved", "failed", "rejected"]))]
    outcome: &'static str,
    #[serde(flatten)]
    value: Option<SampleValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// With `failed`: the sandbox limit that the module exceeded, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>", extend("nullable" = true))]
    limit: Option<Option<ResourceLimit>>,
}

impl ReadResult {
    fn new(result: &ReadResultPreview) -> Self {
        let only = |outcome| ReadResult { outcome, value: None, reason: None, limit: None };
        match result {
            ReadResultPreview::Value { value, content_type } => {
                ReadResult { value: Some(SampleValue::new(value, content_type)), ..only("value") }
            }
            ReadResultPreview::Deleted => only("deleted"),
            ReadResultPreview::Siblings => only("siblings"),
            ReadResultPreview::Unresolved => only("unresolved"),
            ReadResultPreview::Rejected(reason) => {
                ReadResult { reason: Some(reason.clone()), ..only("rejected") }
            }
            ReadResultPreview::Failed(reason, limit) => {
                ReadResult { reason: Some(reason.clone()), limit: Some(*limit), ..only("failed") }
            }
        }
    }
}

#[derive(Serialize, JsonSchema)]
struct SampleValue {
    /// Complete JSON is inlined; truncated and other values are in base64.
    value: Value,
    value_base64: bool,
    size_bytes: u64,
    /// Whether the value is truncated.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    cut: bool,
    content_type: Arc<str>,
}

impl SampleValue {
    fn new(preview: &ValuePreview, content_type: &Arc<str>) -> Self {
        let ValuePreview { bytes, size_bytes } = preview;
        let cut = (bytes.len() as u64) < *size_bytes;
        let (value, value_base64) = if cut {
            (json!(STANDARD.encode(bytes)), true)
        } else {
            value_as_json(bytes, content_type)
        };
        SampleValue {
            value,
            value_base64,
            size_bytes: *size_bytes,
            cut,
            content_type: content_type.clone(),
        }
    }
}

fn sibling_to_json(names: &NodeNames, sibling: &SiblingPreview) -> Value {
    let mut document = match &sibling.value {
        Some(value) => json!(SampleValue::new(value, &sibling.content_type)),
        None => json!({"value": null}),
    };
    document["deleted"] = json!(sibling.value.is_none());
    document["dot"] = json!(sibling.dot.to_string());
    document["node"] = json!(names.name_of(sibling.dot.actor.node));
    document["written_at"] = json!(Timestamp(sibling.written_at_us));
    document
}
