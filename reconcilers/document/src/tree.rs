//! A document as a tree of multi-value registers.
//!
//! An object or array that one edit wrote stays *packed* in one entry until something inside it
//! changes. Unpacking is deterministic, so a packed tree and its unpacked form are the same state.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::mem;

use kinfold_reconciler::json::text;
use kinfold_sequence::embedded::entry_id;

use crate::digests::Digest;
use crate::elements::position_of;
use crate::position::{self, Gap, Position};
use crate::sum::Sum;

/// The number of new children up to which moving the others for each is cheaper than sorting all.
const MAX_INSERTIONS: usize = 16;

/// The time and the dot of an edit. `actor` indexes the state's actors.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Stamp {
    pub time: u64,
    pub actor: usize,
    pub counter: u64,
}

impl Stamp {
    /// Returns whether two stamps have the same dot. An entry may have an earlier time than its edit.
    pub fn is_same_write(self, other: Stamp) -> bool {
        (self.actor, self.counter) == (other.actor, other.counter)
    }
}

/// What identifies a child among its siblings.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Key<'a> {
    /// An object's field.
    Field(Cow<'a, str>),
    /// An array element with this key, such as its `id`. Its position is an entry, so that it can move. A
    /// key that is used again has a [generation](Key::of_generation).
    Id(Cow<'a, str>),
    /// Any other array element, with its first position. After a move, its position is an entry.
    Slot(Position),
    /// A member of a set.
    Member(&'a str),
}

/// The two kinds of values that have children.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Container {
    Object,
    Array,
}

impl Container {
    /// Returns the kind of a JSON value, or `None` for a scalar.
    pub fn of(json: &str) -> Option<Container> {
        match json.as_bytes().first() {
            Some(b'{') => Some(Container::Object),
            Some(b'[') => Some(Container::Array),
            _ => None,
        }
    }
}

/// Precedes the generation in a [`Key::Id`]. No canonical JSON contains it.
pub const GENERATION_SEPARATOR: char = '\n';

impl<'a> Key<'a> {
    /// Returns the key of an element whose id has belonged to `generation` earlier ones.
    pub fn of_generation(id: Cow<'a, str>, generation: u32) -> Self {
        Key::Id(match generation {
            0 => id,
            _ => format!("{id}{GENERATION_SEPARATOR}{generation}").into(),
        })
    }

    /// Returns the kind of value that has such children.
    pub fn container(&self) -> Container {
        if matches!(self, Key::Field(_)) { Container::Object } else { Container::Array }
    }

    pub fn is_element(&self) -> bool {
        self.container() == Container::Array
    }

    pub fn slot(&self) -> Option<&Position> {
        if let Key::Slot(position) = self { Some(position) } else { None }
    }
}

/// What an edit has written to a register.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content<'a> {
    /// A scalar, or a packed object or array.
    Json(&'a str),
    /// A value that is never unpacked.
    Whole(&'a str),
    /// The register holds its children of this kind. Without such an entry, they are *orphans*: changes
    /// inside a value that a concurrent edit has removed.
    Container(Container),
    Position(Position),
    /// The value was removed. This only serves to report a concurrent change as a conflict.
    Removed,
    Sum(Box<Sum>),
    /// A state of the type `text`. It is empty in the log, if a later state includes it.
    Text(Cow<'a, [u8]>),
    /// A value that the log has not kept. It occurs only there, and in a restored version.
    Digest(Digest),
}

/// One value of a register.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry<'a> {
    pub stamp: Stamp,
    pub content: Content<'a>,
}

impl<'a> Entry<'a> {
    /// Creates a null that replaces nothing, as a typed model writes for a missing field. Its time is 0,
    /// so it loses to any concurrent value.
    pub fn filler(stamp: Stamp) -> Self {
        Entry { stamp: Stamp { time: 0, ..stamp }, content: Content::Json("null") }
    }

    pub fn is_filler(&self) -> bool {
        self.stamp.time == 0 && self.content == Content::Json("null")
    }

    pub fn is_digest(&self) -> bool {
        matches!(self.content, Content::Digest(_))
    }

    pub fn is_position(&self) -> bool {
        matches!(self.content, Content::Position(_))
    }

    /// Returns whether the entry gives its register a value.
    pub fn is_value(&self) -> bool {
        !matches!(self.content, Content::Position(_) | Content::Removed)
    }

    /// Returns whether an edit builds on this entry even if its client has not seen it.
    pub fn is_cumulative(&self) -> bool {
        matches!(self.content, Content::Sum(_) | Content::Text(_))
    }

    /// Returns the size of the value, apart from its children.
    pub fn size(&self) -> usize {
        match &self.content {
            Content::Json(json) | Content::Whole(json) => json.len(),
            Content::Text(state) => state.len(),
            _ => 0,
        }
    }

    /// Returns whether two entries of one register are the same write.
    fn is_same(&self, other: &Entry<'_>) -> bool {
        self.stamp.is_same_write(other.stamp) && self.is_position() == other.is_position()
    }

    /// Returns the kind and the JSON of a packed value.
    pub fn packed(&self) -> Option<(Container, &'a str)> {
        let Content::Json(json) = self.content else { return None };
        Some((Container::of(json)?, json))
    }
}

/// Selects entries.
pub type Filter<'f> = &'f dyn Fn(&Entry<'_>) -> bool;

/// A register and its children, which are sorted by key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Node<'a> {
    pub entries: Vec<Entry<'a>>,
    pub children: Vec<(Key<'a>, Node<'a>)>,
}

/// Returns the name that a canonical JSON string spells.
pub fn unquote(quoted: &str) -> Cow<'_, str> {
    match quoted.get(1..quoted.len().saturating_sub(1)) {
        Some(name) if !name.contains('\\') => name.into(),
        _ => text::unquoted(quoted).into(),
    }
}

/// Returns the `id` of each element of an array, unless an earlier element has the same.
fn unique_ids<'a>(values: &[&'a str]) -> Vec<Option<&'a str>> {
    let mut seen = BTreeSet::new();
    values.iter().map(|value| entry_id(value).filter(|id| seen.insert(*id))).collect()
}

impl<'a> Node<'a> {
    /// Creates a register with one entry.
    pub fn new(stamp: Stamp, content: Content<'a>) -> Self {
        Node { entries: vec![Entry { stamp, content }], children: Vec::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.children.is_empty()
    }

    /// Returns whether this register or a descendant has a value.
    pub fn has_value(&self) -> bool {
        self.entries.iter().any(Entry::is_value)
            || self.children.iter().any(|(_, child)| child.has_value())
    }

    /// Returns whether the register has the marker of a removal.
    pub fn is_removed(&self) -> bool {
        self.entries.iter().any(|entry| entry.content == Content::Removed)
    }

    /// Returns whether the tree has a value other than a [filler](Entry::filler), or a removal below its root.
    pub fn has_change(&self) -> bool {
        self.entries.iter().any(|entry| entry.is_value() && !entry.is_filler())
            || self.children.iter().any(|(_, child)| child.is_removed() || child.has_change())
    }

    /// Returns the only entry apart from positions, if the node has no children either.
    pub fn sole_entry(&self) -> Option<&Entry<'a>> {
        let mut entries = self.entries.iter().filter(|entry| !entry.is_position());
        entries.next().filter(|_| entries.next().is_none() && self.children.is_empty())
    }

    /// Returns the index of a child, or the index at which it belongs.
    pub fn find(&self, key: &Key<'_>) -> Result<usize, usize> {
        self.children.binary_search_by(|(other, _)| other.cmp(key))
    }

    /// Adds children with new keys, and drops the empty ones.
    pub fn add_children(&mut self, added: Vec<(Key<'a>, Node<'a>)>) {
        self.children.reserve_exact(added.len());
        if added.len() > MAX_INSERTIONS {
            self.children.extend(added);
            sort_children(&mut self.children);
        } else {
            for child in added {
                let index = self.children.partition_point(|(key, _)| *key < child.0);
                self.children.insert(index, child);
            }
        }
        self.children.retain(|(_, child)| !child.is_empty());
    }

    /// Unpacks one level.
    pub fn unpack(&mut self) {
        for index in 0..self.entries.len() {
            let entry = &mut self.entries[index];
            let Some((container, json)) = entry.packed() else { continue };
            entry.content = Content::Container(container);
            let children = unpacked_children(container, json, entry.stamp);
            if self.children.is_empty() {
                self.children = children;
            } else {
                self.join_children(children, &|_| true, &|_| true);
            }
        }
    }

    /// Gives the numbers of a tree with one entry the spelling that they have in `json`, which has the same
    /// value. The elements keep their keys and positions.
    pub fn respell(&mut self, json: &'a str) {
        if self.entries[0].content == Content::Json(json) {
            return;
        }
        self.unpack();
        let mut children = Vec::from_iter(&mut self.children);
        let values = match Container::of(json) {
            None => return self.entries[0].content = Content::Json(json),
            Some(Container::Object) => Vec::from_iter(text::members(json).map(|(_, it)| it)),
            Some(Container::Array) => {
                children.sort_by_cached_key(|child| position_of(child).cloned());
                Vec::from_iter(text::items(json))
            }
        };
        children.into_iter().zip(values).for_each(|((_, child), json)| child.respell(json));
    }

    /// Returns the node at `path`, which it creates if needed.
    pub fn descend(&mut self, path: &[Key<'a>]) -> &mut Node<'a> {
        let Some((key, rest)) = path.split_first() else { return self };
        self.unpack();
        let index = self.find(key).unwrap_or_else(|index| {
            self.children.insert(index, (key.clone(), Node::default()));
            index
        });
        self.children[index].1.descend(rest)
    }

    /// Returns the node at `path`, if it exists.
    pub fn get_mut(&mut self, path: &[Key<'a>]) -> Option<&mut Node<'a>> {
        let Some((key, rest)) = path.split_first() else { return Some(self) };
        self.unpack();
        let index = self.find(key).ok()?;
        self.children[index].1.get_mut(rest)
    }

    /// Removes the entries of the whole tree that `keep` rejects.
    pub fn retain(&mut self, keep: Filter<'_>) {
        self.entries.retain(keep);
        self.children.retain_mut(|(_, child)| {
            child.retain(keep);
            !child.is_empty()
        });
    }

    /// Moves the selected entries of the whole tree to a new one.
    pub fn extract(&mut self, select: Filter<'_>) -> Node<'a> {
        let entries = self.entries.extract_if(.., |entry| select(entry)).collect();
        let mut children = Vec::new();
        self.children.retain_mut(|(key, child)| {
            let extracted = child.extract(select);
            if !extracted.is_empty() {
                children.push((key.clone(), extracted));
            }
            !child.is_empty()
        });
        Node { entries, children }
    }

    /// Returns the newest time and the total size of the tree's values.
    pub fn time_and_size(&self) -> (u64, usize) {
        let (mut time, mut size) = (0, 0);
        self.for_each(&mut |entry| {
            (time, size) = (time.max(entry.stamp.time), size + entry.size())
        });
        (time, size)
    }

    /// Calls `visit` with each entry of the tree.
    pub fn for_each(&self, visit: &mut dyn FnMut(&Entry<'a>)) {
        self.entries.iter().for_each(&mut *visit);
        self.children.iter().for_each(|(_, child)| child.for_each(visit));
    }

    /// Adds the entries of another tree.
    pub fn union(&mut self, other: Node<'a>) {
        self.join(other, &|_| true, &|_| true);
    }

    /// Removes the entries that another tree has.
    pub fn subtract(&mut self, mut other: Node<'a>) {
        self.align(&mut other);
        self.entries.retain(|ours| !other.entries.iter().any(|theirs| ours.is_same(theirs)));
        for (key, theirs) in other.children {
            if let Ok(index) = self.find(&key) {
                self.children[index].1.subtract(theirs);
            }
        }
    }

    /// Unpacks two nodes, unless they are the same packed value.
    fn align(&mut self, other: &mut Node<'a>) {
        let is_same_packed_value = |(ours, theirs): (&Entry<'_>, &Entry<'_>)| {
            ours.is_same(theirs) && ours.packed().is_some() && theirs.packed().is_some()
        };
        if !self.sole_entry().zip(other.sole_entry()).is_some_and(is_same_packed_value) {
            self.unpack();
            other.unpack();
        }
    }

    /// Keeps the entries that both trees have, and those of one tree that its filter accepts.
    pub fn join(&mut self, mut other: Node<'a>, keep_ours: Filter<'_>, keep_theirs: Filter<'_>) {
        if other.is_empty() {
            return self.retain(keep_ours);
        }
        if self.is_empty() {
            *self = other;
            return self.retain(keep_theirs);
        }
        self.align(&mut other);
        self.entries.retain_mut(|ours| {
            let Some(index) = other.entries.iter().position(|theirs| ours.is_same(theirs)) else {
                return keep_ours(ours);
            };
            let theirs = other.entries.swap_remove(index);
            // Only a merge knows the time of an imported value.
            ours.stamp.time = ours.stamp.time.max(theirs.stamp.time);
            let is_theirs_better = match (&ours.content, &theirs.content) {
                (Content::Text(state), _) => state.is_empty(),
                // Two imports of a number can spell it differently.
                (Content::Json(ours), Content::Json(theirs)) => {
                    (ours.len(), ours) < (theirs.len(), theirs)
                }
                _ => false,
            };
            if is_theirs_better {
                ours.content = theirs.content;
            }
            true
        });
        self.entries.extend(other.entries.into_iter().filter(|theirs| keep_theirs(theirs)));
        self.join_children(other.children, keep_ours, keep_theirs);
    }

    fn join_children(
        &mut self,
        theirs: Vec<(Key<'a>, Node<'a>)>,
        keep_ours: Filter<'_>,
        keep_theirs: Filter<'_>,
    ) {
        let capacity = self.children.len().max(theirs.len());
        let ours = mem::replace(&mut self.children, Vec::with_capacity(capacity));
        let (mut ours, mut theirs) = (ours.into_iter().peekable(), theirs.into_iter().peekable());
        loop {
            let is_ours_first =
                |ours: &(Key<'a>, _)| theirs.peek().is_none_or(|theirs| ours.0 <= theirs.0);
            let (key, mut child, other) = match ours.next_if(is_ours_first) {
                Some((key, child)) => {
                    let other = theirs.next_if(|theirs| theirs.0 == key).map(|(_, other)| other);
                    (key, child, other.unwrap_or_default())
                }
                None => match theirs.next() {
                    Some((key, other)) => (key, Node::default(), other),
                    None => return,
                },
            };
            child.join(other, keep_ours, keep_theirs);
            if !child.is_empty() {
                self.children.push((key, child));
            }
        }
    }

    /// Replaces each actor index `i` by `indexes[i]`.
    pub fn remap(&mut self, indexes: &[usize]) {
        for entry in &mut self.entries {
            entry.stamp.actor = indexes[entry.stamp.actor];
            if let Content::Sum(sum) = &mut entry.content {
                sum.remap(indexes);
            }
        }
        self.children.iter_mut().for_each(|(_, child)| child.remap(indexes));
    }

    /// Unpacks and sorts everything, so that equal trees have equal encodings.
    pub fn normalize(&mut self) {
        self.unpack();
        self.entries.sort_by_key(|entry| (entry.stamp, entry.is_position()));
        self.children.iter_mut().for_each(|(_, child)| child.normalize());
    }
}

fn unpacked_children(container: Container, json: &str, stamp: Stamp) -> Vec<(Key<'_>, Node<'_>)> {
    let leaf = |value| Node::new(stamp, Content::Json(value));
    if container == Container::Object {
        let field = |value| match value {
            "null" => Node { entries: vec![Entry::filler(stamp)], children: Vec::new() },
            _ => leaf(value),
        };
        let fields = text::members(json);
        return fields.map(|(name, value)| (Key::Field(unquote(name)), field(value))).collect();
    }
    let values = Vec::from_iter(text::items(json));
    let positions = position::allocate(Gap::EMPTY_ARRAY, &values, None);
    let elements = values.iter().zip(unique_ids(&values)).zip(positions);
    let mut children = Vec::from_iter(elements.map(|((value, id), position)| {
        let mut child = leaf(value);
        let Some(id) = id else { return (Key::Slot(position), child) };
        child.entries.push(Entry { stamp, content: Content::Position(position) });
        (Key::Id(id.into()), child)
    }));
    sort_children(&mut children);
    children
}

/// Sorts children by key.
pub fn sort_children(children: &mut [(Key<'_>, Node<'_>)]) {
    // Keys are distinct, and a stable sort would allocate as much memory again.
    children.sort_unstable_by(|one, other| one.0.cmp(&other.0));
}
