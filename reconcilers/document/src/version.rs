//! Restores the version that a client read: the entries that it has seen, and whose removal it has not.
//!
//! The node passes the writes that the client has *not* seen. Suppose that actor A has made the writes A1 to
//! A1200, so that the log has dropped the records up to A200:
//!
//! | the client has seen | restorable | why |
//! | --- | --- | --- |
//! | A1 to A900 | yes | The log has all that A901 to A1200 have removed |
//! | A1 to A100 | no | A101 may have removed one of the client's entries, and its record is gone |
//! | only A1100, its own PUT without a context | yes | Only later, logged writes can have removed its entries |

use std::collections::{BTreeMap, BTreeSet};

use kinfold_reconciler::Span;
use kinfold_reconciler::varint::Fault;

use crate::history::{ClientCopy, History, LogReader, Summary};
use crate::options::Step;
use crate::orphans::Reviver;
use crate::state::Actor;
use crate::texts;
use crate::tree::{Content, Entry, Key, Node, Stamp};

/// The writes of a state that a client has not seen. By default, there are none.
#[derive(Default)]
pub struct Version {
    /// For each actor of the state, ascending and inclusive ranges of counters.
    by_actor: Vec<Vec<(u64, u64)>>,
}

/// Returns whether all of these writes are edits in the state. The others are plain values from before the
/// table had this type, deletions, and merges.
pub fn are_edits(spans: &[Span], actors: &[Actor<'_>]) -> bool {
    spans.iter().all(|span| {
        let has_span = |actor: &Actor<'_>| actor.first <= span.first && span.last <= actor.last;
        actors.iter().any(|actor| *actor.id == span.actor && has_span(actor))
    })
}

impl Version {
    /// Returns the version that has all writes but these.
    pub fn without(unseen: &[Span], actors: &[Actor<'_>]) -> Self {
        let ranges = |actor: &Actor<'_>| {
            let spans = unseen.iter().filter(|span| span.actor == *actor.id);
            let ranges = spans.map(|span| (span.first.max(actor.first), span.last.min(actor.last)));
            ranges.filter(|(first, last)| first <= last).collect()
        };
        Version { by_actor: actors.iter().map(ranges).collect() }
    }

    /// Returns the version that has only these writes.
    pub fn with_only(seen: &[Span], actors: &[Actor<'_>]) -> Self {
        let ranges = |actor: &Actor<'_>| {
            let (mut ranges, mut next) = (Vec::new(), actor.first.max(1));
            for span in seen.iter().filter(|span| span.actor == *actor.id) {
                ranges.push((next, span.first.saturating_sub(1).min(actor.last)));
                next = next.max(span.last.saturating_add(1));
            }
            ranges.push((next, actor.last));
            ranges.retain(|(first, last)| first <= last);
            ranges
        };
        Version { by_actor: actors.iter().map(ranges).collect() }
    }

    /// Returns what the client had after the first logged write that it has seen.
    pub fn first_copy<'r>(&self, log: &'r LogReader<'_>) -> Option<&'r ClientCopy> {
        log.edits.iter().find(|edit| self.has_seen(edit.stamp)).map(|edit| &edit.copy)
    }

    /// Adds each actor's writes up to a counter.
    pub fn add_writes(&mut self, counters: &[(usize, u64)]) {
        for (actor, counter) in counters {
            self.by_actor[*actor].retain_mut(|(first, last)| {
                *first = counter.saturating_add(1).max(*first);
                first <= last
            });
        }
    }

    /// Takes away the imported plain values.
    pub fn remove_imports(&mut self, actors: &[Actor<'_>]) {
        let imports = self.by_actor.iter_mut().zip(actors).filter(|(_, actor)| actor.is_import());
        imports.for_each(|(ranges, _)| *ranges = vec![(1, 1)]);
    }

    /// Returns whether the client has seen all writes.
    pub fn is_current(&self) -> bool {
        self.by_actor.iter().all(Vec::is_empty)
    }

    /// Returns whether the client has seen none of the state's writes.
    pub fn is_empty(&self, actors: &[Actor<'_>]) -> bool {
        let mut writers = actors.iter().zip(&self.by_actor).filter(|(actor, _)| actor.has_writes());
        writers.all(|(actor, unseen)| unseen[..] == [(actor.first.max(1), actor.last)])
    }

    /// Returns whether the client has seen a write whose record the log has dropped.
    pub fn has_forgotten_writes(&self, actors: &[Actor<'_>]) -> bool {
        actors.iter().zip(&self.by_actor).any(|(actor, unseen)| {
            let lacks_all =
                |&(first, last): &(u64, u64)| first <= actor.first && actor.forgotten <= last;
            match actor.is_import() {
                // An import has never had a record.
                true => unseen.is_empty(),
                false => actor.forgotten > 0 && !unseen.first().is_some_and(lacks_all),
            }
        })
    }

    /// Returns whether the log still has all that was removed from this version.
    pub fn is_restorable(&self, actors: &[Actor<'_>]) -> bool {
        let lacks_forgotten_write = actors.iter().zip(&self.by_actor).any(|(actor, unseen)| {
            unseen.first().is_some_and(|(first, _)| *first <= actor.forgotten)
        });
        !(lacks_forgotten_write && self.has_forgotten_writes(actors))
    }

    /// Returns the unseen writes in the form that texts need.
    pub fn unseen(&self, actors: &[Actor<'_>]) -> Vec<Span> {
        let mut spans = Vec::new();
        for (actor, ranges) in actors.iter().zip(&self.by_actor) {
            spans.extend(ranges.iter().map(|&(first, last)| Span {
                actor: actor.id.to_vec(),
                first,
                last,
            }));
        }
        spans.sort_by_key(|span| span.first);
        spans
    }

    pub fn has_seen(&self, stamp: Stamp) -> bool {
        let Some(ranges) = self.by_actor.get(stamp.actor) else { return true };
        let next = ranges.partition_point(|(_, last)| *last < stamp.counter);
        ranges.get(next).is_none_or(|(first, _)| *first > stamp.counter)
    }

    /// Returns whether the client's tree has this entry of the current one.
    pub fn includes(&self, entry: &Entry<'_>) -> bool {
        self.has_seen(entry.stamp) || entry.is_cumulative()
    }

    /// Returns the client's tree, or `None` if one of its texts is ambiguous. The tree also has the
    /// [cumulative](Entry::is_cumulative) entries that the client has not seen.
    pub fn restore<'a>(
        &self,
        current: &Node<'a>,
        log: &LogReader<'a>,
        actors: &[Actor<'_>],
    ) -> Result<Option<Node<'a>>, Fault> {
        let mut restored = Node::default();
        let may_be_ours = |Summary { edit, sole_write }| {
            !self.has_seen(edit) && sole_write.is_none_or(|write| self.has_seen(write))
        };
        for (path, list) in log.lists() {
            for mut removed in log.select(list, may_be_ours)?.into_iter().map(|it| it.tree) {
                // A later state of a text includes the earlier ones.
                removed.retain(&|entry| {
                    self.has_seen(entry.stamp)
                        || matches!(&entry.content, Content::Text(state) if !state.is_empty())
                });
                if !removed.is_empty() {
                    restored.descend(path).union(removed);
                }
            }
        }
        // Concurrent edits can remove the same entry.
        let mut writes = BTreeSet::new();
        restored.for_each(&mut |entry| _ = writes.insert((entry.stamp.actor, entry.stamp.counter)));
        let may_be_restored = |Summary { edit, sole_write }| {
            sole_write.is_none_or(|write| writes.contains(&(write.actor, write.counter)))
                && self.has_seen(edit)
        };
        for (path, list) in log.lists() {
            if let Some(node) = restored.get_mut(path) {
                log.select(list, may_be_restored)?
                    .into_iter()
                    .for_each(|it| node.subtract(it.tree));
            }
        }
        let mut tree = current.clone();
        tree.retain(&|entry| self.includes(entry));
        tree.union(restored);
        Ok(texts::complete(&mut tree, self, actors).map(|()| tree))
    }
}

/// The entries whose removal a client has seen. The log is decoded only as far as they are needed.
pub struct SeenRemovals<'a, 'v> {
    history: &'a History<'a>,
    version: &'v Version,
    actors: &'v [Actor<'v>],
    log: Option<LogReader<'a>>,
    /// The union of the removals at each path that has been needed.
    trees: BTreeMap<Vec<Key<'a>>, Node<'a>>,
}

impl<'a, 'v> SeenRemovals<'a, 'v> {
    pub fn new(history: &'a History<'a>, version: &'v Version, actors: &'v [Actor<'v>]) -> Self {
        SeenRemovals { history, version, actors, log: None, trees: BTreeMap::new() }
    }

    fn tree(&mut self, path: &[Key<'a>]) -> Result<&mut Node<'a>, Fault> {
        let log = match &mut self.log {
            Some(log) => log,
            log => log.insert(self.history.open(self.actors)?),
        };
        if !self.trees.contains_key(path) {
            let mut tree = Node::default();
            let mut removals = log.select_at(path, |it| self.version.has_seen(it.edit))?;
            removals.sort_by_key(|removal| removal.edit.time);
            removals.into_iter().for_each(|removal| tree.union(removal.tree));
            self.trees.insert(path.to_vec(), tree);
        }
        Ok(self.trees.get_mut(path).expect("it was just inserted"))
    }

    /// Returns what completes the orphans of the client's version.
    pub fn reviver(&self) -> Result<Reviver<'a>, Fault> {
        Reviver::new(self.history, self.actors)
    }

    /// Returns the entries that were removed from one register.
    pub fn at(&mut self, path: &[Step<'a>]) -> Result<Vec<Entry<'a>>, Fault> {
        let (keys, mut entries) =
            (Vec::from_iter(path.iter().map(|(key, _)| key.clone())), Vec::new());
        for depth in 0..=keys.len() {
            let register = self.tree(&keys[..depth])?.get_mut(&keys[depth..]);
            entries.extend(register.into_iter().flat_map(|node| node.entries.iter().cloned()));
        }
        Ok(entries)
    }
}
