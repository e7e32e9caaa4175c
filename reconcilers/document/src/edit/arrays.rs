//! Edits arrays, as lists or as sets.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::json::text;
use kinfold_sequence::embedded::longest_increasing_subsequence;

use super::pairing::Pairing;
use super::{Children, Editor, Failure, Outcome};
use crate::elements::{self, Elements};
use crate::patch::{Intent, Source};
use crate::position::{self, Family, Gap, Position};
use crate::tree::{Container, Content, Entry, Key, Node, Stamp};

/// An array in the client's version.
struct OldList<'a> {
    /// For each element, its index among the children and its value.
    children: Vec<usize>,
    values: Vec<Cow<'a, str>>,
    /// The elements' positions, ascending and distinct.
    positions: Vec<Position>,
    /// As in [`Elements`].
    copies: BTreeMap<usize, Vec<usize>>,
    removals: BTreeMap<usize, Vec<usize>>,
}

/// What a write does to one element of the new array.
#[derive(Clone, Copy)]
enum Step {
    /// It stays in this child, at the position with this index.
    Stay {
        child: usize,
        rank: usize,
    },
    /// It has an id, and gets another position.
    Move {
        child: usize,
    },
    /// It gets a new child, which takes the place of this one in its family.
    Succeed {
        child: usize,
    },
    Insert,
}

/// The ids and families of the elements that a write gives a new position.
struct Names<'a> {
    new_ids: BTreeSet<&'a str>,
    /// The family that an element inherits, by its new index.
    inherited: BTreeMap<usize, Family>,
    /// The families that a new element must not join.
    in_use: BTreeSet<Family>,
}

impl<'a> Names<'a> {
    /// Must precede the removal of old elements, whose positions name their families.
    fn new(node: &Node<'_>, steps: &[Step]) -> Self {
        let family = |step: &Step| match *step {
            Step::Succeed { child } => Some(elements::family_of(&node.children[child])),
            Step::Move { child } => elements::inherited_family(&node.children[child]),
            _ => None,
        };
        let inherited =
            steps.iter().enumerate().filter_map(|(index, it)| Some((index, family(it)?)));
        let inherited = BTreeMap::from_iter(inherited);
        let stored = node.children.iter().filter_map(elements::inherited_family);
        let in_use = stored.chain(inherited.values().copied()).collect();
        Names { new_ids: BTreeSet::new(), inherited, in_use }
    }

    /// Returns the key for an id, unless another new element has it.
    fn claim(&mut self, id: &'a str) -> Option<Key<'a>> {
        self.new_ids.insert(id).then_some(Key::Id(id))
    }

    /// Makes the new element at `index` a copy of what other attempts of this request insert for it.
    fn join_attempts(&mut self, index: usize, position: &Position, salt: u32) {
        let family = Family::of_attempt(position.origin(), salt);
        // Only the request's first insertion into an array can be distinguished from the others.
        if let Some(family) = family.filter(|family| self.in_use.insert(*family)) {
            self.inherited.insert(index, family);
        }
    }

    /// Adds a family to the position of the element at `index`, if it needs one.
    fn with_family(&self, index: usize, id: Option<&Key<'_>>, position: Position) -> Position {
        if let Some(family) = self.inherited.get(&index) {
            return position.with_family(*family);
        }
        let own_family = || elements::own_family(id.unwrap_or(&Key::Slot(position.clone())));
        if self.in_use.is_empty() || !self.in_use.contains(&own_family()) {
            return position;
        }
        // An element that returns must not count as a copy of the one that has replaced it.
        let mut families =
            (1..).map(|salt| Family::from_hash(hash(salt, &position.hash().to_le_bytes())));
        let unused = families.find(|family| !self.in_use.contains(family));
        position.with_family(unused.expect("few families are in use"))
    }
}

impl OldList<'_> {
    /// Returns the step for each source. As many kept elements as possible stay at their positions.
    fn plan(&self, node: &Node<'_>, sources: &[Source]) -> Vec<Step> {
        let rank = |source: &Source| {
            let Source::Kept(old) = *source else { return None };
            let position = elements::position_of(&node.children[self.children[old]])?;
            match self.positions.get(old) == Some(position) {
                true => Some(old),
                false => self.positions.binary_search(position).ok(),
            }
        };
        let mut ranks = Vec::from_iter(sources.iter().map(rank));
        if !ranks.iter().flatten().is_sorted_by(|one, next| one < next) {
            let ranked =
                ranks.iter_mut().enumerate().filter_map(|(index, it)| Some([index, it.take()?]));
            for [index, rank] in longest_increasing_subsequence(ranked.collect()) {
                ranks[index] = Some(rank);
            }
        }
        let step = |(source, rank): (&Source, Option<usize>)| {
            let Some(child) = source.index().map(|old| self.children[old]) else {
                return Step::Insert;
            };
            match (source, rank, &node.children[child].0) {
                (_, Some(rank), _) => Step::Stay { child, rank },
                (Source::Kept(_) | Source::Moved(_), _, Key::Id(_)) => Step::Move { child },
                _ => Step::Succeed { child },
            }
        };
        sources.iter().zip(ranks).map(step).collect()
    }

    /// Returns the gap between two elements that stay, given the ranks after the one and of the other.
    fn gap(&self, after_left: usize, right: usize) -> Gap<'_> {
        let replaces_left = after_left < right;
        let next = after_left + usize::from(replaces_left);
        let left = next.checked_sub(1).map(|left| &self.positions[left]);
        Gap { left, right: self.positions.get(next), replaces_left }
    }
}

impl<'a> Editor<'a, '_> {
    fn old_list(&mut self, node: &Node<'a>) -> Result<OldList<'a>, Failure> {
        let Elements { shown, copies, removals } = self.view.elements(node)?;
        let mut values = Vec::with_capacity(shown.len());
        for (index, element) in shown.iter().enumerate() {
            values.push(self.view.element_json(&node.children[element.child], index)?);
        }
        let mut positions = Vec::with_capacity(shown.len());
        positions.extend(shown.iter().filter_map(|element| element.position.cloned()));
        positions.sort_unstable();
        positions.dedup();
        let children = shown.iter().map(|element| element.child).collect();
        Ok(OldList { children, values, positions, copies, removals })
    }

    /// Pairs the new elements with the old ones, removes the rest, and writes each in its place.
    pub(super) fn write_list(
        &mut self,
        node: &mut Node<'a>,
        new: &'a str,
        intent: &Intent<'_>,
    ) -> Outcome {
        // The indexes of a patch refer to the sorted members, if the array has been a set.
        let was_set = self.view.is_set(node);
        let intent = if was_set && !intent.resolves() { &Intent::None } else { intent };
        if matches!(intent, Intent::None) && self.view.json(node)?.as_deref() == Some(new) {
            return Ok(());
        }
        let (values, old) = (Vec::from_iter(text::items(new)), self.old_list(node)?);
        let sources = {
            let old_values = Vec::from_iter(old.values.iter().map(|json| &**json));
            let pairing = Pairing::new(&old_values, &values, self.view.policy().key());
            match intent {
                Intent::Elements(stated) => {
                    pairing.follow(stated.iter().map(|(source, _)| *source))
                }
                _ => pairing.infer(&mut self.view.clone()),
            }
        };
        let intent_of = |index: usize| intent.of_element(index, sources[index]);
        let steps = old.plan(node, &sources);
        let mut names = Names::new(node, &steps);
        let resolved = (0..sources.len()).filter(|index| intent_of(*index).resolves());
        let resolved = resolved.filter_map(|index| Some(old.children[sources[index].index()?]));
        self.remove_old_elements(node, &old, &steps, resolved, intent)?;

        let (mut children, mut index, mut after_left) = (Children::new(node), 0, 0);
        let stays = |step: &Step| matches!(step, Step::Stay { .. });
        for run in steps.chunk_by(|one, next| !stays(one) && !stays(next)) {
            let range = index..index + run.len();
            index = range.end;
            if let Step::Stay { child, rank } = run[0] {
                let (key, child) = &mut children.node.children[child];
                let (index, json) = (range.start, values[range.start]);
                if !super::is_unchanged(child, json, intent_of(index)) {
                    self.enter(key, index, |editor| {
                        editor.write_in_place(child, json, intent_of(index))
                    })?;
                }
                after_left = rank + 1;
                continue;
            }
            let right = match steps.get(range.end) {
                Some(Step::Stay { rank, .. }) => *rank,
                _ => old.positions.len(),
            };
            let positions =
                position::allocate(old.gap(after_left, right), &values[range.clone()], self.tag);
            for (index, position) in range.zip(positions) {
                let (json, step) = (values[index], steps[index]);
                let id = match step {
                    Step::Move { child } => Some(children.node.children[child].0.clone()),
                    _ => self.free_id(children.node, json).and_then(|id| names.claim(id)),
                };
                if let Some(salt) = self.attempt_salt.filter(|_| self.tag.is_some())
                    && matches!((step, &id), (Step::Insert, None))
                {
                    names.join_attempts(index, &position, salt);
                }
                let position = names.with_family(index, id.as_ref(), position);
                let key = id.unwrap_or_else(|| Key::Slot(position.clone()));
                let child = children.get(&key);
                self.enter(&key, index, |editor| {
                    editor.write_displaced(child, json, step, intent_of(index))?;
                    if matches!(key, Key::Id(_)) {
                        editor.remove_entries(child, Entry::is_position);
                        editor.add(child, Content::Position(position));
                    }
                    Outcome::Ok(())
                })?;
            }
        }
        children.finish();
        Ok(())
    }

    /// Returns the id under which a new element is stored, or `None` if it needs a slot.
    fn free_id(&self, node: &Node<'a>, json: &'a str) -> Option<&'a str> {
        let id = self.view.policy().key().of(json)?;
        let is_taken =
            node.find(&Key::Id(id)).is_ok_and(|it| self.view.is_present(&node.children[it].1));
        (!is_taken).then_some(id)
    }

    /// Writes an element that stays at its position.
    fn write_in_place(
        &mut self,
        child: &mut Node<'a>,
        new: &'a str,
        intent: &Intent<'_>,
    ) -> Outcome {
        self.write(child, new, intent)?;
        // A new value survives a concurrent removal, so its position must too. It keeps its time, so that
        // it still loses to a concurrent move.
        let is_replaced = child.entries.iter().any(|entry| entry.stamp == self.stamp);
        let positions = child.entries.iter().filter_map(|entry| match &entry.content {
            Content::Position(position) => Some((entry.stamp.time, position)),
            _ => None,
        });
        if is_replaced && let Some((time, position)) = positions.max() {
            let (stamp, content) =
                (Stamp { time, ..self.stamp }, Content::Position(position.clone()));
            self.remove_entries(child, Entry::is_position);
            child.entries.push(Entry { stamp, content });
        }
        Ok(())
    }

    /// Writes an element that gets a new position.
    fn write_displaced(
        &mut self,
        child: &mut Node<'a>,
        new: &'a str,
        step: Step,
        intent: &Intent<'_>,
    ) -> Outcome {
        if matches!(step, Step::Move { .. }) {
            return self.write(child, new, intent);
        }
        self.remove(child);
        let is_copy = self.is_copy || matches!(step, Step::Succeed { .. });
        let was_copy = mem::replace(&mut self.is_copy, is_copy);
        self.write(child, new, &Intent::None)?;
        self.is_copy = was_copy;
        Ok(())
    }

    /// Removes the children that no step keeps, and the conflicts of the `resolved` children.
    fn remove_old_elements(
        &mut self,
        node: &mut Node<'a>,
        old: &OldList<'a>,
        steps: &[Step],
        resolved: impl Iterator<Item = usize>,
        intent: &Intent<'_>,
    ) -> Outcome {
        let mut fates = vec![Fate::Removed; node.children.len()];
        for step in steps {
            match *step {
                Step::Stay { child, .. } | Step::Move { child } => fates[child] = Fate::Kept,
                Step::Succeed { child } => fates[child] = Fate::Dropped,
                Step::Insert => {}
            }
        }
        let has_conflict =
            |child: &usize| old.copies.contains_key(child) || old.removals.contains_key(child);
        let resolved = BTreeSet::from_iter(resolved.filter(has_conflict));
        let mut keeps_copies = false;
        for (index, shown) in
            old.children.iter().enumerate().filter(|(_, child)| has_conflict(child))
        {
            let is_settled = resolved.contains(shown) || fates[*shown] == Fate::Removed;
            for copy in old.copies.get(shown).into_iter().flatten() {
                let is_equal =
                    self.view.element_json(&node.children[*copy], index)? == old.values[index];
                fates[*copy] = if is_settled || is_equal { Fate::Dropped } else { Fate::Kept };
                keeps_copies |= fates[*copy] == Fate::Kept;
            }
            let removals = old.removals.get(shown).filter(|_| is_settled);
            removals.into_iter().flatten().for_each(|slot| fates[*slot] = Fate::Dropped);
        }
        self.remove_elements(node, &fates, intent);
        // Without copies, the array needs to remember only one creation. Concurrent edits keep the same.
        if let [earlier @ .., _] = &self.view.creations(node)[..]
            && !keeps_copies
        {
            let creation = Content::Container(Container::Array);
            self.remove_entries(node, |it| it.content == creation && earlier.contains(&it.stamp));
        }
        Ok(())
    }

    pub(super) fn write_set(
        &mut self,
        node: &mut Node<'a>,
        new: &'a str,
        intent: &Intent<'_>,
    ) -> Outcome {
        // Whether the write names each member, and whether the client's version has it. A named one is
        // added again, so that it wins over a concurrent removal.
        let mut members = BTreeMap::new();
        for (index, json) in text::items(new).enumerate() {
            let (is_named, _) = members.entry(json).or_insert((false, false));
            *is_named |= intent.names_element(index);
        }
        let mut fates = vec![Fate::Removed; node.children.len()];
        for (json, child) in self.view.members(node)? {
            match members.get_mut(&*json) {
                Some((false, is_present)) => (fates[child], *is_present) = (Fate::Kept, true),
                Some((true, _)) => fates[child] = Fate::Dropped,
                None => {}
            }
        }
        self.remove_elements(node, &fates, intent);
        let mut children = Children::new(node);
        for (json, _) in members.into_iter().filter(|(_, (_, is_present))| !is_present) {
            self.require_known(json)?;
            let child = children.get(&Key::Member(json));
            self.enter(&Key::Member(json), 0, |editor| editor.remove(child));
            self.add(child, Content::Json(""));
        }
        children.finish();
        Ok(())
    }

    /// Removes the children of an array that are not kept. Orphans stay, unless the write resolves conflicts.
    fn remove_elements(&mut self, node: &mut Node<'a>, fates: &[Fate], intent: &Intent<'_>) {
        for ((key, child), fate) in node.children.iter_mut().zip(fates) {
            if *fate == Fate::Kept || key.container() != Container::Array {
                continue;
            }
            let is_element = self.view.is_present(child);
            let is_resolved_orphan = intent.resolves() && child.has_change();
            if *fate == Fate::Dropped || is_element || is_resolved_orphan {
                self.enter(key, 0, |editor| editor.remove(child));
            }
            if *fate == Fate::Removed && is_element {
                self.add(child, Content::Removed);
            }
        }
    }
}

/// What a write does to a child of an array.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Kept,
    /// The client has removed the element, so a concurrent replacement is a conflict.
    Removed,
    /// The child is no longer needed.
    Dropped,
}
