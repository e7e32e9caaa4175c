//! What clients send: operations by position, and whole copies.
//!
//! Promises: a change is carried out whole or refused; a refusal says what would have been right.

use std::collections::{BTreeMap, VecDeque};

use kinfold_reconciler::json::text;

use crate::diff::{self, Hunk};
use crate::draft::Draft;
use crate::run::Unit;

/// The most steps of one operation. Each may have to go through the whole state.
const MAX_STEPS: usize = 1_000;

/// What an operation is, for a client that sent something else.
const EXPECTED: [&str; 2] = [
    r#"an operation on a text is {"at":0,"insert":"new"}, {"at":0,"delete":3}, {"at":0,"move":3,"to":9}, or a list of these"#,
    r#"an operation on a list is {"at":0,"insert":"milk"}, {"at":0,"insert_all":[1,2]}, {"at":0,"delete":1}, {"at":0,"move":1,"to":2}, or a list of these"#,
];

/// One step of an operation: it takes units away, or puts some in, or both.
#[derive(Debug, Default)]
pub struct Step {
    /// None is the end.
    at: Option<u32>,
    count: u32,
    content: String,
    /// Where the units that were taken away begin afterwards, if they are moved.
    to: Option<u32>,
}

/// Reads an operation.
pub fn steps(operation: &[u8], unit: Unit) -> Result<Vec<Step>, String> {
    let read = || {
        let json = text::canonical(operation)?;
        match json.starts_with('[') {
            true if text::items(&json).nth(MAX_STEPS).is_some() => Err(format!(
                "this has more than {MAX_STEPS} steps; send several operations, or PUT the whole"
            )),
            true => text::items(&json).map(|one| step(one, unit)).collect(),
            false => Ok(vec![step(&json, unit)?]),
        }
    };
    read().map_err(|fault: String| format!("{fault}: {}", EXPECTED[unit as usize]))
}

fn step(json: &str, unit: Unit) -> Result<Step, String> {
    if !json.starts_with('{') {
        return Err(format!("{} is no JSON object", text::clipped(json)));
    }
    let (mut step, mut names) = (Step::default(), Vec::new());
    for (name, value) in text::members(json) {
        let wrong = |wanted| format!("{name} takes {wanted}, not {}", text::clipped(value));
        let number = || value.parse().map_err(|_| wrong("a whole number from 0"));
        match (name.trim_matches('"'), unit) {
            ("at", _) => step.at = Some(number()?),
            ("to", _) => step.to = Some(number()?),
            ("delete" | "move", _) => step.count = number()?,
            ("insert", Unit::Letter) if value.starts_with('"') => {
                step.content = text::unquoted(value)
            }
            ("insert", Unit::Letter) => return Err(wrong("a text")),
            ("insert", Unit::Value) => step.content = format!("{value}\n"),
            ("insert_all", Unit::Value) => {
                step.content = values(value).ok_or_else(|| wrong("an array"))?
            }
            _ => return Err(format!("there is no {}", text::clipped(name))),
        }
        names.push(name.trim_matches('"'));
    }
    // Canonical JSON has them sorted.
    match names[..] {
        ["insert" | "insert_all"]
        | ["at", "insert" | "insert_all" | "delete"]
        | ["at", "delete", "insert" | "insert_all"]
        | ["at", "move", "to"] => Ok(step),
        _ => Err(format!("{} is none", text::clipped(json))),
    }
}

/// The content of a list with the values of this canonical JSON; none if that is no array.
fn values(json: &str) -> Option<String> {
    let lines = || text::items(json).flat_map(|value| [value, "\n"]).collect();
    json.starts_with('[').then(lines)
}

/// Carries out steps, one after the other.
pub fn operate<'a>(draft: &mut Draft<'a>, steps: &'a [Step], unit: Unit) -> Result<(), String> {
    for step in steps {
        let at = step.at.unwrap_or(draft.len);
        let end = u64::from(at.max(step.to.unwrap_or(0))) + u64::from(step.count);
        if end > u64::from(draft.len) {
            let units = ["code points", "values"][unit as usize];
            return Err(format!(
                "this reaches to position {end}, and there are {} {units} in the version that its \
                 context names: send the Kinfold-Context that came with what you changed",
                draft.len
            ));
        }
        match step.to {
            Some(to) => {
                let taken = draft.delete(at, step.count);
                draft.put_back(to, taken);
            }
            None => draft.replace(at, step.count, &step.content),
        }
    }
    Ok(())
}

/// Reads a whole copy as the content of a sequence.
pub fn copy(body: &[u8], unit: Unit) -> Result<String, String> {
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    match (unit, str::from_utf8(body)) {
        (Unit::Letter, Ok(text)) => Ok(text.to_owned()),
        (Unit::Letter, Err(error)) => Err(format!(
            "a text is UTF-8, and this is not at byte {}: save it as UTF-8",
            error.valid_up_to()
        )),
        (Unit::Value, _) => text::canonical(body)
            .and_then(|json| values(&json).ok_or_else(|| "this is none".to_owned()))
            .map_err(|fault| format!(r#"a list is a JSON array, like ["milk"]: {fault}"#)),
    }
}

/// Makes the changes that lead from the text that the client saw to its copy.
pub fn save_text<'a>(draft: &mut Draft<'a>, new: &'a str) {
    let (old, count) = (draft.shown(), |text| Unit::Letter.count(text));
    let (mut position, mut byte) = (0, 0);
    for hunk in diff::of_text(&old, new) {
        position += count(&new[byte..hunk.new.start]);
        byte = hunk.new.start;
        draft.replace(position, count(&old[hunk.old]), &new[hunk.new]);
    }
}

/// The same for a list. A value that is missing at one place and new at another has been moved.
pub fn save_list<'a>(draft: &mut Draft<'a>, new: &'a str) {
    let (old, count) = (draft.shown(), |values| Unit::Value.count(values));
    let hunks = diff::of_values(&old, new);
    let mut taken = BTreeMap::<&str, VecDeque<_>>::new();
    let (mut position, mut byte) = (0, 0);
    for Hunk { old: gone, .. } in &hunks {
        position += count(&old[byte..gone.start]);
        byte = gone.end;
        for value in old[gone.clone()].split_inclusive('\n') {
            let runs = draft.delete(position, 1);
            taken.entry(value).or_default().push_back(runs);
        }
    }
    (position, byte) = (0, 0);
    for Hunk { new: added, .. } in &hunks {
        position += count(&new[byte..added.start]);
        byte = added.end;
        for value in new[added.clone()].split_inclusive('\n') {
            match taken.get_mut(value).and_then(VecDeque::pop_front) {
                Some(runs) => draft.put_back(position, runs),
                None => draft.insert(position, value),
            }
            position += 1;
        }
    }
}
