//! The plainest sequence that could be right: a tree with one node for each unit, as the paper has it. It
//! forgets nothing, and shares no code with the real one.

use std::collections::{BTreeMap, BTreeSet};

/// A write: its node, and its number there.
pub type Write = (u8, u64);
/// Time, write, and the number of the unit in that write.
type Name = (u32, Write, u32);

#[derive(Clone, Debug)]
struct Leaf {
    behind: Option<Name>,
    /// The name that it had before it was first moved.
    origin: Name,
    content: String,
    deleted_by: BTreeSet<(u32, Write)>,
}

#[derive(Clone, Debug, Default)]
pub struct Tree {
    leaves: BTreeMap<Name, Leaf>,
    pub writes: BTreeSet<Write>,
}

/// One step: at a position it takes so many units, and puts in these, or puts those back elsewhere.
#[derive(Clone, Debug)]
pub struct Step {
    pub at: usize,
    pub count: usize,
    pub insert: Vec<String>,
    pub to: Option<usize>,
}

impl Tree {
    pub fn hear(&mut self, other: &Tree) {
        self.writes.extend(&other.writes);
        for (name, leaf) in &other.leaves {
            let own = self.leaves.entry(*name).or_insert_with(|| leaf.clone());
            own.deleted_by.extend(&leaf.deleted_by);
        }
    }

    /// All units that are there for somebody who has seen these writes, also at places that they have left.
    fn alive(&self, seen: &BTreeSet<Write>) -> Vec<Name> {
        let mut children = BTreeMap::<_, Vec<Name>>::new();
        for (name, leaf) in &self.leaves {
            children.entry(leaf.behind).or_default().push(*name);
        }
        let (mut order, mut left) = (Vec::new(), children.remove(&None).unwrap_or_default());
        while let Some(name) = left.pop() {
            let deleted_by = &self.leaves[&name].deleted_by;
            if seen.contains(&name.1) && !deleted_by.iter().any(|(_, by)| seen.contains(by)) {
                order.push(name);
            }
            left.extend(children.remove(&Some(name)).unwrap_or_default());
        }
        order
    }

    fn shown(&self, seen: &BTreeSet<Write>) -> Vec<Name> {
        let alive = self.alive(seen);
        let newest: BTreeMap<Name, Name> = (alive.iter().collect::<BTreeSet<_>>().into_iter())
            .map(|name| (self.leaves[name].origin, *name))
            .collect();
        let is_newest = |name: &Name| newest[&self.leaves[name].origin] == *name;
        alive.iter().copied().filter(is_newest).collect()
    }

    pub fn view(&self, seen: &BTreeSet<Write>) -> Vec<String> {
        let content = |name| self.leaves[&name].content.clone();
        self.shown(seen).into_iter().map(content).collect()
    }

    /// Carries out steps as this write, for a client that had seen these.
    pub fn edit(&mut self, write: Write, seen: &BTreeSet<Write>, steps: &[Step], is_list: bool) {
        let times = self.leaves.iter().flat_map(|(name, leaf)| {
            let deletions = leaf.deleted_by.iter().map(|(time, _)| *time);
            deletions.chain([name.0])
        });
        let (time, mut number) = (times.max().unwrap_or(0) + 1, 0);
        let seen = &seen.iter().copied().chain([write]).collect();
        self.writes.insert(write);
        for step in steps {
            let taken = &self.shown(seen)[step.at..step.at + step.count];
            let replaced = taken.first().copied().filter(|_| step.to.is_none());
            let taken: Vec<Leaf> = taken.iter().map(|it| self.leaves[it].clone()).collect();
            for name in self.alive(seen) {
                let leaf = self.leaves.get_mut(&name).expect("it is there");
                if taken.iter().any(|it| it.origin == leaf.origin) {
                    leaf.deleted_by.insert((time, write));
                }
            }
            let at = step.to.unwrap_or(step.at);
            let mut behind = replaced.or(at.checked_sub(1).map(|it| self.shown(seen)[it]));
            let moved = taken.into_iter().filter(|_| step.to.is_some());
            let moved = moved.map(|leaf| match is_list {
                true => (leaf.content, Some(leaf.origin), BTreeSet::new()),
                false => (leaf.content, None, leaf.deleted_by),
            });
            let new = step.insert.iter().map(|it| (it.clone(), None, BTreeSet::new()));
            for (content, origin, deleted_by) in moved.chain(new) {
                let name = (time, write, number);
                let leaf = Leaf {
                    behind: behind.replace(name),
                    origin: origin.unwrap_or(name),
                    content,
                    deleted_by,
                };
                self.leaves.insert(name, leaf);
                number += 1;
            }
        }
    }
}
