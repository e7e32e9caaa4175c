//! Decides to which version of an item a write applies, or rejects it.

use kinfold_reconciler::document::{Base, Details, Format, Write, WriteError};
use kinfold_reconciler::json::text;

use crate::conflicts::is_expired_marker;
use crate::edit::Failure;
use crate::history::{ClientCopy, History};
use crate::state::{Actor, is_predecessor};
use crate::tree::{Container, Content, Key, Node, unquote};
use crate::version::{self, Version};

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

impl<'a> Item<'a, '_> {
    /// Returns the client's version and its tree, or `None` if the write applies to the current version.
    pub fn restore(
        &mut self,
        (write, details): (&Write, &Details),
        (format, body): (Format, &str),
    ) -> Result<Option<(Version, Node<'a>)>, Failure> {
        let (version, is_exact) = match self.knowledge(write, details)? {
            Knowledge::Exact(version) => (version, true),
            Knowledge::AtLeast(version) => (version, false),
        };
        // The deletion may have lost to a concurrent edit, and then the item is still the client's.
        let may_be_successor = self.incarnation > 0 || version.is_empty(self.actors);
        if write.predates_deletion && may_be_successor {
            return Err(WriteError::VersionTooOld.into());
        }
        if is_exact && version.is_current() {
            return Ok(None);
        }
        if is_exact && version.is_restorable(self.actors) {
            let records = self.history.records(self.actors.len())?;
            let tree = version.restore(self.tree, records, self.actors)?;
            // A client whose item has lost to a successor must not edit that.
            let is_replaced = |tree: &Node<'_>| {
                tree.entries.is_empty() && tree.children.iter().any(|(key, _)| is_predecessor(key))
            };
            let tree = tree.filter(|tree| !is_replaced(tree)).ok_or(WriteError::VersionTooOld)?;
            return Ok(Some((version, tree)));
        }
        let is_harmless = format == Format::MergePatch
            && !version.is_empty(self.actors)
            && !could_erase(&version, self.history.horizon, self.tree, body);
        if is_harmless { Ok(None) } else { Err(WriteError::VersionTooOld.into()) }
    }

    fn knowledge(&self, write: &Write, details: &Details) -> Result<Knowledge, Failure> {
        let (actors, listed) = (self.actors, Version::with_only(&details.seen, self.actors));
        let records = || self.history.records(actors.len());
        // The context that a PUT without one returns lists only that PUT, and later the client's saves. It
        // is complete however old the item is, whereas the node assumes that a client has seen old writes.
        let lists_only_edits = !details.is_truncated
            && !details.seen.is_empty()
            && version::are_edits(&details.seen, actors)
            && !listed.has_forgotten_writes(actors);
        let is_own_copy = lists_only_edits
            && !listed.is_current()
            && listed.first_copy(&records()?).is_some_and(|copy| *copy != ClientCopy::Edited);
        let (mut version, unseen) = match &write.base {
            Base::Current => return Ok(Knowledge::Exact(Version::default())),
            _ if is_own_copy => (listed, &[][..]),
            Base::Lost => return Ok(Knowledge::AtLeast(listed)),
            Base::Read(unseen) => (Version::without(unseen, actors), &unseen[..]),
        };
        // An import has no dot of its own, so any unseen write that is no edit could be the import.
        let may_lack_import =
            actors.iter().any(Actor::is_import) && !version::are_edits(unseen, actors);
        if version.is_current() && !may_lack_import {
            return Ok(Knowledge::Exact(version));
        }
        let records = records()?;
        let copy = version.first_copy(&records);
        if let Some(ClientCopy::Complete(counters)) = copy {
            version.add_writes(counters);
        } else if may_lack_import {
            version.remove_imports(actors);
            if copy != Some(&ClientCopy::Rewritten) {
                // The client has read an earlier plain value.
                return Ok(Knowledge::AtLeast(version));
            }
        }
        Ok(Knowledge::Exact(version))
    }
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
