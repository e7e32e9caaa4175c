//! Parses client edits, and applies positional operations.
//!
//! An edit is applied atomically, or rejected with an error that describes the expected input.

use std::borrow::Cow;

use kinfold_reconciler::json::text;

use crate::array;
use crate::draft::Draft;
use crate::run::ElementKind;

/// The maximum number of [`EditStep`]s per operation. Each one may scan the entire state.
const MAX_STEPS: usize = 1_000;

/// Descriptions of valid operations for error messages, indexed by element kind.
const EXPECTED: [&str; 2] = [
    r#"an operation on a text is {"at":0,"insert":"new"}, {"at":0,"delete":3}, {"at":0,"move":3,"to":9}, or a list of these"#,
    r#"an operation on a list is {"at":0,"insert":"milk"}, {"at":0,"insert_all":[1,2]}, {"at":0,"delete":1}, {"at":0,"move":1,"to":2}, or a list of these"#,
];

/// One step of an operation: an insertion, deletion, replacement or move.
#[derive(Debug, Default)]
pub struct EditStep {
    /// The position, or `None` for the end of the sequence.
    position: Option<u32>,
    count: u32,
    content: String,
    /// For a move, the position of the first element after the move.
    to: Option<u32>,
}

/// Parses an operation into its steps.
pub fn parse_steps(operation: &[u8], kind: ElementKind) -> Result<Vec<EditStep>, String> {
    let read = || {
        let json = text::spelled(operation)?;
        match json.starts_with('[') {
            true if text::items(&json).nth(MAX_STEPS).is_some() => Err(format!(
                "the operation has more than {MAX_STEPS} steps; split it, or PUT the full document"
            )),
            true => text::items(&json).map(|item| parse_step(item, kind)).collect(),
            false => Ok(vec![parse_step(&json, kind)?]),
        }
    };
    read().map_err(|error: String| format!("{error}: {}", EXPECTED[kind as usize]))
}

fn parse_step(json: &str, kind: ElementKind) -> Result<EditStep, String> {
    if !json.starts_with('{') {
        return Err(format!("{} is not a JSON object", text::clipped(json)));
    }
    let (mut step, mut keys) = (EditStep::default(), Vec::new());
    for (name, value) in text::members(json) {
        let type_error =
            |expected| format!("{name} takes {expected}, not {}", text::clipped(value));
        let number =
            || text::normalized(value).parse().map_err(|_| type_error("a non-negative integer"));
        match (name.trim_matches('"'), kind) {
            ("at", _) => step.position = Some(number()?),
            ("to", _) => step.to = Some(number()?),
            ("delete" | "move", _) => step.count = number()?,
            ("insert", ElementKind::Char) if value.starts_with('"') => {
                step.content = text::unquoted(value)
            }
            ("insert", ElementKind::Char) => return Err(type_error("a string")),
            ("insert", ElementKind::Value) => step.content = format!("{value}\n"),
            ("insert_all", ElementKind::Value) => {
                step.content = array::to_lines(value).ok_or_else(|| type_error("an array"))?
            }
            _ => return Err(format!("unknown key {}", text::clipped(name))),
        }
        keys.push(name.trim_matches('"'));
    }
    // Canonical JSON has sorted keys.
    match keys[..] {
        ["insert" | "insert_all"]
        | ["at", "insert" | "insert_all" | "delete"]
        | ["at", "delete", "insert" | "insert_all"]
        | ["at", "move", "to"] => Ok(step),
        _ => Err(format!("{} is not a valid step", text::clipped(json))),
    }
}

/// Applies the steps in order.
pub fn apply_steps<'a>(
    draft: &mut Draft<'a>,
    steps: &'a [EditStep],
    kind: ElementKind,
) -> Result<(), String> {
    for step in steps {
        let position = step.position.unwrap_or(draft.len);
        let end = u64::from(position.max(step.to.unwrap_or(0))) + u64::from(step.count);
        if end > u64::from(draft.len) {
            let units = ["code points", "values"][kind as usize];
            return Err(format!(
                "position {end} is out of range: there are {} {units} in the edited version; send \
                 the Kinfold-Context of the version that you edited",
                draft.len
            ));
        }
        match step.to {
            Some(to) => {
                let deleted = draft.cut(position, step.count);
                draft.reinsert(to, deleted);
            }
            None if kind == ElementKind::Char && step.count > 0 => {
                draft.replace_words(position, step.count, &step.content)
            }
            None => draft.replace(position, step.count, &step.content),
        }
    }
    Ok(())
}

/// Parses a full document into sequence content.
pub fn parse_document(body: &[u8], kind: ElementKind) -> Result<Cow<'_, str>, String> {
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    match (kind, str::from_utf8(body)) {
        (ElementKind::Char, Ok(text)) => Ok(text.into()),
        (ElementKind::Char, Err(error)) => Err(format!(
            "the text has invalid UTF-8 at byte {}; save it as UTF-8",
            error.valid_up_to()
        )),
        (ElementKind::Value, _) => array::parse(body)
            .map(Cow::Owned)
            .map_err(|error| format!(r#"a list is a JSON array, like ["milk"]: {error}"#)),
    }
}
