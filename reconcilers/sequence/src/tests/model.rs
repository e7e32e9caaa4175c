//! A reference RGA: a tree with one node per element, as in the paper. It never purges content and
//! shares no code with the real implementation.

use std::collections::{BTreeMap, BTreeSet};

/// A write's node and sequence number.
pub type WriteId = (u8, u64);
/// An element's Lamport time, write, and offset within that write.
type ElementId = (u32, WriteId, u32);

#[derive(Clone, Debug)]
struct Element {
    predecessor: Option<ElementId>,
    /// The element's id before its first move.
    origin: ElementId,
    content: String,
    deleted_by: BTreeSet<(u32, WriteId)>,
}

#[derive(Clone, Debug, Default)]
pub struct RgaModel {
    elements: BTreeMap<ElementId, Element>,
    pub writes: BTreeSet<WriteId>,
}

/// Removes `count` elements at `at`, then either inserts new ones there or moves the removed ones
/// to `to`.
#[derive(Clone, Debug)]
pub struct Step {
    pub at: usize,
    pub count: usize,
    pub insert: Vec<String>,
    pub to: Option<usize>,
}

impl RgaModel {
    pub fn merge_from(&mut self, other: &RgaModel) {
        self.writes.extend(&other.writes);
        for (id, element) in &other.elements {
            let ours = self.elements.entry(*id).or_insert_with(|| element.clone());
            ours.deleted_by.extend(&element.deleted_by);
        }
    }

    /// Returns the live elements in the version `seen`, including superseded destinations of moves.
    fn live_ids(&self, seen: &BTreeSet<WriteId>) -> Vec<ElementId> {
        let mut children = BTreeMap::<_, Vec<ElementId>>::new();
        for (id, element) in &self.elements {
            children.entry(element.predecessor).or_default().push(*id);
        }
        let (mut order, mut stack) = (Vec::new(), children.remove(&None).unwrap_or_default());
        while let Some(id) = stack.pop() {
            let deleted_by = &self.elements[&id].deleted_by;
            if seen.contains(&id.1) && !deleted_by.iter().any(|(_, by)| seen.contains(by)) {
                order.push(id);
            }
            stack.extend(children.remove(&Some(id)).unwrap_or_default());
        }
        order
    }

    fn visible_ids(&self, seen: &BTreeSet<WriteId>) -> Vec<ElementId> {
        let live_ids = self.live_ids(seen);
        let newest: BTreeMap<ElementId, ElementId> =
            (live_ids.iter().collect::<BTreeSet<_>>().into_iter())
                .map(|id| (self.elements[id].origin, *id))
                .collect();
        let is_newest = |id: &ElementId| newest[&self.elements[id].origin] == *id;
        live_ids.iter().copied().filter(is_newest).collect()
    }

    pub fn view(&self, seen: &BTreeSet<WriteId>) -> Vec<String> {
        let content = |id| self.elements[&id].content.clone();
        self.visible_ids(seen).into_iter().map(content).collect()
    }

    /// Applies `steps` as `write`, for a client that had seen the writes in `seen`.
    pub fn edit(
        &mut self,
        write: WriteId,
        seen: &BTreeSet<WriteId>,
        steps: &[Step],
        is_list: bool,
    ) {
        let times = self.elements.iter().flat_map(|(id, element)| {
            let deletions = element.deleted_by.iter().map(|(time, _)| *time);
            deletions.chain([id.0])
        });
        let (time, mut number) = (times.max().unwrap_or(0) + 1, 0);
        let seen = &seen.iter().copied().chain([write]).collect();
        self.writes.insert(write);
        for step in steps {
            let removed = &self.visible_ids(seen)[step.at..step.at + step.count];
            let replaced = removed.first().copied().filter(|_| step.to.is_none());
            let removed: Vec<Element> =
                removed.iter().map(|entry| self.elements[entry].clone()).collect();
            for id in self.live_ids(seen) {
                let element = self.elements.get_mut(&id).expect("the element exists");
                if removed.iter().any(|entry| entry.origin == element.origin) {
                    element.deleted_by.insert((time, write));
                }
            }
            let at = step.to.unwrap_or(step.at);
            let mut predecessor =
                replaced.or(at.checked_sub(1).map(|entry| self.visible_ids(seen)[entry]));
            let moved = removed.into_iter().filter(|_| step.to.is_some());
            let moved = moved.map(|element| match is_list {
                true => (element.content, Some(element.origin), BTreeSet::new()),
                false => (element.content, None, element.deleted_by),
            });
            let new = step.insert.iter().map(|entry| (entry.clone(), None, BTreeSet::new()));
            for (content, origin, deleted_by) in moved.chain(new) {
                let id = (time, write, number);
                let element = Element {
                    predecessor: predecessor.replace(id),
                    origin: origin.unwrap_or(id),
                    content,
                    deleted_by,
                };
                self.elements.insert(id, element);
                number += 1;
            }
        }
    }
}
