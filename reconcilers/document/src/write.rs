//! The steps of one write: restore the client's version, change it, and join it with the current one.
//!
//! A write gets [`WriteError::VersionTooOld`] if a new read would let it succeed:
//!
//! | cause | found by |
//! | --- | --- |
//! | Its version is of an item that was deleted | [`Request::empty_state`], [`Item::restore`] |
//! | The log no longer restores its version | [`Item::restore`] |
//! | It needs a value of which the log has only a [digest](crate::digests) | the step that needs the value |
//! | It would add a conflict beyond the [limit](crate::limits) | [`Request::check_losers`] |

use std::mem;

use kinfold_reconciler::Event;
use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::document::{Base, Details, Report, Write, WriteError};
use kinfold_reconciler::json::text;

use crate::base::{Item, Restored, recover_values};
use crate::change::{Change, has_all_fields};
use crate::digests::{Retention, Values};
use crate::edit::{Audience, Editor, Failure};
use crate::history::{ClientCopy, Edit, History, RecordWriter};
use crate::limits::Losers;
use crate::options::{Options, Policy};
use crate::orphans::keep_conflict_values;
use crate::patch::{Intent, Patched};
use crate::scope;
use crate::state::{Actor, State, Stored, parse_json};
use crate::tree::{Entry, Key, Node, Stamp};
use crate::version::{SeenRemovals, Version};
use crate::view::{RuleFn, View};

/// The number of incarnations that restored copies of an item choose from, which makes equal ones unlikely.
const RESTORED_INCARNATIONS: u64 = 1 << 20;
/// The format version of release 0.8.
const PREVIOUS_FORMAT_VERSION: u32 = 10;

/// All that stays the same during a write.
struct Request<'r> {
    write: &'r Write,
    details: &'r Details,
    event: &'r Event,
    options: &'r Options,
    rule: Option<RuleFn>,
    audience: Audience,
    body: &'r str,
    change: Change<'r>,
    /// `None` if the item is absent.
    stored: Option<&'r Stored<'r>>,
    /// About the size of the new state.
    size_hint: usize,
}

/// Applies a write, and returns the new state.
pub fn apply(
    stored: Option<&[u8]>,
    (write, details): (&Write, &Details),
    event: &Event,
    rule: Option<RuleFn>,
) -> Result<Report, Failure> {
    let options = &Options::current().map_err(WriteError::Invalid)?;
    let audience = match details.format_version {
        _ if write.is_strict => Audience::StrictTable,
        PREVIOUS_FORMAT_VERSION => Audience::PreviousRelease,
        _ => Audience::CurrentRelease,
    };
    let body = parse_json(&write.body).map_err(WriteError::Invalid)?;
    let body =
        &*if audience == Audience::PreviousRelease { text::normalized(&body) } else { body.into() };
    let change = Change::parse(write.format, body)?;
    if options.delete_wins && write.predates_deletion {
        return Err(WriteError::Deleted.into());
    }
    let size_hint = stored.map_or(body.len(), <[u8]>::len);
    let stored = stored.map(Stored::new).transpose().map_err(WriteError::Invalid)?;
    let stored = stored.as_ref();
    let request =
        Request { write, details, event, options, rule, audience, body, change, stored, size_hint };

    let mut state = match stored {
        Some(stored) => stored.open(0)?,
        None => request.empty_state()?,
    };
    let history = &mem::take(&mut state.history);
    let (incarnation, actors, tree) = (state.incarnation, &state.actors, &mut state.root);
    let mut item = Item { incarnation, actors, history, tree };
    let restored = stored.and_then(|_| item.restore((write, details), &request.change).transpose());
    request.edit(state, history, restored.transpose()?)
}

impl<'r> Request<'r> {
    fn view<'a, 'v>(&'v self, actors: &'v [Actor<'v>], version: &'v Version) -> View<'a, 'v> {
        let (options, rule, path) = (self.options, self.rule, Vec::new());
        let is_json_patch = matches!(self.change, Change::JsonPatch(_));
        View { options, rule, actors, version, is_json_patch, path }
    }

    fn hash_of_dot(&self) -> u64 {
        hash(self.event.dot.counter, &self.event.dot.actor)
    }

    fn is_put_without_context(&self) -> bool {
        !self.change.is_patch() && self.write.base == Base::Current && !self.write.is_strict
    }

    /// Returns the state in which a write to an absent item starts, unless it must not create the item.
    fn empty_state(&self) -> Result<State<'static>, WriteError> {
        let Write { base, incarnation, predates_deletion, .. } = self.write;
        let missed_writes = match base {
            Base::Lost if !(*predates_deletion && self.change.is_patch()) => {
                return Err(WriteError::VersionTooOld);
            }
            _ if !predates_deletion => {
                return Ok(State { incarnation: *incarnation, ..State::default() });
            }
            Base::Read(unseen) => {
                unseen.iter().map(|span| span.last.saturating_sub(span.first) + 1).sum()
            }
            _ => 0,
        };
        if self.change.is_patch() {
            return Err(WriteError::Deleted);
        }
        // A copy that lacks more than the deletion would undo the edits before that.
        if missed_writes > 1 {
            return Err(WriteError::VersionTooOld);
        }
        // The client's copy restores the item. It must merge neither with another client's, which has the
        // same contents, nor with a new item.
        let offset = 1 + self.hash_of_dot() % RESTORED_INCARNATIONS;
        Ok(State { incarnation: incarnation.saturating_sub(offset).max(1), ..State::default() })
    }

    /// Changes the client's version, which is `restored` unless it is the current one, and stores the result.
    fn edit<'a>(
        &'a self,
        mut state: State<'a>,
        history: &'a History<'a>,
        restored: Option<Restored<'a>>,
    ) -> Result<Report, Failure> {
        let (version, mut tree, current) = match restored {
            Some(Restored { version, tree }) => (version, tree, Some(mem::take(&mut state.root))),
            None => (Version::default(), mem::take(&mut state.root), None),
        };
        let (is_stale, copy) = (current.is_some(), self.client_copy(&state));
        let stamp = state.begin_edit(self.event);
        let mut view = self.view(&state.actors, &version);
        // A patch does not have the values that its client has left alone.
        let mut unsent = Values::default();
        if is_stale && self.change.is_patch() {
            unsent.want(&tree);
        }

        // Find the client's new document, as far as the write concerns it.
        let mut part = self.change.scope().extract(&mut tree, &mut view);
        let has_digests = is_stale && recover_values(&mut part, self.body, &view)?;
        let needs_old = self.change.is_patch() || self.is_put_without_context();
        let old = if needs_old { view.json(&part)? } else { None };
        let old = old.as_deref().unwrap_or("{}");
        let patched = self.patch(old, has_digests)?;
        let (new, intent) =
            patched.as_ref().map_or((self.body, &Intent::None), |it| (&it.0, &it.1));

        // Record the difference.
        let mut editor = self.editor(view, history, Edit { stamp, copy }, has_digests);
        editor.write(&mut part, new, intent)?;
        scope::put_back(&mut tree, part);
        let report = Report {
            state: Vec::new(),
            kept_field: editor.kept_field.take(),
            changes_sum: editor.changes_sum,
            is_copy_complete: self.is_put_without_context() && has_all_fields(old, new),
        };
        let everything = Version::default();
        editor.view.version = &everything;
        if self.write.is_strict {
            let json = editor.view.json(&tree)?.unwrap_or_else(|| new.to_owned());
            return Ok(Report { state: json.into_bytes(), ..report });
        }

        // Join it with the current version.
        if let Some(current) = current {
            let edited = mem::replace(&mut tree, current);
            let is_new = |entry: &Entry<'_>| entry.stamp.is_same_write(stamp);
            tree.join(edited, &|entry| !version.includes(entry), &is_new);
            self.check_losers(&mut editor.view, &tree)?;
        }
        editor.clean_up(&mut tree, history.horizon)?;
        let mut actors = [&state.actors[..], &editor.new_actors].concat();
        let log = history.append(editor.record, &mut actors)?;
        let mut state = State { actors, history: log, root: tree, ..state };
        // Only a write from an older version creates orphans.
        if is_stale || !history.is_compact() || !history.conflict_values.is_empty() {
            self.complete_orphans(&mut state, stamp, &unsent)?;
        }
        Ok(Report { state: state.encode(self.size_hint), ..report })
    }

    /// Returns what the client has after the write, apart from the writes in its context.
    fn client_copy(&self, state: &State<'_>) -> ClientCopy {
        let counters = state.actors.iter().map(|actor| actor.last).enumerate();
        match self.is_put_without_context() {
            true => ClientCopy::Complete(counters.collect()),
            false => ClientCopy::Edited,
        }
    }

    /// Returns the client's new document, or `None` if that is the body.
    fn patch<'a>(
        &'a self,
        old: &'a str,
        has_digests: bool,
    ) -> Result<Option<Patched<'a>>, Failure> {
        let can_increment = |path: &[String]| {
            let path = Vec::from_iter(path.iter().map(|token| (Key::Field(token.into()), 0)));
            self.write.is_strict || *self.options.policy(&path) == Policy::Sum
        };
        self.change.apply(old, &can_increment).map_err(|error| match error {
            // The operation might have succeeded with the value of a placeholder.
            WriteError::Conflict(_) if has_digests => WriteError::VersionTooOld.into(),
            error => error.into(),
        })
    }

    fn editor<'a, 'v>(
        &self,
        view: View<'a, 'v>,
        history: &'a History<'a>,
        edit: Edit,
        has_digests: bool,
    ) -> Editor<'a, 'v> {
        let Details { operation_id, may_be_duplicate, .. } = *self.details;
        let tag = match self.change {
            Change::JsonPatch(_) => Some(operation_id.unwrap_or_else(|| self.hash_of_dot())),
            // Without a context, a document says what the array is, and not what its client has added.
            _ if self.write.base == Base::Current => None,
            _ => operation_id,
        };
        Editor {
            removals: SeenRemovals::new(history, view.version, view.actors),
            view,
            stamp: edit.stamp,
            audience: self.audience,
            tag: tag.map(|tag| tag as u32),
            attempt_salt: operation_id.filter(|_| may_be_duplicate).map(|id| (id >> 32) as u32),
            is_copy: false,
            has_digests,
            record: RecordWriter::new(&edit, Retention::of(self.rule)),
            new_actors: Vec::new(),
            kept_field: None,
            changes_sum: false,
        }
    }

    /// Fails if the write has added to losing values that are beyond their limit.
    fn check_losers<'a>(&'a self, view: &mut View<'a, '_>, tree: &Node<'a>) -> Result<(), Failure> {
        let losers = Losers::of(view, tree)?;
        if let Some(stored) = self.stored.filter(|_| losers.exceed_limit())
            && losers.exceed(Losers::of(view, &stored.open(0)?.root)?)
        {
            return Err(WriteError::VersionTooOld.into());
        }
        Ok(())
    }

    /// Keeps the values that the new state's conflicts show. Fails if one of them is `unsent` and unknown, so
    /// that a conflict would show only a part of the value that the client has changed.
    fn complete_orphans(
        &self,
        state: &mut State<'_>,
        stamp: Stamp,
        unsent: &Values<'_>,
    ) -> Result<(), Failure> {
        let sources = || self.stored.iter().map(|stored| stored.open(0)).collect();
        let missing = keep_conflict_values(state, sources, Some((stamp, self.body)))?;
        match missing.into_iter().any(|digest| unsent.wants(digest)) {
            true => Err(WriteError::VersionTooOld.into()),
            false => Ok(()),
        }
    }
}
