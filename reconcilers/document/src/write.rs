//! The steps of one write: restore the client's version, change it, and join it with the current one.

use std::mem;

use kinfold_reconciler::Event;
use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::document::{Base, Details, Format, Report, Write, WriteError};

use crate::base::{Item, needs_missing_field, recover_values};
use crate::change::Change;
use crate::digests::{Retention, Values};
use crate::edit::{Editor, Failure};
use crate::history::{ClientCopy, Edit, RecordWriter};
use crate::options::{Options, Policy};
use crate::orphans::keep_conflict_values;
use crate::patch::Intent;
use crate::scope;
use crate::state::{State, Stored, parse_json};
use crate::tree::{Container, Entry, Key};
use crate::version::{SeenRemovals, Version};
use crate::view::{RuleFn, View};

/// The number of incarnations that restored copies of an item choose from, which makes equal ones unlikely.
const RESTORED_INCARNATIONS: u64 = 1 << 20;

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

fn hash_of_dot(event: &Event) -> u64 {
    hash(event.dot.counter, &event.dot.actor)
}

/// Returns the state in which a write to an absent item starts, unless it must not create the item.
fn empty_state(
    write: &Write,
    is_whole: bool,
    options: &Options,
    event: &Event,
) -> Result<State<'static>, WriteError> {
    let is_blind_patch_of_deleted =
        write.incarnation > 0 && write.base == Base::Current && !is_whole;
    if write.predates_deletion && !is_whole || options.delete_wins && is_blind_patch_of_deleted {
        return Err(WriteError::Deleted);
    }
    let missed_writes = match &write.base {
        Base::Read(unseen) => {
            unseen.iter().map(|span| span.last.saturating_sub(span.first) + 1).sum()
        }
        _ => 0,
    };
    // A copy that lacks more than the deletion would undo the edits before that.
    if write.base == Base::Lost || write.predates_deletion && missed_writes > 1 {
        return Err(WriteError::VersionTooOld);
    }
    let incarnation = match write.incarnation {
        // The client's copy restores the item. It must merge neither with another client's, which has the
        // same contents, nor with a new item.
        incarnation if write.predates_deletion => {
            incarnation.saturating_sub(1 + hash_of_dot(event) % RESTORED_INCARNATIONS).max(1)
        }
        incarnation => incarnation,
    };
    Ok(State { incarnation, ..State::default() })
}

/// Returns the tag of the positions that a write inserts, or `None` if they follow from the values.
fn insertion_tag(
    (write, details): (&Write, &Details),
    format: Format,
    event: &Event,
) -> Option<u32> {
    let tag = match format {
        Format::JsonPatch => Some(details.operation_id.unwrap_or_else(|| hash_of_dot(event))),
        // Without a context, a document says what the array is, and not what its client has added.
        _ if write.base == Base::Current => None,
        _ => details.operation_id,
    };
    tag.map(|tag| tag as u32)
}

/// Applies a write, and returns the new state.
pub fn apply(
    stored: Option<&[u8]>,
    request: (&Write, &Details),
    event: &Event,
    rule: Option<RuleFn>,
) -> Result<Report, Failure> {
    let (write, details) = request;
    let options = &Options::current().map_err(WriteError::Invalid)?;
    let body = parse_json(&write.body).map_err(WriteError::Invalid)?;
    let format = if write.format == Format::Patch { patch_format(&body)? } else { write.format };
    let is_whole = format == Format::Whole;
    if options.delete_wins && write.predates_deletion {
        return Err(WriteError::Deleted.into());
    }
    let size_hint = stored.map_or(body.len(), <[u8]>::len);
    let stored = stored.map(Stored::new).transpose().map_err(WriteError::Invalid)?;
    let mut state = match &stored {
        Some(stored) => stored.open(0)?,
        None => empty_state(write, is_whole, options, event)?,
    };
    let (mut tree, history) = (mem::take(&mut state.root), mem::take(&mut state.history));

    // Make `tree` the client's. `current` is the item's, if that differs.
    let (mut version, mut current, mut is_partial) = (Version::default(), None, false);
    let (incarnation, actors) = (state.incarnation, &state.actors);
    let mut item = Item { incarnation, actors, history: &history, tree: &mut tree };
    if stored.is_some()
        && let Some(restored) = item.restore(request, (format, &body))?
    {
        (version, is_partial) = (restored.version, restored.is_partial);
        current = Some(mem::replace(&mut tree, restored.tree));
    }
    let counters = Vec::from_iter(state.actors.iter().map(|actor| actor.last).enumerate());
    let stamp = state.begin_edit(event);
    let is_json_patch = format == Format::JsonPatch;
    let view = |version| View {
        options,
        rule,
        actors: &state.actors,
        version,
        is_json_patch,
        path: Vec::new(),
    };

    // A patch does not have the values that its client has left alone.
    let mut unsent = Values::default();
    if current.is_some() && !is_whole {
        unsent.want(&tree);
    }

    // Take out the part of the client's tree that the write concerns.
    let change = Change::parse(write, format, &body)?;
    let mut part = change.scope().extract(&mut tree, &mut view(&version));
    let has_digests = current.is_some() && recover_values(&mut part, &body, &view(&version))?;

    // Find the client's new document.
    let (sets_fields, is_relative) = (change.sets_fields(), change.is_relative());
    let old = if change.needs_old_document() { view(&version).json(&part)? } else { None };
    let can_increment = |path: &[String]| {
        let path = Vec::from_iter(path.iter().map(|token| (Key::Field(token.into()), 0)));
        write.is_strict || *options.policy(&path) == Policy::Sum
    };
    let patched = match change.apply(old.as_deref().unwrap_or("{}"), &can_increment) {
        // The operation might have succeeded with the value of a placeholder.
        Err(WriteError::Conflict(_)) if has_digests => Err(WriteError::VersionTooOld),
        result => result,
    }?;
    let copy = match patched {
        _ if !sets_fields => ClientCopy::Edited,
        Some(_) => ClientCopy::Rewritten,
        None => ClientCopy::Complete(counters),
    };
    let (new, intent) =
        patched.as_ref().map_or((&body, &Intent::None), |(new, intent)| (new, intent));
    if is_partial
        && !is_relative
        && let Some(current) = &mut current
    {
        let named =
            if format == Format::MergePatch { (&body[..], true) } else { (&new[..], false) };
        if needs_missing_field(&version, Some(&mut part), current, named) {
            return Err(WriteError::VersionTooOld.into());
        }
    }

    // Record the difference.
    let is_copy_complete = matches!(copy, ClientCopy::Complete(_));
    let everything = Version::default();
    let mut editor = Editor {
        view: view(&version),
        stamp,
        tag: insertion_tag(request, format, event),
        attempt_salt: details
            .operation_id
            .filter(|_| details.may_be_duplicate)
            .map(|id| (id >> 32) as u32),
        is_copy: false,
        has_digests,
        removals: SeenRemovals::new(&history, &version, &state.actors),
        record: RecordWriter::new(&Edit { stamp, copy }, Retention::of(rule)),
        new_actors: Vec::new(),
        kept_field: None,
        changes_sum: false,
    };
    editor.write(&mut part, new, intent)?;
    scope::put_back(&mut tree, part);
    editor.view = view(&everything);
    let report = Report {
        state: Vec::new(),
        kept_field: editor.kept_field.take(),
        // Creating an item without a context is idempotent.
        changes_sum: editor.changes_sum && (stored.is_some() || write.base != Base::Current),
        is_copy_complete,
    };
    if write.is_strict {
        let state = editor.view.json(&tree)?.unwrap_or_else(|| new.clone()).into_bytes();
        return Ok(Report { state, changes_sum: false, ..report });
    }

    // Join it with the current version. Only a write from an older one creates orphans.
    let may_need_values =
        current.is_some() || !history.is_compact() || !history.conflict_values.is_empty();
    if let Some(current) = current {
        let edited = mem::replace(&mut tree, current);
        let is_new = |entry: &Entry<'_>| entry.stamp.is_same_write(stamp);
        tree.join(edited, &|entry| !version.includes(entry), &is_new);
    }
    editor.enforce_limits(&mut tree, history.horizon)?;
    let mut actors = [&state.actors[..], &editor.new_actors].concat();
    let history = history.append(editor.record, &mut actors)?;
    let mut state = State { incarnation, clock: state.clock, actors, history, root: tree };
    if may_need_values {
        let sources = || stored.iter().map(|stored| stored.open(0)).collect();
        let missing = keep_conflict_values(&mut state, sources, Some((stamp, &body)))?;
        // The conflict would show only a part of the value that the client has changed.
        if missing.into_iter().any(|digest| unsent.wants(digest)) {
            return Err(WriteError::VersionTooOld.into());
        }
    }
    Ok(Report { state: state.encode(size_hint), ..report })
}
