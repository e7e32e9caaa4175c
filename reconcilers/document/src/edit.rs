//! Changes the tree of a client's version, so that it has the client's new document.
//!
//! Guarantees: only what differs, or what the write [names](Intent), gets a new entry. An entry that the
//! client has not seen stays, unless it is an older one that a sum or a text includes. Each removal is logged.

mod arrays;
mod cleanup;
mod new_elements;
mod pairing;
mod sets;
mod sums;

use std::borrow::Cow;
use std::cmp::Reverse;

use kinfold_reconciler::document::WriteError;
use kinfold_reconciler::json::text;
use kinfold_reconciler::varint::Fault;
use kinfold_reconciler::{Dot, VERSION_TOO_OLD};
use kinfold_sequence::embedded;

use crate::conflicts::is_settled;
use crate::digests::has_placeholder;
use crate::history::RecordWriter;
use crate::options::{self, ElementKey, Policy};
use crate::patch::Intent;
use crate::state::{Actor, invalid_state};
use crate::texts;
use crate::tree::{Container, Content, Entry, Key, Node, Stamp, unquote};
use crate::version::SeenRemovals;
use crate::view::{Candidate, Resolution, View};

/// The number of unseen entries that an edit of a sum or a text leaves in place, although its own entry includes
/// them. If its client then removes the value, they make that a conflict. Each is as large as the text.
const MAX_UNSEEN_ENTRIES: usize = 2;

/// Why an edit has failed.
pub struct Failure(pub WriteError);

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        Failure(match fault {
            // A text no longer has the characters that the client has read.
            VERSION_TOO_OLD => WriteError::VersionTooOld,
            _ => WriteError::Invalid(invalid_state(fault)),
        })
    }
}

impl From<WriteError> for Failure {
    fn from(error: WriteError) -> Self {
        Failure(error)
    }
}

type Outcome = Result<(), Failure>;

/// Who else reads and merges the result of an edit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// No other replica merges it, because the table is strict.
    StrictTable,
    /// Among others, nodes of release 0.8, which know neither the spelling of numbers nor moved slots.
    PreviousRelease,
    CurrentRelease,
}

/// One edit in progress.
pub struct Editor<'a, 'v> {
    pub view: View<'a, 'v>,
    pub stamp: Stamp,
    pub audience: Audience,
    /// Makes the positions of inserted elements unique. Without it, they follow from the values.
    pub tag: Option<u32>,
    /// More bits of the request's id, if another attempt may insert the same elements elsewhere.
    pub attempt_salt: Option<u32>,
    /// Whether the value takes the place of an old element. Its sums then start as plain numbers, which do
    /// not add up if another client writes the same copy.
    pub is_copy: bool,
    /// Whether the client's tree has digests, so that the new document may have their placeholders.
    pub has_digests: bool,
    pub removals: SeenRemovals<'a, 'v>,
    pub record: RecordWriter,
    /// The actors that the edit adds to those of the view.
    pub new_actors: Vec<Actor<'v>>,
    /// The first field whose policy has ignored the write.
    pub kept_field: Option<String>,
    pub changes_sum: bool,
}

/// The children of a node during an edit. New ones are sorted in at the end.
struct Children<'a, 'n> {
    node: &'n mut Node<'a>,
    added: Vec<(Key<'a>, Node<'a>)>,
}

impl<'a, 'n> Children<'a, 'n> {
    fn new(node: &'n mut Node<'a>) -> Self {
        Children { node, added: Vec::new() }
    }

    /// Returns a child, which it creates if needed. A new key must be requested only once.
    fn get(&mut self, key: &Key<'a>) -> &mut Node<'a> {
        match self.node.find(key) {
            Ok(index) => &mut self.node.children[index].1,
            Err(_) => &mut self.added.push_mut((key.clone(), Node::default())).1,
        }
    }

    fn finish(self) {
        self.node.add_children(self.added);
    }
}

fn is_unchanged(node: &Node<'_>, new: &str, intent: &Intent<'_>) -> bool {
    matches!(intent, Intent::None | Intent::Resolve)
        && matches!(node.sole_entry(), Some(Entry { content: Content::Json(old), .. }) if text::is_equal(old, new))
}

impl<'a> Editor<'a, '_> {
    fn enter<T>(&mut self, key: &Key<'a>, index: usize, edit: impl FnOnce(&mut Self) -> T) -> T {
        self.view.path.push((key.clone(), index));
        let result = edit(self);
        self.view.path.pop();
        result
    }

    fn add(&self, node: &mut Node<'a>, content: Content<'a>) {
        // Most registers have one entry, and a `Vec` would grow to four.
        node.entries.reserve_exact(1);
        node.entries.push(Entry { stamp: self.stamp, content });
    }

    fn log(&mut self, removed: Node<'_>) {
        self.record.add(self.view.path.iter().map(|(key, _)| key), removed);
    }

    /// Removes the selected entries of one register, but not of its children.
    fn remove_entries(&mut self, node: &mut Node<'a>, select: impl Fn(&Entry<'a>) -> bool) {
        let entries = node.entries.extract_if(.., |entry| select(entry)).collect();
        self.log(Node { entries, children: Vec::new() });
    }

    /// Removes all of a tree that the client has seen.
    fn remove(&mut self, node: &mut Node<'a>) {
        let removed = node.extract(&|entry| self.view.is_visible(entry));
        self.log(removed);
    }

    /// Like [`Self::remove`], but leaves an element at its position.
    fn remove_value(&mut self, node: &mut Node<'a>) {
        let positions = Vec::from_iter(node.entries.extract_if(.., |entry| entry.is_position()));
        self.remove(node);
        node.entries.extend(positions);
    }

    /// Returns the newest [`MAX_UNSEEN_ENTRIES`] of the selected entries that the client has not seen.
    fn newest_unseen(&self, node: &Node<'a>, select: impl Fn(&Entry<'a>) -> bool) -> Vec<Stamp> {
        let unseen =
            node.entries.iter().filter(|entry| select(entry) && !self.view.is_visible(entry));
        let mut stamps = Vec::from_iter(unseen.map(|entry| entry.stamp));
        stamps.sort_unstable_by_key(|stamp| Reverse(stamp.time));
        stamps.truncate(MAX_UNSEEN_ENTRIES);
        stamps
    }

    /// Rejects a write that would store a value of which only the digest is known.
    fn require_known(&self, new: &str) -> Outcome {
        let is_unknown = self.has_digests && has_placeholder(new);
        if is_unknown { Err(WriteError::VersionTooOld.into()) } else { Ok(()) }
    }

    fn unprocessable(&self, new: &str, expected: &str) -> Failure {
        let (pointer, new) = (options::pointer(&self.view.path), text::clipped(new));
        Failure(WriteError::Unprocessable(format!(
            "{pointer:?} is {new}, but its policy needs {expected}"
        )))
    }

    /// Gives a register the value `new`.
    pub fn write(&mut self, node: &mut Node<'a>, new: &'a str, intent: &Intent<'_>) -> Outcome {
        if is_unchanged(node, new, intent) {
            return Ok(());
        }
        node.unpack();
        let (policy, old) = (self.view.policy(), self.view.resolve(node)?);
        if let Some(container) = old.container()
            && Container::of(new) == Some(container)
            && *policy != Policy::Whole
        {
            if intent.resolves() {
                self.remove_losers(node, &old);
            }
            return self.write_children(node, container, new, intent);
        }
        // A merge patch takes a placeholder for a string, and so has dropped the value's other fields.
        if matches!(old.winner, Some(Candidate::Digest(digest)) if digest.is_container)
            && matches!(intent, Intent::Fields(_))
        {
            return Err(WriteError::VersionTooOld.into());
        }
        let old_json = self.view.json(node)?;
        let is_forced = match intent {
            Intent::Assign => true,
            Intent::Resolve => !is_settled(node, 0),
            _ => false,
        };
        if old_json.as_deref().is_some_and(|old| text::is_equal(old, new)) && !is_forced {
            return Ok(());
        }
        self.require_known(new)?;
        let is_old_unknown = matches!(old.winner, Some(Candidate::Digest(_)));
        let is_field = matches!(self.view.path.last(), Some((Key::Field(_), _)));
        if new == "null" && is_field && old_json.as_deref().is_none_or(|old| old == "null") {
            match intent.resolves() {
                true => self.remove_value(node),
                false => self.remove_entries(node, |entry| entry.content == Content::Removed),
            }
            node.entries.push(Entry::filler(self.stamp));
            return Ok(());
        }
        match (policy, old_json) {
            (Policy::Sum, _) => return self.write_sum(node, &old, new),
            (Policy::Text, Some(old_json))
                if old_json.starts_with('"')
                    && new.starts_with('"')
                    && old.ruling.is_none()
                    && (!is_old_unknown || self.converted_text(node, &old).is_some()) =>
            {
                return self.write_text(node, &old, new);
            }
            (Policy::Order(order), old_json) => {
                let rank = |json: &str| order.iter().position(|value| text::is_equal(value, json));
                if rank(new).is_none() {
                    return Err(self.unprocessable(new, &format!("one of {}", order.join(", "))));
                }
                if old_json.and_then(|json| rank(&json)) > rank(new) {
                    self.kept_field.get_or_insert_with(|| options::pointer(&self.view.path));
                    return Ok(());
                }
            }
            _ => {}
        }
        self.remove_value(node);
        self.create(node, new)
    }

    /// Adds the value `new` to a register in which the client sees none.
    fn create(&mut self, node: &mut Node<'a>, new: &'a str) -> Outcome {
        let policy = self.view.policy();
        match Container::of(new) {
            Some(_) if *policy == Policy::Whole => self.add(node, Content::Whole(new)),
            Some(container) if !self.can_stay_packed(new)? => {
                self.add(node, Content::Container(container));
                // Equal values that are created concurrently must get equal positions.
                let tag = self.tag.take();
                self.write_children(node, container, new, &Intent::None)?;
                self.tag = tag;
            }
            _ => self.add(node, Content::Json(new)),
        }
        Ok(())
    }

    /// Returns whether unpacking will give a new object or array the right children. It knows no policies, no
    /// keys other than `id`, and not which elements an earlier value had.
    fn can_stay_packed(&mut self, new: &str) -> Result<bool, Fault> {
        let has_policy = matches!(self.view.policy(), Policy::Set | Policy::Key(_) | Policy::Index)
            || self.view.options.has_policy_below(&self.view.path);
        if has_policy || ElementKey::may_differ_in(new) {
            return Ok(false);
        }
        let has_children = |entry: &Entry<'_>| {
            entry.packed().is_some() || matches!(entry.content, Content::Container(_))
        };
        Ok(!new.contains('[') || !self.removals.at(&self.view.path)?.iter().any(has_children))
    }

    fn write_children(
        &mut self,
        node: &mut Node<'a>,
        container: Container,
        new: &'a str,
        intent: &Intent<'_>,
    ) -> Outcome {
        match container {
            Container::Object => self.write_object(node, new, intent),
            Container::Array if *self.view.policy() == Policy::Set => {
                self.write_set(node, new, intent)
            }
            Container::Array => self.write_list(node, new, intent),
        }
    }

    fn write_object(&mut self, node: &mut Node<'a>, new: &'a str, intent: &Intent<'_>) -> Outcome {
        let mut fields = text::members(new).map(|(name, json)| (unquote(name), json)).peekable();
        let (mut children, mut next) = (Children::new(node), 0);
        loop {
            let old = match children.node.children.get(next) {
                Some((Key::Field(name), _)) => Some(name),
                _ => None,
            };
            let is_old_first = |name: &Cow<'_, str>| old.is_some_and(|old| old < name);
            if let Some((name, json)) = fields.next_if(|(name, _)| !is_old_first(name)) {
                let (is_old, intent) = (old == Some(&name), intent.of_field(&name));
                let key = Key::Field(name);
                let child =
                    if is_old { &mut children.node.children[next].1 } else { children.get(&key) };
                next += usize::from(is_old);
                if !is_unchanged(child, json, intent) {
                    self.enter(&key, 0, |editor| editor.write(child, json, intent))?;
                }
                continue;
            }
            let Some(name) = old else { break };
            let resolves = intent.of_field(name).resolves();
            let (key, child) = &mut children.node.children[next];
            next += 1;
            let is_present = self.view.is_present(child);
            if is_present || resolves && (child.has_value() || child.has_change()) {
                self.enter(key, 0, |editor| editor.remove(child));
                self.add(child, Content::Removed);
            }
        }
        children.finish();
        Ok(())
    }

    /// Returns the text into which a concurrent edit has converted the client's string, if there is one.
    fn converted_text(&self, node: &Node<'a>, old: &Resolution<'a>) -> Option<Candidate<'a>> {
        let Stamp { actor, counter, .. } = oldest_of(&self.view, node, old.winner)?.stamp;
        let text = Candidate::Text(Some((actor, counter)));
        node.entries.iter().any(|entry| self.view.candidate(entry) == Some(text)).then_some(text)
    }

    fn write_text(&mut self, node: &mut Node<'a>, old: &Resolution<'a>, new: &str) -> Outcome {
        let (actors, mut text, mut converted) = (self.view.actors, old.winner, None);
        match (old.winner, oldest_of(&self.view, node, old.winner)) {
            (Some(Candidate::Json(json)), Some(entry)) => {
                let state = texts::from_string(&unquote(json), entry.stamp, actors)?;
                text = Some(Candidate::Text(texts::seed_of(&state, actors)));
                converted = Some(state.into());
            }
            (Some(Candidate::Digest(_)), _) => text = self.converted_text(node, old),
            _ => {}
        }
        // The new state includes the concurrent edits of the same text.
        let is_converted = !matches!(old.winner, Some(Candidate::Text(_)));
        let is_included = |entry: &Entry<'a>| {
            self.view.candidate(entry) == text && !(is_converted && self.view.is_visible(entry))
        };
        let state = texts::join(node.entries.iter().filter(|entry| is_included(entry)), converted)?;
        let dot = Dot { actor: actors[self.stamp.actor].id.to_vec(), counter: self.stamp.counter };
        let unseen = self.view.version.unseen(actors);
        let state = embedded::save_text(state.as_deref(), &unquote(new), &unseen, &dot)?;
        let kept = self.newest_unseen(node, is_included);
        let included =
            node.entries.extract_if(.., |entry| is_included(entry) && !kept.contains(&entry.stamp));
        let entries =
            included.map(|entry| Entry { content: Content::Text(Cow::default()), ..entry });
        self.log(Node { entries: entries.collect(), children: Vec::new() });
        self.remove_value(node);
        self.add(node, Content::Text(state.into()));
        Ok(())
    }
}

/// Returns the first entry that was written with this value.
fn oldest_of<'n, 'a>(
    view: &View<'a, '_>,
    node: &'n Node<'a>,
    candidate: Option<Candidate<'a>>,
) -> Option<&'n Entry<'a>> {
    let entries = node.entries.iter().filter(|entry| view.candidate(entry) == candidate);
    entries.min_by_key(|entry| {
        (entry.stamp.time, entry.stamp.counter, view.actors[entry.stamp.actor].key())
    })
}
