//! Edits arrays, as lists or as sets.

use std::collections::BTreeMap;
use std::ops::Range;

use kinfold_reconciler::json::text;
use kinfold_sequence::embedded::{diff_lines, entry_id};

use super::{Children, Editor, Failure, Outcome};
use crate::options::Policy;
use crate::patch::Intent;
use crate::position::{self, Gap, Position};
use crate::tree::{Container, Content, Entry, Key, Node, unique_ids};

/// How many removed elements may precede one that was edited in place. Keeps the search linear.
const MAX_SKIPPED_ELEMENTS: usize = 4;

/// An element of the client's version.
struct OldElement<'a> {
    key: Key<'a>,
    position: Position,
    /// `None` if the element's key is its id.
    json: Option<String>,
}

/// Returns the line by which the diff aligns an element. No JSON value starts with `#`.
fn line<'l>(id: Option<&'l str>, json: &'l str) -> [&'l str; 3] {
    id.map_or(["", json, "\n"], |id| ["#", id, "\n"])
}

/// Returns whether two objects have an equal field, or two arrays an equal first element.
fn are_similar(old: &str, new: &str) -> bool {
    if Container::of(old) == Some(Container::Array) {
        return text::items(old).next() == text::items(new).next();
    }
    let old = BTreeMap::from_iter(text::members(old));
    text::members(new).any(|(name, value)| old.get(name) == Some(&value))
}

impl<'a> Editor<'a, '_> {
    fn old_elements(&mut self, node: &Node<'a>) -> Result<Vec<OldElement<'a>>, Failure> {
        let mut elements = Vec::new();
        for (index, (position, child)) in self.view.elements(node).into_iter().enumerate() {
            let (key, child) = &node.children[child];
            let json = match key {
                Key::Id(_) => None,
                _ => self.view.enter(key, index, |view| view.json(child))?,
            };
            elements.push(OldElement { key: key.clone(), position: position.to_vec(), json });
        }
        Ok(elements)
    }

    /// Returns, for each new element, the index of the old one that it continues in the same place.
    fn align(
        &mut self,
        old: &[OldElement<'a>],
        values: &[&str],
        ids: &[Option<&str>],
    ) -> Vec<Option<usize>> {
        let old_lines = String::from_iter(old.iter().flat_map(|element| match &element.key {
            Key::Id(id) => line(Some(id), ""),
            _ => line(None, element.json.as_deref().unwrap_or_default()),
        }));
        let new_lines =
            String::from_iter(ids.iter().zip(values).flat_map(|(id, json)| line(*id, json)));
        let (mut sources, mut next) = (Vec::with_capacity(values.len()), 0);
        for (removed, inserted) in diff_lines(&old_lines, &new_lines) {
            sources.extend((next..removed.start).map(Some));
            next = removed.end;
            self.pair(old, removed, (inserted, values, ids), &mut sources);
        }
        sources.extend((next..old.len()).map(Some));
        sources
    }

    /// Finds the elements without an id that were edited in place.
    fn pair(
        &mut self,
        old: &[OldElement<'a>],
        mut removed: Range<usize>,
        (mut inserted, values, ids): (Range<usize>, &[&str], &[Option<&str>]),
        sources: &mut Vec<Option<usize>>,
    ) {
        while let Some(index) = inserted.next() {
            let is_balanced = removed.len() == inserted.len() + 1;
            let mut continues = |source: &usize| {
                let (Some(json), None) = (&old[*source].json, ids[index]) else { return false };
                match Container::of(json) {
                    None => {
                        let policy =
                            self.enter(&old[*source].key, index, |editor| editor.view.policy());
                        is_balanced && *policy != Policy::Latest
                    }
                    container => {
                        container == Container::of(values[index])
                            && (is_balanced || are_similar(json, values[index]))
                    }
                }
            };
            let surplus =
                removed.len().saturating_sub(inserted.len() + 1).min(MAX_SKIPPED_ELEMENTS);
            let source = removed.clone().take(surplus + 1).find(&mut continues);
            removed.start =
                source.map_or(removed.start + usize::from(is_balanced), |source| source + 1);
            sources.push(source);
        }
    }

    pub(super) fn write_list(
        &mut self,
        node: &mut Node<'a>,
        new: &'a str,
        intent: &Intent<'_>,
    ) -> Outcome {
        let values = Vec::from_iter(text::items(new));
        let (ids, old) = (unique_ids(&values), self.old_elements(node)?);
        // Members of a set, and elements whose id was a duplicate, get new keys only with a change.
        let has_other_keys = self.view.is_set(node)
            || old.iter().any(|old| old.json.as_deref().and_then(entry_id).is_some());
        if has_other_keys && !intent.resolves() && self.view.json(node)?.as_deref() == Some(new) {
            return Ok(());
        }
        let sources = self.align(&old, &values, &ids);

        let mut is_kept = vec![false; node.children.len()];
        let sourced_keys = sources.iter().flatten().map(|source| old[*source].key.clone());
        for key in sourced_keys.chain(ids.iter().flatten().map(|id| Key::Id(id))) {
            node.find(&key).into_iter().for_each(|index| is_kept[index] = true);
        }
        self.remove_elements(node, &is_kept, intent);

        let (mut children, mut index, mut next_old) = (Children::new(node), 0, 0);
        for run in sources.chunk_by(|one, next| one.is_none() && next.is_none()) {
            let range = index..index + run.len();
            index = range.end;
            if let Some(source) = run[0] {
                let (key, index) = (&old[source].key, range.start);
                let intent = match intent.of_element(index) {
                    // A patch that inserts a duplicate need not mean this copy.
                    Intent::Assign if Container::of(values[index]).is_none() => &Intent::Resolve,
                    intent => intent,
                };
                self.enter(key, index, |editor| {
                    editor.write(children.get(key), values[index], intent)
                })?;
                next_old = source + 1;
                continue;
            }
            let next_kept = sources.get(range.end).copied().flatten().unwrap_or(old.len());
            let replaces_left = next_old < next_kept;
            let right = next_old + usize::from(replaces_left);
            let gap = Gap {
                left: right.checked_sub(1).map_or(&[], |left| &old[left].position),
                right: old.get(right).map(|element| &element.position[..]),
                replaces_left,
            };
            for (index, position) in
                range.clone().zip(position::allocate(gap, &values[range], self.tag))
            {
                let (key, position) = match ids[index] {
                    Some(id) => (Key::Id(id), Some(position)),
                    None => (Key::Slot(position), None),
                };
                let child = children.get(&key);
                self.enter(&key, index, |editor| {
                    editor.write(child, values[index], intent.of_element(index))?;
                    if let Some(position) = position {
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
            let is_assigned = matches!(intent.of_element(index), Intent::Assign);
            let (was_assigned, _) = members.entry(json).or_insert((false, false));
            *was_assigned |= is_assigned;
        }
        let mut is_kept = vec![false; node.children.len()];
        for (json, child) in self.view.members(node)? {
            if let Some((false, is_present)) = members.get_mut(&*json) {
                (is_kept[child], *is_present) = (true, true);
            }
        }
        self.remove_elements(node, &is_kept, intent);
        let mut children = Children::new(node);
        for (json, _) in members.into_iter().filter(|(_, (_, is_present))| !is_present) {
            self.add(children.get(&Key::Member(json)), Content::Json(""));
        }
        children.finish();
        Ok(())
    }

    /// Removes the elements that are not kept, and the orphans if the write resolves conflicts.
    fn remove_elements(&mut self, node: &mut Node<'a>, is_kept: &[bool], intent: &Intent<'_>) {
        for ((key, child), is_kept) in node.children.iter_mut().zip(is_kept) {
            if !is_kept
                && key.container() == Container::Array
                && (intent.resolves() || self.view.is_present(child))
            {
                self.enter(key, 0, |editor| editor.remove(child));
            }
        }
    }
}
