//! Formats a counterexample: which writes were merged on which node, in which order, and with which
//! results.
//!
//! Writes are named by letters, and merges are shown as expressions over those letters. Every
//! displayed value is the module's actual result for the displayed writes, excluding the writes
//! that shrinking removed.

use std::collections::BTreeMap;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use kinfold_causality::id::NodeId;
use kinfold_protocol::effect::ModuleSibling;
use serde_json::{Value as Json, json};

use super::derivation::{DerivationId, DerivationKind};
use super::ledger::{Counterexample, VersionLedger};
use super::shrink::{MinimizedWrites, minimize_writes, recompute_version};
use super::{ModuleUnderTest, RoundFailure, RoundResult};

/// Values are truncated to this many characters in a report.
const MAX_DISPLAY_CHARS: usize = 120;

/// One client write in a failure report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteStep {
    pub name: String,
    pub at_ms: u64,
    pub node: String,
    /// Description of the write, such as `writes {"a":1}`.
    pub action: String,
    /// The state after the operation. Only set for data type modules.
    pub resulting_state: Option<String>,
}

/// One sequence of merges in a counterexample, with its result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MergePath {
    /// Node and time of the merge, such as `n2, at 1.204 s`.
    pub location: String,
    /// The merges as an expression, such as `fold(fold(a, b), c)`.
    pub expression: String,
    pub result: String,
}

/// A description of a simulation failure that can be printed as text or JSON.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailureReport {
    pub headline: String,
    /// Name of the violated merge law, for example `idempotent`, as reported by `kinfold reconciler
    /// check`.
    pub violated_law: Option<&'static str>,
    pub item: String,
    pub write_steps: Vec<WriteStep>,
    pub merge_paths: Vec<MergePath>,
    /// Number of writes in the counterexample before shrinking.
    pub original_write_count: usize,
}

/// Formats a value for display as JSON, text or hex, truncating long values.
pub fn format_value(value: &[u8]) -> String {
    let is_json = serde_json::from_slice::<serde::de::IgnoredAny>(value).is_ok();
    let text = match std::str::from_utf8(value) {
        Ok(text) if is_json => text.to_owned(),
        // Print single words unquoted, for consistency with numbers, which parse as JSON.
        Ok(text) if !text.is_empty() && text.chars().all(|char| char.is_ascii_graphic()) => {
            text.to_owned()
        }
        Ok(text) if !text.chars().any(|char| char.is_control() && char != '\n') => {
            format!("{text:?}")
        }
        _ => format!("bytes {}", HEXLOWER.encode(value)),
    };
    match text.char_indices().nth(MAX_DISPLAY_CHARS) {
        Some((truncation_offset, _)) => {
            format!("{}… ({} bytes)", &text[..truncation_offset], value.len())
        }
        None => text,
    }
}

fn format_sibling(sibling: &Option<ModuleSibling>) -> String {
    match sibling.as_ref().and_then(|sibling| sibling.version.value.as_deref()) {
        Some(value) => format_value(value),
        None => "deleted".to_owned(),
    }
}

fn format_seconds(at_ms: u64) -> String {
    format!("{:.3} s", at_ms as f64 / 1000.0)
}

/// Builds the failure report for a round. Returns `None` if the round passed.
pub fn build_report(
    module_under_test: &ModuleUnderTest,
    round_result: &RoundResult,
    node_count: usize,
) -> Option<FailureReport> {
    let counterexample = match round_result.failure.as_ref()? {
        RoundFailure::Cluster(violation) => {
            return Some(FailureReport {
                headline: format!("the cluster did not heal: {violation}"),
                violated_law: None,
                item: String::new(),
                write_steps: Vec::new(),
                merge_paths: Vec::new(),
                original_write_count: 0,
            });
        }
        RoundFailure::Module(counterexample) => counterexample,
    };
    let ledger = &*round_result.ledger;
    let minimized_writes = minimize_writes(ledger, counterexample, &module_under_test.samples);
    let builder = ReportBuilder {
        write_names: name_writes(&minimized_writes.writes),
        ledger,
        minimized_writes: &minimized_writes,
        node_count,
    };
    Some(builder.build_report(counterexample))
}

/// Assigns a display name to each write: `a`, `b`, … `z`, `a1`, …
fn name_writes(writes: &[DerivationId]) -> BTreeMap<DerivationId, String> {
    let name_for_index = |index: usize| {
        let letter = char::from(b'a' + (index % 26) as u8);
        match index / 26 {
            0 => letter.to_string(),
            numeric_suffix => format!("{letter}{numeric_suffix}"),
        }
    };
    writes.iter().enumerate().map(|(index, write)| (*write, name_for_index(index))).collect()
}

struct ReportBuilder<'a> {
    ledger: &'a VersionLedger,
    minimized_writes: &'a MinimizedWrites,
    write_names: BTreeMap<DerivationId, String>,
    node_count: usize,
}

impl ReportBuilder<'_> {
    fn build_report(&self, counterexample: &Counterexample) -> FailureReport {
        let write_count = self.minimized_writes.writes.len();
        let write_noun = if write_count == 1 { "write" } else { "writes" };
        let (headline, violated_law, merge_paths) = match counterexample {
            Counterexample::Divergence { first, second, .. } => (
                format!("the same {write_count} {write_noun} produced two different values"),
                Some(self.violated_law(*first, *second)),
                vec![self.merge_path(*first), self.merge_path(*second)],
            ),
            Counterexample::MergeFailed { merge, .. } => (
                "a merge returned no value".to_owned(),
                Some("closed"),
                vec![self.merge_path(*merge)],
            ),
            Counterexample::RenderFailed { state, reason } => {
                let mut path = self.merge_path(*state);
                path.result = format!("{}, which cannot be shown: {reason}", path.result);
                let headline = "the module cannot compute the view of its own state".to_owned();
                (headline, Some("data-type"), vec![path])
            }
        };
        let item =
            &self.ledger.derivations[super::shrink::failing_derivation(counterexample)].item_key;
        let (_, key, _) = item.parts();
        FailureReport {
            headline,
            violated_law,
            item: key.escape_ascii().to_string(),
            write_steps: self
                .minimized_writes
                .writes
                .iter()
                .map(|write| self.write_step(*write))
                .collect(),
            merge_paths,
            original_write_count: self.minimized_writes.original_write_count,
        }
    }

    /// Returns the name of the merge property (for example `idempotent`) that is violated when the
    /// item versions `first` and `second` differ.
    fn violated_law(&self, first: DerivationId, second: DerivationId) -> &'static str {
        let derivation_of = |id: DerivationId| &self.ledger.derivations[id];
        let expressions = [self.format_expression(first), self.format_expression(second)];
        let repeats_a_write = |expression: &String| {
            self.write_names.values().any(|name| {
                let words = expression.split(|char: char| !char.is_ascii_alphanumeric());
                words.filter(|word| word == name).count() > 1
            })
        };
        let has_operations = self.minimized_writes.writes.iter().any(|write| {
            matches!(self.ledger.derivations[*write].kind, DerivationKind::Operation(_))
        });
        if matches!(derivation_of(first).kind, DerivationKind::ReorderedMerge)
            || matches!(derivation_of(second).kind, DerivationKind::ReorderedMerge)
        {
            "order-free"
        } else if has_operations {
            "data-type"
        } else if expressions.iter().any(repeats_a_write) {
            "idempotent"
        } else {
            "regroupable"
        }
    }

    fn evaluate_sibling(&self, id: DerivationId) -> Result<Option<ModuleSibling>, String> {
        let MinimizedWrites { omitted_writes, replacement_values, .. } = self.minimized_writes;
        recompute_version(self.ledger, id, omitted_writes, replacement_values)
    }

    /// Returns the distinct input siblings of a merge in the shrunk counterexample, in the order
    /// passed to the module. Each comes with its display expression, for example `fold(a, b)`.
    fn inputs(&self, id: DerivationId) -> Vec<(Option<ModuleSibling>, String)> {
        let derivation = &self.ledger.derivations[id];
        let mut inputs: Vec<(Option<ModuleSibling>, String)> = Vec::new();
        for input in &derivation.inputs {
            if let Ok(sibling @ Some(_)) = self.evaluate_sibling(*input)
                && !inputs.iter().any(|(existing_sibling, _)| *existing_sibling == sibling)
            {
                inputs.push((sibling, self.format_expression(*input)));
            }
        }
        if !matches!(derivation.kind, DerivationKind::ReorderedMerge) {
            inputs.sort_by_key(|(sibling, _)| sibling.as_ref().map(|sibling| sibling.dot));
        }
        inputs
    }

    /// Formats how an item version was produced: as the name of a write, or as a nested merge
    /// expression such as `fold(a, b)`.
    fn format_expression(&self, id: DerivationId) -> String {
        if let Some(name) = self.write_names.get(&id) {
            return name.clone();
        }
        self.inputs_expression(id)
    }

    fn inputs_expression(&self, id: DerivationId) -> String {
        let inputs = self.inputs(id);
        match &inputs[..] {
            [] => "nothing".to_owned(),
            [(_, single_expression)] => single_expression.clone(),
            _ => {
                let parts: Vec<&str> = inputs.iter().map(|(_, part)| &part[..]).collect();
                format!("fold({})", parts.join(", "))
            }
        }
    }

    /// Returns true if all inputs of a derivation are client writes rather than merge results.
    fn is_flat_merge(&self, id: DerivationId) -> bool {
        let inputs = &self.ledger.derivations[id].inputs;
        inputs.iter().all(|input| self.ledger.derivations[*input].is_write())
    }

    fn merge_path(&self, id: DerivationId) -> MergePath {
        let derivation = &self.ledger.derivations[id];
        let time = format_seconds(derivation.at_ms);
        let location = match (derivation.node, &derivation.kind) {
            (Some(node), _) => format!("n{node}, at {time}"),
            (None, DerivationKind::ReorderedMerge) => "in another order".to_owned(),
            (None, DerivationKind::Merge) if self.is_flat_merge(id) => "all at once".to_owned(),
            (None, DerivationKind::Merge) => "if merged in this grouping".to_owned(),
            (None, _) => format!("{}, at {time}", self.node_name(id)),
        };
        MergePath {
            location,
            expression: self.format_expression(id),
            result: match self.evaluate_sibling(id) {
                Ok(sibling) => format_sibling(&sibling),
                Err(reason) => format!("no value: {reason}"),
            },
        }
    }

    /// Returns the name of the node that accepted a write.
    fn node_name(&self, write: DerivationId) -> String {
        let derivation = &self.ledger.derivations[write];
        let node = derivation.node.or_else(|| {
            let id = derivation.sibling.dot.actor.node;
            (0..self.node_count).find(|node| NodeId::from_name(&format!("n{node}")) == id)
        });
        node.map_or_else(|| "a node".to_owned(), |node| format!("n{node}"))
    }

    fn write_step(&self, write: DerivationId) -> WriteStep {
        let derivation = &self.ledger.derivations[write];
        let replacement: Option<&Bytes> = self.minimized_writes.replacement_values.get(&write);
        let (action, resulting_state) = match &derivation.kind {
            DerivationKind::Operation(operation) => {
                let body = format_value(replacement.unwrap_or(&operation.body));
                let base_state = self.inputs_expression(write);
                let result = match self.evaluate_sibling(write) {
                    Ok(sibling) => format_sibling(&sibling),
                    Err(reason) => format!("no value: {reason}"),
                };
                (format!("applies {body} to {base_state}"), Some(result))
            }
            _ => match &derivation.sibling.version.value {
                Some(value) => {
                    (format!("writes {}", format_value(replacement.unwrap_or(value))), None)
                }
                None => ("deletes the item".to_owned(), None),
            },
        };
        WriteStep {
            name: self.write_names.get(&write).cloned().unwrap_or_default(),
            at_ms: derivation.at_ms,
            node: self.node_name(write),
            action,
            resulting_state,
        }
    }
}

impl FailureReport {
    /// Formats the report as human-readable lines.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let width = self.write_steps.iter().map(|step| step.action.chars().count()).max();
        for step in &self.write_steps {
            let action = &step.action;
            let line = match &step.resulting_state {
                None => {
                    format!(
                        "  {}  {}  {:>9}  {action}",
                        step.name,
                        step.node,
                        format_seconds(step.at_ms)
                    )
                }
                Some(resulting_state) => format!(
                    "  {}  {}  {:>9}  {action:width$}  →  {resulting_state}",
                    step.name,
                    step.node,
                    format_seconds(step.at_ms),
                    width = width.unwrap_or(0),
                ),
            };
            lines.push(line);
        }
        if !self.write_steps.is_empty() && !self.merge_paths.is_empty() {
            lines.push(String::new());
        }
        let location_width =
            self.merge_paths.iter().map(|path| path.location.chars().count()).max();
        let expression_width =
            self.merge_paths.iter().map(|path| path.expression.chars().count()).max();
        let (location_width, expression_width) =
            (location_width.unwrap_or(0), expression_width.unwrap_or(0));
        for path in &self.merge_paths {
            lines.push(format!(
                "  {:location_width$}  {:expression_width$}  =  {}",
                path.location, path.expression, path.result
            ));
        }
        if let [first_path, second_path] = &self.merge_paths[..]
            && let Some((diff_offset, marker_len)) =
                differing_range(&first_path.result, &second_path.result)
        {
            let indent = 2 + location_width + 2 + expression_width + 5 + diff_offset;
            lines.push(format!("{}{}", " ".repeat(indent), "^".repeat(marker_len)));
        }
        lines
    }

    /// Formats the report as JSON.
    pub fn to_json(&self) -> Json {
        let steps: Vec<Json> = self
            .write_steps
            .iter()
            .map(|step| {
                json!({
                    "name": step.name, "at_ms": step.at_ms, "node": step.node,
                    "does": step.action, "gives": step.resulting_state,
                })
            })
            .collect();
        let paths: Vec<Json> = self
            .merge_paths
            .iter()
            .map(|path| {
                json!({"where": path.location, "expression": path.expression, "gave": path.result})
            })
            .collect();
        json!({
            "what": self.headline, "law": self.violated_law, "item": self.item,
            "writes": steps, "paths": paths, "writes_before": self.original_write_count,
        })
    }
}

/// Returns the offset and length, in characters, of the part of `second` that differs from `first`,
/// or `None` if they are equal.
fn differing_range(first: &str, second: &str) -> Option<(usize, usize)> {
    let (first, second): (Vec<char>, Vec<char>) =
        (first.chars().collect(), second.chars().collect());
    if first == second {
        return None;
    }
    let prefix_len = first.iter().zip(&second).take_while(|(a, b)| a == b).count();
    let remaining_len = first.len().min(second.len()) - prefix_len;
    let suffix_len = first
        .iter()
        .rev()
        .zip(second.iter().rev())
        .take(remaining_len)
        .take_while(|(a, b)| a == b)
        .count();
    Some((prefix_len, (second.len() - prefix_len - suffix_len).max(1)))
}
