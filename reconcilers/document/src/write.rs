//! The steps of one write: restore the client's version, change it, and join it with the current one.

use std::mem;

use kinfold_reconciler::Event;
use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::document::{Base, Format, Write, WriteError};

use crate::edit::{Editor, Failure};
use crate::history::{ClientCopy, RecordWriter};
use crate::options::Options;
use crate::patch::{self, Intent};
use crate::state::{State, Stored, parse_json};
use crate::tree::Container;
use crate::version::Version;
use crate::view::{RuleFn, View};

impl From<WriteError> for Failure {
    fn from(error: WriteError) -> Self {
        Failure(error)
    }
}

/// Returns the format of a body that is a patch of either kind.
fn patch_format(body: &str) -> Result<Format, WriteError> {
    match Container::of(body) {
        Some(Container::Object) => Ok(Format::MergePatch),
        Some(Container::Array) => Ok(Format::JsonPatch),
        None => Err(WriteError::Invalid(
            r#"an operation is a merge patch, like {"name":"Ada"}, or a JSON Patch, like [{"op":"remove","path":"/name"}]"#.into(),
        )),
    }
}

/// Applies a write, and returns the new state.
pub fn apply(
    stored: Option<&[u8]>,
    write: &Write,
    event: &Event,
    rule: Option<RuleFn>,
) -> Result<Vec<u8>, Failure> {
    let options = &Options::current().map_err(WriteError::Invalid)?;
    let body = parse_json(&write.body).map_err(WriteError::Invalid)?;
    let format = if write.format == Format::Patch { patch_format(&body)? } else { write.format };
    let is_whole = format == Format::Whole;
    let is_blind_patch_of_deleted =
        stored.is_none() && write.incarnation > 0 && write.base == Base::Current && !is_whole;
    if options.delete_wins && (write.predates_deletion || is_blind_patch_of_deleted) {
        return Err(WriteError::Deleted.into());
    }
    let size_hint = stored.map_or(body.len(), <[u8]>::len);
    let stored = stored.map(Stored::new).transpose().map_err(WriteError::Invalid)?;
    let incarnation = if options.delete_wins { write.incarnation } else { 0 };
    let mut state = match &stored {
        Some(stored) => stored.open(0).map_err(WriteError::Invalid)?,
        None => State { incarnation, ..State::default() },
    };
    let (mut tree, history) = (mem::take(&mut state.root), mem::take(&mut state.history));

    // The current tree, if it is not the client's.
    let (mut version, mut current) = (Version::default(), None);
    let has_version = match &write.base {
        Base::Read(_) if write.predates_deletion && !is_whole => false,
        Base::Read(unseen) if !unseen.is_empty() => {
            let records = history.records(state.actors.len())?;
            let restored = Version::new(unseen, &state.actors, &records);
            if let Some(restored) = &restored {
                let client_tree = restored.restore(&tree, records)?;
                current = Some(mem::replace(&mut tree, client_tree));
            }
            restored.map(|restored| version = restored).is_some()
        }
        base => *base != Base::Lost,
    };
    if !has_version && format != Format::MergePatch {
        return Err(WriteError::VersionTooOld.into());
    }

    let view = |version| View { options, rule, version, path: Vec::new() };
    let sets_fields = is_whole && write.base == Base::Current && !write.is_strict;
    let old = if is_whole && !sets_fields { None } else { view(&version).json(&tree)? };
    let (old, mut copy) = (old.as_deref().unwrap_or("{}"), ClientCopy::Edited);
    let patched = match format {
        Format::MergePatch => Some(patch::merge_patch(old, &body)),
        Format::JsonPatch => Some(patch::json_patch(old, &body)?),
        _ if !sets_fields => None,
        _ if patch::has_all_fields(old, &body) => {
            copy = ClientCopy::Complete(
                state.actors.iter().map(|actor| actor.last).enumerate().collect(),
            );
            None
        }
        _ => {
            copy = ClientCopy::Rewritten;
            Some(patch::set_fields(old, &body))
        }
    };
    let (new, intent) =
        patched.as_ref().map_or((&body, &Intent::None), |(new, intent)| (new, intent));

    let stamp = state.begin_edit(event);
    let tag = (format == Format::JsonPatch).then(|| hash(stamp.counter, &event.dot.actor) as u32);
    let (record, everything) = (RecordWriter::new(stamp, &copy), Version::default());
    let mut editor = Editor { view: view(&version), actors: &state.actors, stamp, tag, record };
    editor.write(&mut tree, new, intent)?;
    editor.view = view(&everything);
    if write.is_strict {
        return Ok(editor.view.json(&tree)?.unwrap_or_else(|| new.clone()).into_bytes());
    }
    if let Some(current) = current {
        let edited = mem::replace(&mut tree, current);
        tree.join(edited, &|entry| !version.includes(entry), &|entry| entry.stamp == stamp);
    }
    editor.enforce_limits(&mut tree, history.horizon)?;
    let history = history.append(editor.record, &mut state.actors)?;
    Ok(State { root: tree, history, ..state }.encode(size_hint))
}
