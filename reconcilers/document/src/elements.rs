//! Decides which children of an array are its elements, and in which order.
//!
//! Concurrent writes can leave several *copies* of one element, of which a read shows the newest:
//!
//! - An element that replaces another, or is moved without being identified, gets a new slot. Its position names the
//!   [`Family`] of the old one, so two such writes to one element leave two members of a family.
//! - Two writes that create the same array each have their own slots for the values that both contain.
//! - Both sides of a partition can apply one request. A side without its read quorum gives the new elements a
//!   family that names the request.
//!
//! A hidden copy with another value is a conflict. So is a change inside an element that is gone: at its *heir*,
//! which is the shown member of its family, or on its own if it has none.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::json::text;
use kinfold_reconciler::varint::Fault;

use crate::position::{Family, Hasher, Position};
use crate::state::is_predecessor;
use crate::tree::{Container, Content, Entry, GENERATION_SEPARATOR, Key, Node, Stamp};
use crate::view::View;

/// An element of an array.
#[derive(Clone, Copy)]
pub struct Element<'n> {
    /// `None` only in states of release 0.7, which could lose the position of an element with an id.
    pub position: Option<&'n Position>,
    /// The index among the array's children.
    pub child: usize,
}

/// The elements of an array, and the children that conflict with them.
#[derive(Default)]
pub struct Elements<'n> {
    /// In the order of a read.
    pub shown: Vec<Element<'n>>,
    /// The hidden copies of each shown child that has any.
    pub copies: BTreeMap<usize, Vec<usize>>,
    /// For each shown child, the slots from which a concurrent write has removed a member of its family.
    pub removals: BTreeMap<usize, Vec<usize>>,
    /// For each shown child, the elements that it has replaced while a concurrent write changed them.
    pub replaced: BTreeMap<usize, Vec<usize>>,
    /// The elements that were removed while a concurrent write changed them.
    pub removed: Vec<usize>,
}

/// Returns the position of a child. One that was moved twice is at its later destination.
pub fn position_of<'n>((key, child): &'n (Key<'_>, Node<'_>)) -> Option<&'n Position> {
    let moved = positions(child).map(|(stamp, at)| (stamp.time, at)).max();
    moved.map(|(_, at)| at).or(key.slot())
}

/// Returns whether one write has replaced a block with this element by a shorter one, and another has removed
/// the element in any other way. The marker of such a block comes with a position that identifies the block.
fn is_removed_from_replaced_block(child: &Node<'_>) -> bool {
    let markers = child.entries.iter().filter(|entry| entry.content == Content::Removed);
    let mut blocks = markers.map(|marker| {
        positions(child).find_map(|(stamp, at)| stamp.is_same_write(marker.stamp).then_some(at))
    });
    blocks.next().is_some_and(|first| blocks.any(|other| other != first))
}

fn positions<'n>(child: &'n Node<'_>) -> impl Iterator<Item = (Stamp, &'n Position)> {
    child.entries.iter().filter_map(|entry| match &entry.content {
        Content::Position(position) => Some((entry.stamp, position)),
        _ => None,
    })
}

/// Returns the family that a child has inherited from an element that it replaces.
pub fn inherited_family(child: &(Key<'_>, Node<'_>)) -> Option<Family> {
    position_of(child)?.family()
}

/// Returns the family of an element that replaces none. All generations of a key have the same.
pub fn own_family(key: &Key<'_>) -> Family {
    Family::from_hash(match key {
        Key::Slot(position) => position.hash(),
        Key::Id(id) => hash(0, id.split(GENERATION_SEPARATOR).next().unwrap_or(id).as_bytes()),
        Key::Member(text) => hash(0, text.as_bytes()),
        Key::Field(name) => hash(0, name.as_bytes()),
    })
}

pub fn family_of(child: &(Key<'_>, Node<'_>)) -> Family {
    inherited_family(child).unwrap_or_else(|| own_family(&child.0))
}

impl Elements<'_> {
    /// Finds the conflicts among the children that are `gone`, which have no value.
    fn assign_to_heirs(&mut self, node: &Node<'_>, gone: Vec<usize>) {
        let heirs = self.shown.iter().filter_map(|it| Some((it.position?.family()?, it.child)));
        let heirs = BTreeMap::from_iter(heirs);
        for index in gone {
            let child @ (key, value) = &node.children[index];
            let heir = (!heirs.is_empty()).then(|| heirs.get(&family_of(child)).copied()).flatten();
            let heir_of_removal = if is_removed_from_replaced_block(value) {
                // The new block ends just before the old elements that it has no counterpart for.
                self.shown[..self.index_at(position_of(child))].last().map(|it| it.child)
            } else {
                // An heir with a key is another element than the removed one with a key.
                let is_same = |heir: &usize| key.slot().or(node.children[*heir].0.slot()).is_some();
                heir.filter(|heir| value.is_removed() && is_same(heir))
            };
            if let Some(heir) = heir_of_removal {
                self.removals.entry(heir).or_default().push(index);
            }
            match heir {
                _ if !value.has_change() => {}
                Some(heir) => self.replaced.entry(heir).or_default().push(index),
                None => self.removed.push(index),
            }
        }
    }

    /// Returns the index that an element at this position would have. Without one, it is the last.
    pub fn index_at(&self, position: Option<&Position>) -> usize {
        self.shown.partition_point(|element| position.is_none() || element.position < position)
    }

    /// Hides all but the newest child of each group.
    fn hide_older(&mut self, node: &Node<'_>, groups: impl Iterator<Item = Vec<usize>>) {
        let mut is_hidden = vec![false; node.children.len()];
        let time = |child: &usize| {
            let values = node.children[*child].1.entries.iter().filter(|entry| entry.is_value());
            values.map(|entry| entry.stamp.time).max()
        };
        for mut group in groups.filter(|group| group.len() > 1) {
            group.sort_by_key(time);
            let newest = group.pop().expect("the group has members");
            for older in group.into_iter().rev() {
                is_hidden[older] = true;
                let inherited = self.copies.remove(&older).unwrap_or_default();
                self.copies.entry(newest).or_default().extend([older].into_iter().chain(inherited));
            }
        }
        self.shown.retain(|element| !is_hidden[element.child]);
    }
}

impl<'a> View<'a, '_> {
    /// Returns the elements of an array.
    pub fn elements<'n>(&mut self, node: &'n Node<'a>) -> Result<Elements<'n>, Fault> {
        let (mut elements, mut gone) = (Elements::default(), Vec::new());
        elements.shown.reserve_exact(node.children.len());
        for (index, child) in node.children.iter().enumerate() {
            match child {
                (Key::Field(_) | Key::Member(_), _) => {}
                (_, value) if self.is_present(value) => {
                    elements.shown.push(Element { position: position_of(child), child: index })
                }
                (key, _) if is_predecessor(key) => {}
                _ => gone.push(index),
            }
        }
        if !elements.shown.is_sorted_by_key(|element| element.position) {
            elements.shown.sort_by_key(|element| element.position);
        }
        if elements
            .shown
            .iter()
            .any(|element| element.position.and_then(Position::family).is_some())
        {
            self.merge_families(node, &mut elements);
            self.merge_attempts(node, &mut elements)?;
        }
        let creations = self.creations(node);
        if creations.len() > 1 {
            self.merge_creations(node, &creations, &mut elements)?;
        }
        if !gone.is_empty() {
            elements.assign_to_heirs(node, gone);
        }
        Ok(elements)
    }

    /// Returns the writes that have created an array without seeing each other.
    pub fn creations(&self, node: &Node<'_>) -> Vec<Stamp> {
        let is_creation = |entry: &&Entry<'_>| {
            entry.content == Content::Container(Container::Array) && self.is_visible(entry)
        };
        let mut creations =
            Vec::from_iter(node.entries.iter().filter(is_creation).map(|it| it.stamp));
        // The index of an actor differs between replicas, and its id does not.
        creations.sort_by_key(|stamp| (stamp.time, stamp.counter, self.actors[stamp.actor].key()));
        creations
    }

    fn merge_families(&self, node: &Node<'a>, elements: &mut Elements<'_>) {
        let mut hasher = Hasher::default();
        let mut family = |element: &Element<'_>| match &node.children[element.child] {
            (Key::Slot(position), _) if element.position.and_then(Position::family).is_none() => {
                Family::from_hash(hasher.hash(position))
            }
            child => family_of(child),
        };
        let inherited = elements.shown.iter().filter_map(|element| element.position?.family());
        let mut members = BTreeMap::from_iter(inherited.map(|family| (family, Vec::new())));
        for element in &elements.shown {
            members.get_mut(&family(element)).into_iter().for_each(|it| it.push(element.child));
        }
        elements.hide_older(node, members.into_values());
    }

    /// Shows an element once that an attempt with a read quorum and one without have both inserted. Only the
    /// latter has a family, and the tag alone is too short to rely on, so the values must be equal too.
    fn merge_attempts(
        &mut self,
        node: &Node<'a>,
        elements: &mut Elements<'_>,
    ) -> Result<(), Fault> {
        let shown = || elements.shown.iter().enumerate();
        let marked =
            shown().filter_map(|(index, it)| Some((it.position?.family()?.origin()?, index)));
        let (mut marked, mut pairs) = (BTreeMap::from_iter(marked), Vec::new());
        for (index, element) in shown() {
            let child = &node.children[element.child];
            let origin = child.0.slot().filter(|it| it.family().is_none()).map(Position::origin);
            let Some((origin, &other_index)) = origin.and_then(|it| Some((it, marked.get(&it)?)))
            else {
                continue;
            };
            let other = elements.shown[other_index].child;
            let stamps = [child, &node.children[other]].map(|(_, it)| it.entries[0].stamp);
            if !stamps[0].is_same_write(stamps[1])
                && self.element_json(child, index)?
                    == self.element_json(&node.children[other], other_index)?
            {
                marked.remove(&origin);
                pairs.push(vec![other, element.child]);
            }
        }
        elements.hide_older(node, pairs.into_iter());
        Ok(())
    }

    /// Shows each value once that several `creations` contain, and keeps the order of each creation.
    fn merge_creations<'n>(
        &mut self,
        node: &'n Node<'a>,
        creations: &[Stamp],
        elements: &mut Elements<'n>,
    ) -> Result<(), Fault> {
        let creation_of = |stamp: Stamp| creations.iter().position(|it| it.is_same_write(stamp));
        // The n-th occurrence of a value or key in one creation is a copy of its n-th in another.
        let mut counts = BTreeMap::<(Option<usize>, Cow<'a, str>), usize>::new();
        let mut groups = BTreeMap::<(Cow<'a, str>, usize), Vec<usize>>::new();
        let (mut placements, key) = (Vec::new(), self.policy().key());
        for (index, element) in elements.shown.iter().enumerate() {
            let child = &node.children[element.child];
            let values = child.1.entries.iter().filter(|entry| entry.is_value());
            let mut owners = Vec::from_iter(values.map(|entry| creation_of(entry.stamp)));
            owners.retain(Option::is_some);
            let is_inserted_later = owners.is_empty();
            owners.extend(is_inserted_later.then_some(None));
            match &child.0 {
                Key::Slot(position) if positions(&child.1).next().is_none() => {
                    placements.extend(owners.iter().map(|owner| (position, element.child, *owner)));
                }
                _ => placements.extend(
                    positions(&child.1).map(|(stamp, at)| (at, element.child, creation_of(stamp))),
                ),
            }
            if owners.len() == creations.len() {
                continue;
            }
            let json = self.element_json(child, index)?;
            let name = match key.of(&json) {
                Some(id) => Cow::Owned(format!("#{id}")),
                None if is_inserted_later => continue,
                None => text::normalized(&json).into_owned().into(),
            };
            let occurrences = owners.into_iter().map(|owner| {
                let count = counts.entry((owner, name.clone())).or_default();
                *count += 1;
                *count
            });
            let occurrence = occurrences.max().unwrap_or(0);
            groups.entry((name, occurrence)).or_default().push(element.child);
        }
        elements.hide_older(node, groups.into_values());
        placements.sort();
        interleave(elements, &placements, creations.len());
        Ok(())
    }
}

/// A position that a child has, the child's index, and the creation that has put it there.
type Placement<'n> = (&'n Position, usize, Option<usize>);

/// Moves the elements that only one creation has next to their neighbours in it, if those are shown at the
/// positions of another creation. `placements` are ascending.
fn interleave(elements: &mut Elements<'_>, placements: &[Placement<'_>], creation_count: usize) {
    const BEFORE: i8 = -1;
    const AFTER: i8 = 1;
    let mut indexes =
        BTreeMap::from_iter(elements.shown.iter().zip(0..).map(|(it, n)| (it.child, n)));
    for (shown, copies) in &elements.copies {
        let index = indexes[shown];
        indexes.extend(copies.iter().map(|copy| (*copy, index)));
    }
    // Each element sorts by the index of an anchor, and its side of that.
    let mut places = Vec::from_iter((0..elements.shown.len()).map(|index| (index, 0)));
    // Per creation: its last element that is shown elsewhere, and the elements before the first such.
    let (mut anchors, mut leading) = (vec![None; creation_count], vec![Vec::new(); creation_count]);
    let mut previous_creation = 0;
    for placements in placements.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)) {
        let (position, child, _) = placements[0];
        let index = indexes[&child];
        let shown = elements.shown[index];
        let is_shown_here = shown.child == child && shown.position == Some(position);
        let is_shared = placements.len() > 1;
        for (_, _, creation) in placements.iter().filter(|_| !(is_shown_here && is_shared)) {
            // An element that was inserted later belongs to its predecessor's creation.
            let creation = creation.unwrap_or(previous_creation);
            previous_creation = creation;
            if !is_shown_here {
                anchors[creation] = Some(index);
                leading[creation]
                    .drain(..)
                    .for_each(|earlier: usize| places[earlier] = (index, BEFORE));
            } else if let Some(anchor) = anchors[creation] {
                places[index] = (anchor, AFTER);
            } else {
                leading[creation].push(index);
            }
        }
    }
    let mut placed = Vec::from_iter(places.into_iter().zip(elements.shown.drain(..)));
    placed.sort_by_key(|(place, _)| *place);
    elements.shown.extend(placed.into_iter().map(|(_, element)| element));
}
