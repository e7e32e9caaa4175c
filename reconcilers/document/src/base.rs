//! Decides to which version of an item a write applies, or rejects it.

use kinfold_reconciler::document::{Base, Details, Write, WriteError};
use kinfold_reconciler::json::text;

use crate::change::Change;
use crate::conflicts::is_expired_marker;
use crate::digests::{self, Values};
use crate::edit::Failure;
use crate::history::{ClientCopy, History, LogReader, UNKNOWN_TIME};
use crate::state::Actor;
use crate::tree::{Container, Content, Entry, Key, Node, unquote};
use crate::version::{self, Version};
use crate::view::View;

/// The parts of a stored state.
pub struct Item<'a, 'i> {
    pub incarnation: u64,
    pub actors: &'i [Actor<'i>],
    pub history: &'a History<'a>,
    pub tree: &'i mut Node<'a>,
}

/// What a write's context says about the client's version.
enum Knowledge {
    Exact(Version),

    /// The client may have seen more.
    AtLeast(Version),
}

/// A version before the current one.
pub struct Restored<'a> {
    pub version: Version,
    pub tree: Node<'a>,
}

impl<'a> Item<'a, '_> {
    /// Returns the client's version, or `None` if the write applies to the current version. Fails if that
    /// version is of an earlier item, or if the log no longer restores it.
    pub fn restore(
        &mut self,
        (write, details): (&Write, &Details),
        change: &Change<'_>,
    ) -> Result<Option<Restored<'a>>, Failure> {
        if write.base == Base::Current {
            return Ok(None);
        }
        // An edit of the current version does not decode the log, and any other decodes it once.
        let mut log = None;
        let knowledge = self.knowledge(write, details, &mut log)?;
        let (Knowledge::Exact(version) | Knowledge::AtLeast(version)) = &knowledge;
        // The deletion may have lost to a concurrent edit, and then the item is still the client's.
        let may_be_successor = self.incarnation > 0 || version.is_empty(self.actors);
        if write.predates_deletion && may_be_successor {
            return Err(WriteError::VersionTooOld.into());
        }
        match knowledge {
            Knowledge::Exact(version) if version.is_current() => Ok(None),
            Knowledge::Exact(version) if version.is_restorable(self.actors) => {
                let tree = version.restore(self.tree, self.log(&mut log)?, self.actors)?;
                // The tree has no root if the client has only ever patched the item without reading it, or
                // if its item has lost to a newer one with the same key.
                let is_document =
                    |tree: &Node<'_>| !tree.entries.is_empty() || version.is_empty(self.actors);
                let tree = tree.filter(is_document).ok_or(WriteError::VersionTooOld)?;
                Ok(Some(Restored { version, tree }))
            }
            Knowledge::Exact(version) | Knowledge::AtLeast(version) => {
                let is_harmless = change.merge_patch().is_some_and(|patch| {
                    !version.is_empty(self.actors)
                        && !could_erase(&version, self.history.horizon, self.tree, patch)
                });
                if is_harmless { Ok(None) } else { Err(WriteError::VersionTooOld.into()) }
            }
        }
    }

    /// Returns the log, which it decodes into `cache` on the first call.
    fn log<'c>(&self, cache: &'c mut Option<LogReader<'a>>) -> Result<&'c LogReader<'a>, Failure> {
        Ok(match cache {
            Some(log) => log,
            None => cache.insert(self.history.open(self.actors)?),
        })
    }

    /// Works out which writes the client of a write with a context has seen.
    fn knowledge(
        &self,
        write: &Write,
        details: &Details,
        log: &mut Option<LogReader<'a>>,
    ) -> Result<Knowledge, Failure> {
        let (actors, listed) = (self.actors, Version::with_only(&details.seen, self.actors));
        // The context for a retried PUT without one lists only that PUT, and later the client's saves. It
        // is complete however old the item is, whereas the node assumes that a client has seen old writes.
        let lists_only_edits = !details.is_truncated
            && !details.seen.is_empty()
            && version::are_edits(&details.seen, actors)
            && !listed.has_forgotten_writes(actors);
        let is_own_copy = lists_only_edits
            && !listed.is_current()
            && listed.first_copy(self.log(log)?).is_some_and(|copy| *copy != ClientCopy::Edited);
        let (mut version, unseen) = match &write.base {
            _ if is_own_copy => (listed, &[][..]),
            Base::Read(unseen) => (Version::without(unseen, actors), &unseen[..]),
            _ => return Ok(Knowledge::AtLeast(listed)),
        };
        // An import has no dot of its own, so any unseen write that is no edit could be the import.
        let may_lack_import =
            actors.iter().any(Actor::is_import) && !version::are_edits(unseen, actors);
        if version.is_current() && !may_lack_import {
            return Ok(Knowledge::Exact(version));
        }
        Ok(match version.first_copy(self.log(log)?) {
            Some(ClientCopy::Complete(counters)) => {
                version.add_writes(counters);
                Knowledge::Exact(version)
            }
            // The client has read an earlier plain value.
            _ if may_lack_import => {
                version.remove_imports(actors);
                Knowledge::AtLeast(version)
            }
            Some(ClientCopy::Rewritten) if is_own_copy => Knowledge::AtLeast(version),
            _ => Knowledge::Exact(version),
        })
    }
}

/// Replaces the digests of a client's tree by their values, as far as the request's `body` or the table's
/// options have them. Returns whether any remain. Fails if the log has not kept enough to say what the client has read.
pub fn recover_values<'a>(
    tree: &mut Node<'a>,
    body: &'a str,
    view: &View<'a, 'a>,
) -> Result<bool, WriteError> {
    let mut values = Values::default();
    values.want(tree);
    if !values.is_empty() {
        values.search(body);
        view.options.ordered_values().for_each(|json| values.search(json));
        values.recover(tree);
    }
    if is_ambiguous(tree, view) {
        Err(WriteError::VersionTooOld)
    } else {
        Ok(values.missing().next().is_some())
    }
}

/// Returns whether the value of a register depends on a time or a value that the log has not kept.
fn is_ambiguous<'a>(node: &Node<'a>, view: &View<'a, '_>) -> bool {
    let values = || node.entries.iter().filter(|entry| entry.is_value() && view.is_visible(entry));
    // Equal containers merge, and so do sums.
    let merges = |one: &Entry<'_>, other: &Entry<'_>| match (&one.content, &other.content) {
        (Content::Sum(_), Content::Sum(_)) => true,
        (one, other) => matches!(one, Content::Container(_)) && one == other,
    };
    let is_undecided = |one: &Entry<'_>, other: &Entry<'_>| {
        // Of two values with equal times, the smaller wins.
        let is_tied = one.is_digest() && one.stamp.time == other.stamp.time;
        let needs_rule = view.rule.is_some() && digests::has_digest(node);
        !one.stamp.is_same_write(other.stamp)
            && !other.is_filler()
            && !merges(one, other)
            && (one.stamp.time == UNKNOWN_TIME || is_tied || needs_rule)
    };
    let has_rivals = node.entries.len() > 1;
    has_rivals && values().any(|one| values().any(|other| is_undecided(one, other)))
        // A set is sorted by value, even if some of it was written as a list.
        || view.is_set(node) && digests::has_digest(node)
        || node.children.iter().any(|(_, child)| is_ambiguous(child, view))
}

/// Returns whether a merge patch of `node` could undo a change that its client has not seen.
fn could_erase<'a>(version: &Version, horizon: u64, node: &mut Node<'a>, patch: &str) -> bool {
    let is_object = |content: &Content<'_>| match content {
        Content::Json(json) => Container::of(json) == Some(Container::Object),
        content => *content == Content::Container(Container::Object),
    };
    if Container::of(patch) == Some(Container::Object)
        && !node.entries.is_empty()
        && node.entries.iter().all(|entry| is_object(&entry.content))
    {
        node.unpack();
        let may_have_missed_removal = node.children.iter().any(|(_, child)| {
            is_expired_marker(child, horizon)
                && child.entries.iter().any(|it| !version.has_seen(it.stamp))
        });
        return text::members(patch).any(|(name, value)| {
            match node.find(&Key::Field(unquote(name))) {
                Ok(index) => could_erase(version, horizon, &mut node.children[index].1, value),
                Err(_) => may_have_missed_removal && value != "null",
            }
        });
    }
    let mut has_unseen_entry = false;
    node.for_each(&mut |entry| has_unseen_entry |= !version.has_seen(entry.stamp));
    // The removal of an element leaves no trace, so the patch could bring one back, unless a single write
    // accounts for the whole value.
    let is_one_write =
        node.sole_entry().is_some_and(|it| !matches!(it.content, Content::Container(_)));
    let could_hide_removal = Container::of(patch).is_some() && !is_one_write;
    has_unseen_entry || could_hide_removal
}
