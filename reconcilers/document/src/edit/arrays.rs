//! Edits an array as a list.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use kinfold_reconciler::document::WriteError;
use kinfold_reconciler::json::text;
use kinfold_sequence::embedded::longest_increasing_subsequence;

use super::new_elements::Names;
use super::pairing::{Identity, Pairing, Pairs};
use super::{Audience, Children, Editor, Failure, Outcome, is_unchanged};
use crate::elements::{self, Elements};
use crate::options::{self, Policy};
use crate::patch::{Intent, Source};
use crate::position::{self, Gap, Position};
use crate::tree::{Container, Content, Entry, Key, Node, Stamp, unquote};
use crate::view::View;

/// Stands for any element in a path, where only its index matters.
const ANY_ELEMENT: Key<'static> = Key::Member("");

/// An array in the client's version.
pub struct OldList<'a> {
    /// For each element, its index among the children and its value.
    children: Vec<usize>,
    values: Vec<Cow<'a, str>>,
    /// For each child, whether it is one of those.
    pub is_element: Vec<bool>,
    /// The elements' positions, ascending and distinct.
    positions: Vec<Position>,
    /// For each element's child, its hidden copies.
    copies: BTreeMap<usize, Vec<usize>>,
    /// For each element's child, the children without a value that conflict with it.
    rivals: BTreeMap<usize, Vec<usize>>,
    /// Whether an element was removed while a concurrent write changed it.
    has_removed: bool,
}

/// What a write does to one element of the new array.
#[derive(Clone, Copy)]
pub enum Step {
    /// It stays in this child, at the position with this index.
    Stay {
        child: usize,
        rank: usize,
    },
    /// It stays in this child, and gets another position.
    Move {
        child: usize,
    },
    /// It gets a new child, which takes the place of this one in its family.
    Succeed {
        child: usize,
    },
    Insert,
}

/// What a write does to a child of an array.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Kept,
    /// The client has removed the element, so a concurrent replacement is a conflict.
    Removed,
    /// The child is no longer needed.
    Dropped,
}

/// The new array, and how it stems from the old one.
struct NewList<'a, 'i> {
    values: Vec<&'a str>,
    pairs: Pairs,
    steps: Vec<Step>,
    intent: &'i Intent<'i>,
}

impl NewList<'_, '_> {
    fn intent_of(&self, index: usize) -> &Intent<'_> {
        self.intent.of_element(index, self.pairs.sources[index])
    }
}

impl OldList<'_> {
    /// Returns the step for each source. As many kept elements as possible stay at their positions.
    fn plan(&self, node: &Node<'_>, pairs: &Pairs, audience: Audience) -> Vec<Step> {
        let rank = |source: &Source| {
            let (Source::Kept(old) | Source::Overwrites(old)) = *source else { return None };
            let position = elements::position_of(&node.children[self.children[old]])?;
            match self.positions.get(old) == Some(position) {
                true => Some(old),
                false => self.positions.binary_search(position).ok(),
            }
        };
        let mut ranks = Vec::from_iter(pairs.sources.iter().map(rank));
        if !ranks.iter().flatten().is_sorted_by(|one, next| one < next) {
            let ranked =
                ranks.iter_mut().enumerate().filter_map(|(index, it)| Some([index, it.take()?]));
            for [index, rank] in longest_increasing_subsequence(ranked.collect()) {
                ranks[index] = Some(rank);
            }
        }
        let can_move = |old: usize| match node.children[self.children[old]].0 {
            Key::Id(_) => true,
            _ => pairs.identities[old] != Identity::None && audience != Audience::PreviousRelease,
        };
        let step = |(source, rank): (&Source, Option<usize>)| {
            let Some(old) = source.index() else { return Step::Insert };
            let child = self.children[old];
            match (source, rank) {
                (_, Some(rank)) => Step::Stay { child, rank },
                (Source::Kept(_) | Source::Moved(_), _) if can_move(old) => Step::Move { child },
                _ => Step::Succeed { child },
            }
        };
        pairs.sources.iter().zip(ranks).map(step).collect()
    }

    /// Returns the gap between two elements that stay, given the ranks after the one and of the other.
    fn gap(&self, after_left: usize, right: usize) -> Gap<'_> {
        let replaces_left = after_left < right;
        let next = after_left + usize::from(replaces_left);
        let left = next.checked_sub(1).map(|left| &self.positions[left]);
        Gap { left, right: self.positions.get(next), replaces_left }
    }
}

/// Visits each scalar, with its policy, at or below the view's path, where `json` is.
fn visit_scalars<'j>(
    view: &mut View<'j, '_>,
    json: &'j str,
    visit: &mut dyn FnMut(&Policy, &'j str),
) {
    match Container::of(json) {
        None => visit(view.policy(), json),
        Some(Container::Object) => text::members(json).for_each(|(name, json)| {
            view.enter(&Key::Field(unquote(name)), 0, |view| visit_scalars(view, json, visit))
        }),
        Some(Container::Array) => text::items(json).enumerate().for_each(|(index, json)| {
            view.enter(&ANY_ELEMENT, index, |view| visit_scalars(view, json, visit))
        }),
    }
}

impl<'a> Editor<'a, '_> {
    /// Pairs the new elements with the old ones, removes the rest, and writes each in its place.
    pub(super) fn write_list(
        &mut self,
        node: &mut Node<'a>,
        json: &'a str,
        intent: &Intent<'_>,
    ) -> Outcome {
        // The indexes of a patch refer to the sorted members, if the array has been a set.
        let was_set = self.view.is_set(node);
        let intent = if was_set && !intent.resolves() { &Intent::None } else { intent };
        if matches!(intent, Intent::None)
            && self.view.json(node)?.is_some_and(|old| text::is_equal(&old, json))
        {
            return Ok(());
        }
        let (values, old) = (Vec::from_iter(text::items(json)), self.old_list(node)?);
        let pairs = self.pair(&old, &values, intent)?;
        let new = NewList { steps: old.plan(node, &pairs, self.audience), values, pairs, intent };
        let names = Names::new(node, &new.steps);
        self.remove_old_elements(node, &old, &new)?;
        self.write_elements(node, &old, &new, names)
    }

    fn old_list(&mut self, node: &Node<'a>) -> Result<OldList<'a>, Failure> {
        let Elements { shown, copies, removals: mut rivals, replaced, removed } =
            self.view.elements(node)?;
        replaced.into_iter().for_each(|(heir, it)| rivals.entry(heir).or_default().extend(it));
        let (mut values, mut is_element) =
            (Vec::with_capacity(shown.len()), vec![false; node.children.len()]);
        for (index, element) in shown.iter().enumerate() {
            values.push(self.view.element_json(&node.children[element.child], index)?);
            is_element[element.child] = true;
        }
        let mut positions = Vec::with_capacity(shown.len());
        positions.extend(shown.iter().filter_map(|element| element.position.cloned()));
        positions.sort_unstable();
        positions.dedup();
        let (children, has_removed) =
            (shown.iter().map(|it| it.child).collect(), !removed.is_empty());
        Ok(OldList { children, values, is_element, positions, copies, rivals, has_removed })
    }

    fn pair(&self, old: &OldList<'a>, new: &[&str], intent: &Intent<'_>) -> Result<Pairs, Failure> {
        let (policy, mut view) = (self.view.policy(), self.view.clone());
        if *policy == Policy::Index {
            return Ok(Pairs::by_index(old.values.len(), new.len()));
        }
        let before = Vec::from_iter(old.values.iter().map(|json| text::normalized(json)));
        let after = Vec::from_iter(new.iter().map(|json| text::normalized(json)));
        let pairing = Pairing::new(&before, &after, policy.key());
        if let Intent::Elements { elements, .. } = intent {
            return Ok(pairing.follow(elements.iter().map(|(source, _)| *source)));
        }
        let pairs = pairing
            .infer(|index| view.enter(&ANY_ELEMENT, index, |it| *it.policy() != Policy::Latest));
        let counts_sums = self.audience != Audience::StrictTable;
        let is_guarded = |policy: &Policy| match policy {
            Policy::Sum => counts_sums,
            other => matches!(other, Policy::Order(_)),
        };
        if view.options.has_below(&view.path, is_guarded) {
            reject_ambiguous_exchange(view, &pairs, [&before, &after], counts_sums)?;
        }
        Ok(pairs)
    }

    /// Writes each new element, in its old child or in a new one.
    fn write_elements(
        &mut self,
        node: &mut Node<'a>,
        old: &OldList<'a>,
        new: &NewList<'a, '_>,
        mut names: Names<'a>,
    ) -> Outcome {
        let (mut children, mut index, mut after_left) = (Children::new(node), 0, 0);
        let is_indexed = *self.view.policy() == Policy::Index;
        let stays = |step: &Step| matches!(step, Step::Stay { .. });
        for run in new.steps.chunk_by(|one, next| !stays(one) && !stays(next)) {
            let range = index..index + run.len();
            index = range.end;
            if let Step::Stay { child, rank } = run[0] {
                self.write_in_place(&mut children.node.children[child], new, range.start)?;
                after_left = rank + 1;
                continue;
            }
            let right = match new.steps.get(range.end) {
                Some(Step::Stay { rank, .. }) => *rank,
                _ => old.positions.len(),
            };
            let has_places = is_indexed && range.end == new.steps.len();
            // Two equal replacements of a block must insert its further elements once.
            let tag =
                self.tag.filter(|_| !new.pairs.sources[range.clone()].contains(&Source::Extends));
            let positions = if has_places {
                position::places(range.start, old.positions.last()).take(run.len()).collect()
            } else {
                let (gap, values) = (old.gap(after_left, right), &new.values[range.clone()]);
                self.allocate((children.node, old), gap, values, tag)?
            };
            for (index, position) in range.zip(positions) {
                let element = (index, new.values[index], new.steps[index]);
                let (key, position) = match has_places && matches!(element.2, Step::Insert) {
                    true => (Key::Slot(position.clone()), position),
                    false => self.name((children.node, old), &mut names, element, position)?,
                };
                let child = children.get(&key);
                self.enter(&key, index, |editor| {
                    editor.write_displaced(child, new, index)?;
                    if key.slot().is_none() || matches!(element.2, Step::Move { .. }) {
                        editor.remove_entries(child, Entry::is_position);
                        editor.add(child, Content::Position(position));
                    }
                    Outcome::Ok(())
                })?;
            }
        }
        if is_indexed && new.values.len() < old.values.len() {
            // A concurrent append would land at a lower index, so it conflicts with this removal.
            let next = position::places(old.values.len(), old.positions.last()).next();
            self.add(
                children.get(&Key::Slot(next.expect("there is no last place"))),
                Content::Removed,
            );
        }
        children.finish();
        Ok(())
    }

    /// Writes an element that stays at its position.
    fn write_in_place(
        &mut self,
        (key, child): &mut (Key<'a>, Node<'a>),
        new: &NewList<'a, '_>,
        index: usize,
    ) -> Outcome {
        let (json, intent) = (new.values[index], new.intent_of(index));
        let is_overwritten = matches!(new.pairs.sources[index], Source::Overwrites(_));
        if !is_overwritten && is_unchanged(child, json, intent) {
            return Ok(());
        }
        self.enter(key, index, |editor| {
            editor.write(child, json, intent)?;
            if is_overwritten {
                editor.renew(child)?;
            }
            editor.keep_position(child);
            Ok(())
        })
    }

    /// Writes a scalar again that a block has replaced by an equal one, which need not be the same element.
    fn renew(&mut self, child: &mut Node<'a>) -> Outcome {
        let winner = self.view.resolve(child)?.winner;
        let entry = super::oldest_of(&self.view, child, winner).filter(|it| it.stamp != self.stamp);
        if let Some(Entry { stamp, content: content @ Content::Json(_) }) = entry.cloned() {
            self.remove_entries(child, |entry| entry.stamp == stamp && entry.is_value());
            self.add(child, content);
        }
        Ok(())
    }

    /// Writes the position of an element again if this edit has replaced its value, because that survives a
    /// concurrent removal. The position keeps its time, so that it still loses to a concurrent move.
    fn keep_position(&mut self, child: &mut Node<'a>) {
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
    }

    /// Writes an element that gets a new position.
    fn write_displaced(
        &mut self,
        child: &mut Node<'a>,
        new: &NewList<'a, '_>,
        index: usize,
    ) -> Outcome {
        if matches!(new.steps[index], Step::Move { .. }) {
            return self.write(child, new.values[index], new.intent_of(index));
        }
        self.remove(child);
        let is_copy = self.is_copy || new.pairs.sources[index] != Source::New;
        let was_copy = mem::replace(&mut self.is_copy, is_copy);
        self.write(child, new.values[index], &Intent::None)?;
        self.is_copy = was_copy;
        Ok(())
    }

    /// Removes the children that no step keeps, and the conflicts that the write resolves.
    fn remove_old_elements(
        &mut self,
        node: &mut Node<'a>,
        old: &OldList<'a>,
        new: &NewList<'a, '_>,
    ) -> Outcome {
        let mut fates = vec![Fate::Removed; node.children.len()];
        for step in &new.steps {
            match *step {
                Step::Stay { child, .. } | Step::Move { child } => fates[child] = Fate::Kept,
                Step::Succeed { child } => fates[child] = Fate::Dropped,
                Step::Insert => {}
            }
        }
        let keeps_copies = self.resolve_rivals(node, old, new, &mut fates)?;
        if old.has_removed {
            self.resolve_removed(node, (old, new), &mut fates)?;
        }
        let surplus = Vec::from_iter(new.pairs.surplus.iter().filter_map(|(index, block)| {
            let child = old.children[*index];
            Some((child, elements::position_of(&node.children[child])?.tagged(*block)))
        }));
        self.remove_elements(node, &fates, new.intent);
        // The position says which block has replaced the element, so that any other removal is a conflict.
        for (child, position) in surplus {
            self.add(&mut node.children[child].1, Content::Position(position));
        }
        // Without copies, the array needs to remember only one creation. Concurrent edits keep the same.
        if let [earlier @ .., _] = &self.view.creations(node)[..]
            && !keeps_copies
        {
            let creation = Content::Container(Container::Array);
            self.remove_entries(node, |it| it.content == creation && earlier.contains(&it.stamp));
        }
        Ok(())
    }

    /// Drops what conflicts with the elements that the write names, replaces or removes, and the copies that
    /// equal their element. Returns whether any copy stays.
    fn resolve_rivals(
        &mut self,
        node: &Node<'a>,
        old: &OldList<'a>,
        new: &NewList<'a, '_>,
        fates: &mut [Fate],
    ) -> Result<bool, Failure> {
        let has_conflict = |index: &usize| {
            let child = &old.children[*index];
            old.copies.contains_key(child) || old.rivals.contains_key(child)
        };
        let resolved = new.pairs.sources.iter().enumerate().filter_map(|(index, source)| {
            let old_index = source.index().filter(has_conflict)?;
            let is_replaced = matches!(source, Source::Replaces(_) | Source::Overwrites(_))
                && !text::is_equal(&old.values[old_index], new.values[index]);
            (is_replaced || new.intent_of(index).resolves()).then_some(old_index)
        });
        let (resolved, mut keeps_copies) = (BTreeSet::from_iter(resolved), false);
        for index in (0..old.children.len()).filter(has_conflict) {
            let shown = &old.children[index];
            let is_settled = resolved.contains(&index) || fates[*shown] == Fate::Removed;
            for copy in old.copies.get(shown).into_iter().flatten() {
                let json = self.view.element_json(&node.children[*copy], index)?;
                let is_rival = node.children[*copy].1.is_removed()
                    || !text::is_equal(&json, &old.values[index]);
                let is_needed = is_rival && !is_settled;
                fates[*copy] = if is_needed { Fate::Kept } else { Fate::Dropped };
                keeps_copies |= is_needed;
            }
            let rivals = old.rivals.get(shown).filter(|_| is_settled);
            rivals.into_iter().flatten().for_each(|rival| fates[*rival] = Fate::Dropped);
        }
        Ok(keeps_copies)
    }

    /// Drops the changes of each removed element that the write names: by writing its listed value, or by
    /// adding a value at its index and removing that again.
    fn resolve_removed(
        &mut self,
        node: &Node<'a>,
        (old, new): (&OldList<'a>, &NewList<'a, '_>),
        fates: &mut [Fate],
    ) -> Outcome {
        let inserted = new.values.iter().zip(&new.pairs.sources).filter(|(json, source)| {
            source.index().is_none_or(|it| !text::is_equal(&old.values[it], json))
        });
        let inserted = BTreeSet::from_iter(inserted.map(|(json, _)| text::normalized(json)));
        let withdrawn = match new.intent {
            Intent::Elements { withdrawn, .. } => &withdrawn[..],
            _ => &[],
        };
        if inserted.is_empty() && withdrawn.is_empty() {
            return Ok(());
        }
        let (elements, reviver) = (self.view.elements(node)?, self.removals.reviver()?);
        let mut listed = Vec::new();
        for child in &elements.removed {
            let element = reviver.element(&mut self.view, &elements, &node.children[*child])?;
            match element.values.iter().any(|json| inserted.contains(&*text::normalized(json))) {
                true => fates[*child] = Fate::Dropped,
                false => listed.push((*child, element)),
            }
        }
        for named in withdrawn {
            // Several elements can have had one index. The value chooses among them.
            let index = named.next.unwrap_or(elements.shown.len());
            let candidates =
                listed.iter().filter(|it| it.1.index == index && fates[it.0] != Fate::Dropped);
            let has_value =
                |values: &[String]| values.iter().any(|it| text::is_equal(it, named.json));
            if let Some((child, _)) = candidates.min_by_key(|(_, it)| !has_value(&it.values)) {
                fates[*child] = Fate::Dropped;
            }
        }
        Ok(())
    }

    /// Removes the children of an array that are not kept. Orphans stay, unless the write resolves conflicts.
    pub(super) fn remove_elements(
        &mut self,
        node: &mut Node<'a>,
        fates: &[Fate],
        intent: &Intent<'_>,
    ) {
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

/// Fails if a save exchanges elements that nothing identifies for others with other sums. If it has changed a
/// sum, an equal concurrent change must count too, and if it has exchanged an element, that must not.
/// Likewise if a new element has an earlier value of an order than an old one.
fn reject_ambiguous_exchange<'j>(
    mut view: View<'j, '_>,
    pairs: &Pairs,
    [old, new]: [&'j [Cow<'j, str>]; 2],
    counts_sums: bool,
) -> Outcome {
    let mut is_changed = [&pairs.identities, &pairs.new_identities]
        .map(|identities| Vec::from_iter(identities.iter().map(|it| *it == Identity::None)));
    for (index, source) in pairs.sources.iter().enumerate() {
        if let Source::Kept(old) | Source::Moved(old) = *source {
            (is_changed[0][old], is_changed[1][index]) = (false, false);
        }
    }
    if !is_changed.iter().all(|side| side.contains(&true)) {
        return Ok(());
    }
    let [(old_sums, old_ranks), (new_sums, new_ranks)] =
        [(old, &is_changed[0]), (new, &is_changed[1])].map(|(values, is_changed)| {
            let (mut sums, mut ranks) = (Vec::new(), Vec::new());
            let mut collect = |policy: &Policy, json: &'j str| match policy {
                Policy::Sum if counts_sums => sums.push(text::normalized(json)),
                Policy::Order(order) => {
                    ranks.extend(order.iter().position(|it| text::is_equal(it, json)))
                }
                _ => {}
            };
            for (index, json) in values.iter().enumerate().filter(|(index, _)| is_changed[*index]) {
                view.enter(&ANY_ELEMENT, index, |view| visit_scalars(view, json, &mut collect));
            }
            (sums, ranks)
        });
    let may_move_backwards = old_ranks != new_ranks
        && new_ranks.iter().min().is_some_and(|earliest| Some(earliest) < old_ranks.iter().max());
    if old_sums != new_sums || may_move_backwards {
        let effect = if may_move_backwards { "move an order backwards" } else { "change a sum" };
        let array = options::pointer(&view.path);
        return Err(Failure(WriteError::Unprocessable(format!(
            "this may {effect} in the array {array:?}, but nothing identifies its element; give the \
             elements an id, give the array the policy \"key\" or \"index\", or send a JSON Patch"
        ))));
    }
    Ok(())
}
