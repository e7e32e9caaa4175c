//! Chooses the positions, keys and families of the elements that a write inserts or moves.
//!
//! Guarantees: a new element never gets the child of one that its client has seen, even of a removed one. An
//! edit of the old element therefore never lands in the new one.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::varint::Fault;

use super::Editor;
use super::arrays::{OldList, Step};
use crate::elements;
use crate::position::{self, Family, Gap, Position, SHARED_VALUES};
use crate::tree::{Entry, Key, Node};

/// The ids and families of the elements that a write gives a new position.
pub struct Names<'a> {
    new_keys: BTreeSet<Key<'a>>,
    /// The family that an element inherits, by its new index.
    inherited: BTreeMap<usize, Family>,
    /// The families that a new element must not join.
    in_use: BTreeSet<Family>,
}

impl<'a> Names<'a> {
    /// Must precede the removal of old elements, whose positions name their families.
    pub fn new(node: &Node<'_>, steps: &[Step]) -> Self {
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
        Names { new_keys: BTreeSet::new(), inherited, in_use }
    }

    /// Makes the new element at `index` the heir of the earlier ones with its key.
    fn join_generations(&mut self, index: usize, key: &Key<'_>) {
        let family = elements::own_family(key);
        if !self.inherited.contains_key(&index) && self.in_use.insert(family) {
            self.inherited.insert(index, family);
        }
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

impl<'a> Editor<'a, '_> {
    /// Returns whether the client has seen an element in this child of an array, or its removal.
    fn is_used(
        &mut self,
        node: &Node<'a>,
        old: &OldList<'a>,
        key: &Key<'a>,
    ) -> Result<bool, Fault> {
        let is_in_tree = node.find(key).is_ok_and(|child| {
            let (_, value) = &node.children[child];
            old.is_element[child] || value.is_removed() || self.view.is_present(value)
        });
        let removed = |editor: &mut Self| editor.removals.at(&editor.view.path);
        Ok(is_in_tree || self.enter(key, 0, removed)?.iter().any(Entry::is_value))
    }

    /// Returns unused positions for `values`. Without a `tag`, equal writes get the same ones.
    pub(super) fn allocate(
        &mut self,
        (node, old): (&Node<'a>, &OldList<'a>),
        gap: Gap<'_>,
        values: &[&str],
        tag: Option<u32>,
    ) -> Result<Vec<Position>, Fault> {
        let mut positions = position::allocate(gap, values, tag);
        if tag.is_some() {
            return Ok(positions);
        }
        let mut salt = values.iter().fold(0, |seed, value| hash(seed, value.as_bytes()));
        loop {
            let mut is_used = false;
            // The other positions are children of the last of these.
            for position in positions.iter().take(SHARED_VALUES + 1) {
                is_used = is_used || self.is_used(node, old, &Key::Slot(position.clone()))?;
            }
            if !is_used {
                return Ok(positions);
            }
            salt = hash(salt, b"used");
            positions = position::allocate(gap, values, Some(salt as u32));
        }
    }

    /// Returns the key and the position of the element at `index`, which does not stay at its old one.
    pub(super) fn name(
        &mut self,
        (node, old): (&mut Node<'a>, &OldList<'a>),
        names: &mut Names<'a>,
        (index, json, step): (usize, &'a str, Step),
        position: Position,
    ) -> Result<(Key<'a>, Position), Fault> {
        let key = match step {
            Step::Move { child } => Some(node.children[child].0.clone()),
            // As a later generation, it would not conflict with a concurrent removal of the old element.
            Step::Succeed { child } if self.has_key_of(json, &node.children[child].0) => None,
            _ => self.unused_key((node, old), names, index, json)?,
        };
        if let Some(salt) = self.attempt_salt.filter(|_| self.tag.is_some())
            && matches!((step, &key), (Step::Insert, None))
        {
            names.join_attempts(index, &position, salt);
        }
        let position = names.with_family(index, key.as_ref(), position);
        Ok((key.unwrap_or_else(|| Key::Slot(position.clone())), position))
    }

    fn has_key_of(&self, json: &'a str, key: &Key<'_>) -> bool {
        let id = self.view.policy().key().of(json);
        id.is_some_and(|id| elements::own_family(&Key::Id(id)) == elements::own_family(key))
    }

    /// Returns the first unused generation of a new element's key. Returns `None` if it has no key, or
    /// another element has the same. Inserting a key resolves the conflicts of its earlier generations.
    fn unused_key(
        &mut self,
        (node, old): (&mut Node<'a>, &OldList<'a>),
        names: &mut Names<'a>,
        index: usize,
        json: &'a str,
    ) -> Result<Option<Key<'a>>, Fault> {
        let Some(id) = self.view.policy().key().of(json) else { return Ok(None) };
        let mut generation = 0;
        let key = loop {
            let key = Key::of_generation(id.clone(), generation);
            if !self.is_used(node, old, &key)? {
                break key;
            }
            if let Ok(child) = node.find(&key) {
                let (_, child) = &mut node.children[child];
                if self.view.is_present(child) {
                    return Ok(None);
                }
                if child.has_change() {
                    self.enter(&key, index, |editor| editor.remove(child));
                }
            }
            generation += 1;
        };
        if !names.new_keys.insert(key.clone()) {
            return Ok(None);
        }
        if generation > 0 {
            names.join_generations(index, &key);
        }
        Ok(Some(key))
    }
}
