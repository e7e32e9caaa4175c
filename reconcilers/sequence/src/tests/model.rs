//! The plainest sequence that could be right: a tree with one node for each unit, as the paper has it. It
//! forgets nothing, and shares no code with the real one.

use std::collections::{BTreeMap, BTreeSet};

/// A write: its node, and its number there.
pub type WriteId = (u8, u64);
/// Time, write, and the number of the unit in that write.
type ElementId = (u32, WriteId, u32);

#[derive(Clone, Debug)]
struct Element {
    predecessor: Option<ElementId>,
    /// The name that it had before it was first moved.
    origin: ElementId,
    content: String,
    deleted_by: BTreeSet<(u32, WriteId)>,
}

#[derive(Clone, Debug, Default)]
pub struct RgaModel {
    elements: BTreeMap<ElementId, Element>,
    pub writes: BTreeSet<WriteId>,
}

/// One step: at a position it takes so many units, and puts in these, or puts those back elsewhere.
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

    /// All units that are there for somebody who has seen these writes, also at places that they have left.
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

    /// Carries out steps as this write, for a client that had seen these.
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
                let element = self.elements.get_mut(&id).expect("it is there");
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
