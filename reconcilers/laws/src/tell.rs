//! Formats counterexamples as text, with the difference between the results marked, or as JSON.

use std::fmt;

use serde_json::{Value as Json, json};

use crate::case::{Action, Case, infer_content_type};
use crate::finding::{Law, Side, Violation, sibling_label};
use crate::hint::hint;
use crate::subject::{Answer, Kind, Outcome, Sibling, Subject};
use crate::text::{as_json, display_value, format_truncated, format_value, mark_difference};

/// The maximum number of characters of a value shown next to an error.
const MAX_PREVIEW_CHARS: usize = 48;

const MUTATION_NOTE: &str = "the input is a mutated sample. If no client can write it, for example \
    because it gives one operation id two contents, turn mutation off: `const MUTATE_SAMPLES: bool = \
    false` in Rust, `export const mutateSamples = false` in TypeScript, `DisableMutation: true` in Go, \
    or the WIT interface `sampling`";

/// A set of siblings or a replica history that violates a law.
#[derive(Clone, PartialEq, Debug)]
pub struct Counterexample {
    pub law: Law,
    /// The seed that reproduces the violation with the same module and samples.
    pub seed: u64,
    /// The zero-based number of the failing case, before shrinking.
    pub case: u64,
    /// The steps of a data type's replica history, or the write that a validator failed on.
    pub history: Vec<String>,
    /// The siblings `a`, `b`, …
    pub siblings: Vec<Sibling>,
    pub left: Side,
    pub right: Side,
    /// The likely mistake and its fix, if one was recognized.
    pub hint: Option<&'static str>,
    /// Whether the check found the violation only on inputs that it derived by changing the samples.
    pub is_mutated: bool,
}

pub(crate) fn counterexample(
    subject: &dyn Subject,
    case: &Case,
    violation: Violation,
    seed: u64,
    number: u64,
) -> Counterexample {
    let item = match case {
        Case::SiblingSet(values) => &values.item,
        Case::History(history) => &history.item,
    };
    let history = match case {
        Case::SiblingSet(_) => vec![],
        Case::History(history) => history
            .steps
            .iter()
            .map(|step| {
                let actor = match subject.kind() {
                    Kind::Strict => "the leader".to_owned(),
                    _ => format!("replica {}", step.replica + 1),
                };
                match &step.action {
                    Action::Apply(operation) => {
                        format!("{actor} applies {}", display_value(operation))
                    }
                    Action::Merge(other) => {
                        format!("{actor} merges the state of replica {}", other + 1)
                    }
                    Action::Delete => format!("{actor} deletes the item"),
                }
            })
            .collect(),
    };
    Counterexample {
        law: violation.law,
        seed,
        case: number,
        history,
        hint: hint(subject, item, &violation),
        is_mutated: false,
        siblings: violation.siblings,
        left: violation.left,
        right: violation.right,
    }
}

/// Formats a result without truncation.
fn format_result(result: &Answer) -> String {
    match result {
        Ok(Outcome::Merged(value)) => format_value(value),
        Ok(Outcome::Deleted) => "deleted".to_owned(),
        Ok(Outcome::Unresolved) => "unresolved".to_owned(),
        Err(failure) => format!("no value: {}", failure.text()),
    }
}

/// Formats a result, truncating values but not errors.
fn preview_result(result: &Answer) -> String {
    match result {
        Ok(Outcome::Merged(value)) => format_truncated(value, MAX_PREVIEW_CHARS),
        other => format_result(other),
    }
}

/// Formats a dot as `actor:counter`, without the actor's leading and trailing zeros.
fn format_dot(sibling: &Sibling) -> String {
    let actor = &sibling.dot.actor;
    let is_set = |byte: &u8| *byte != 0;
    let first = actor.iter().position(is_set).unwrap_or(0);
    let last = actor.iter().rposition(is_set).map_or(0, |last| last + 1);
    let hex: String =
        actor[first.min(last)..last].iter().map(|byte| format!("{byte:02x}")).collect();
    let hex = hex.trim_start_matches('0');
    format!("{}:{}", if hex.is_empty() { "0" } else { hex }, sibling.dot.counter)
}

impl Side {
    fn to_json(&self) -> Json {
        let mut document = json!({
            "expression": self.formula,
            "words": self.words,
            "gave": display_result(&self.answer),
        });
        match &self.answer {
            Ok(Outcome::Merged(value)) => document["value"] = as_json(Some(value)),
            Ok(Outcome::Deleted) => document["value"] = as_json(None),
            Ok(Outcome::Unresolved) | Err(_) => {}
        }
        if !self.within.is_empty() {
            document["within"] = self
                .within
                .iter()
                .map(|inner| {
                    json!({
                        "expression": inner.formula,
                        "value": as_json(inner.value.as_deref()),
                    })
                })
                .collect();
        }
        document
    }
}

fn display_result(result: &Answer) -> String {
    match result {
        Ok(Outcome::Merged(value)) => display_value(value),
        other => format_result(other),
    }
}

impl Counterexample {
    /// Returns the `kinfold reconciler check` options that reproduce this counterexample.
    pub fn replay_options(&self) -> String {
        format!("--seed {} --cases {}", self.seed, self.case + 1)
    }

    /// Returns the counterexample as JSON for a `422 law_violated` response.
    pub fn to_json(&self) -> Json {
        let siblings: Vec<Json> = self
            .siblings
            .iter()
            .enumerate()
            .map(|(index, sibling)| {
                json!({
                    "name": sibling_label(index),
                    "value": as_json(sibling.value.as_deref()),
                    "content_type": sibling.content_type,
                    "written_at_us": sibling.written_at_us,
                    "dot": format_dot(sibling),
                })
            })
            .collect();
        json!({
            "law": self.law.name(),
            "statement": self.law.statement(),
            "seed": self.seed,
            "case": self.case,
            "history": self.history,
            "siblings": siblings,
            "left": self.left.to_json(),
            "right": self.right.to_json(),
            "hint": self.hint,
            "mutated": self.is_mutated,
            "replay": format!("kinfold reconciler check FILE {}", self.replay_options()),
        })
    }

    /// Formats the counterexample as text, ending with the `command` and options that reproduce it.
    pub fn report(&self, command: &str) -> String {
        let options = self.replay_options();
        format!("{}\n  reproduce: {command} {options}", self.report_case())
    }

    /// Formats the counterexample without a replay command, for siblings that were not generated
    /// from a seed.
    pub fn report_case(&self) -> String {
        let mut lines =
            vec![format!("not {}: {}", self.law.name(), self.law.statement()), String::new()];
        lines.extend(self.history.iter().map(|step| format!("  {step}")));
        if !self.history.is_empty() && !self.siblings.is_empty() {
            lines.push(String::new());
        }
        self.write_siblings(&mut lines);
        lines.push(String::new());
        self.write_sides(&mut lines);
        lines.push(String::new());
        lines.extend(self.hint.map(|hint| format!("  likely cause: {hint}")));
        lines.extend(self.is_mutated.then(|| format!("  note: {MUTATION_NOTE}")));
        lines.join("\n")
    }

    fn write_siblings(&self, lines: &mut Vec<String>) {
        let value = |sibling: &Sibling| match &sibling.value {
            Some(value) => display_value(value),
            None => "deleted".to_owned(),
        };
        let width = self.siblings.iter().map(|sibling| value(sibling).chars().count());
        let width = width.max().unwrap_or(0);
        // Show content types only if one differs from the type inferred from the bytes.
        let unusual = |sibling: &Sibling| {
            sibling.content_type != infer_content_type(sibling.value.as_deref())
        };
        let shows_types = self.siblings.iter().any(unusual) && self.history.is_empty();
        for (index, sibling) in self.siblings.iter().enumerate() {
            let mut line = format!(
                "  {} = {:width$}   written at {}, dot {}",
                sibling_label(index),
                value(sibling),
                sibling.written_at_us,
                format_dot(sibling)
            );
            if shows_types && sibling.value.is_some() {
                line.push_str(&format!(", {:?}", sibling.content_type));
            }
            lines.push(line);
        }
    }

    fn write_sides(&self, lines: &mut Vec<String>) {
        let (left, right) = (&self.left, &self.right);
        let width = |texts: [&String; 2]| texts.map(|text| text.chars().count()).into_iter().max();
        let description_width = width([&left.words, &right.words]).unwrap_or(0);
        let formula_width = width([&left.formula, &right.formula]).unwrap_or(0);
        // If either side failed, a diff is pointless, so show only a preview of the value.
        let [one, other, marks] = if left.answer.is_ok() && right.answer.is_ok() {
            mark_difference(&format_result(&left.answer), &format_result(&right.answer))
                .unwrap_or_else(|| {
                    [format_result(&left.answer), format_result(&right.answer), String::new()]
                })
        } else {
            [preview_result(&left.answer), preview_result(&right.answer), String::new()]
        };
        let mut line = |side: &Side, result: &str| {
            for inner in &side.within {
                let value =
                    inner.value.as_deref().map_or_else(|| "deleted".to_owned(), display_value);
                lines.push(format!("  where {} = {value}", inner.formula));
            }
            lines.push(format!(
                "  {:description_width$}   {:formula_width$} = {result}",
                side.words, side.formula
            ));
        };
        line(left, &one);
        line(right, &other);
        if !marks.is_empty() {
            lines.push(format!("{}{marks}", " ".repeat(description_width + formula_width + 8)));
        }
    }
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.report("kinfold reconciler check FILE"))
    }
}
