//! Restores the version that a client read: the entries that it has seen, and whose removal it has not.

use kinfold_reconciler::Span;
use kinfold_reconciler::varint::Fault;

use crate::history::{ClientCopy, Record};
use crate::state::Actor;
use crate::tree::{Content, Entry, Node, Stamp};

/// The writes of a state that a client has not seen. By default, there are none.
#[derive(Default)]
pub struct Version {
    /// The same as `by_actor`, in the form that texts need.
    pub unseen: Vec<Span>,
    /// Ascending, inclusive ranges of counters.
    by_actor: Vec<Vec<(u64, u64)>>,
}

impl Version {
    /// Returns `None` if the log no longer has what the client saw.
    pub fn new(unseen: &[Span], actors: &[Actor<'_>], records: &[Record<'_>]) -> Option<Self> {
        let ranges = |actor: &Actor<'_>| {
            let spans = unseen.iter().filter(|span| span.actor == *actor.id);
            let ranges = spans.map(|span| (span.first.max(actor.first), span.last.min(actor.last)));
            ranges.filter(|(first, last)| first <= last).collect()
        };
        let mut version =
            Version { unseen: Vec::new(), by_actor: actors.iter().map(ranges).collect() };
        let is_edit = |span: &Span| {
            actors.iter().any(|actor| {
                *actor.id == span.actor && actor.first <= span.first && span.last <= actor.last
            })
        };
        // Only the first write in a context can lack the earlier ones.
        let first_seen = records.iter().find(|record| version.has_seen(record.stamp));
        let mut imports = (0..actors.len()).filter(|actor| actors[*actor].is_import()).peekable();
        let may_lack_import = imports.peek().is_some() && !unseen.iter().all(is_edit);
        match first_seen.map(|record| &record.copy) {
            Some(ClientCopy::Complete(counters)) => {
                counters.iter().for_each(|(actor, counter)| version.mark_seen(*actor, *counter));
            }
            Some(ClientCopy::Rewritten) if may_lack_import => {
                imports.for_each(|actor| version.by_actor[actor] = vec![(1, 1)]);
            }
            // The client has read an earlier plain value.
            _ if may_lack_import => return None,
            _ => {}
        }

        let (mut lacks_forgotten, mut has_forgotten) = (false, false);
        for (actor, ranges) in actors.iter().zip(&version.by_actor) {
            let spans =
                ranges.iter().map(|&(first, last)| Span { actor: actor.id.to_vec(), first, last });
            version.unseen.extend(spans);
            let (first, last) = ranges.first().copied().unwrap_or((u64::MAX, 0));
            lacks_forgotten |= first <= actor.forgotten;
            has_forgotten |= actor.forgotten > 0 && (first > actor.first || last < actor.forgotten)
                || actor.is_import() && ranges.is_empty();
        }
        version.unseen.sort_by_key(|span| span.first);
        // A client that has seen only logged edits needs no older record.
        (!lacks_forgotten || !has_forgotten).then_some(version)
    }

    fn mark_seen(&mut self, actor: usize, counter: u64) {
        self.by_actor[actor].retain_mut(|(first, last)| {
            *first = counter.saturating_add(1).max(*first);
            first <= last
        });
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

    /// Returns the client's tree. It also has the [cumulative](Entry::is_cumulative) entries that the
    /// client has not seen.
    pub fn restore<'a>(
        &self,
        current: &Node<'a>,
        records: Vec<Record<'a>>,
    ) -> Result<Node<'a>, Fault> {
        let (seen, unseen): (Vec<_>, Vec<_>) =
            records.into_iter().partition(|record| self.has_seen(record.stamp));
        let mut restored = Node::default();
        for mut record in unseen {
            while let Some((path, mut removed)) = record.next_removal()? {
                // A later state of a text includes the earlier ones.
                removed.retain(&|entry| {
                    self.has_seen(entry.stamp)
                        || matches!(&entry.content, Content::Text(state) if !state.is_empty())
                });
                if !removed.is_empty() {
                    restored.descend(&path).union(removed);
                }
            }
        }
        // Concurrent edits can remove the same entry.
        for mut record in seen {
            while !restored.is_empty()
                && let Some((path, removed)) = record.next_removal()?
            {
                if let Some(node) = restored.get_mut(&path) {
                    node.subtract(removed);
                }
            }
        }
        let mut tree = current.clone();
        tree.retain(&|entry| self.includes(entry));
        tree.union(restored);
        Ok(tree)
    }
}
