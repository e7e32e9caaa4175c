//! Edits: changes to a CRDT, such as collaborative text, relative to the version that the client
//! read.
//!
//! An edit is either an operation or a full modified document, and is applied like any operation.
//! The module also receives the writes that the client had not seen, so that it can reconstruct the
//! client's base version.
//!
//! Guarantees: the module only gets a state that includes everything the client saw. The context in
//! a minimal response covers only the client's own copy, so its next edit preserves concurrent
//! changes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::context::{Context, Seen};
use super::dot::{Actor, Dot};
use super::message::Refusal;
use super::once::{Once, is_key};

/// A client's edit of a CRDT, based on a version that it has read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Edit {
    pub body: Bytes,
    /// Whether the body is the full modified document instead of an operation.
    pub is_whole: bool,
    /// The causal context of the version that the client edited.
    pub client: Context,
    /// Whether to respond with only a context, because the client continues from its local copy.
    pub is_brief: bool,
}

/// An inclusive range of one actor's write counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct Span {
    pub actor: Actor,
    pub first: u64,
    pub last: u64,
}

/// The metadata that a module needs to reconstruct an edit's base version.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
pub struct Basis {
    pub is_whole: bool,
    /// The item's writes that the client had not seen, in ascending order.
    pub unseen: Vec<Span>,
}

/// Returns the context's entries for nodes, skipping idempotency keys.
fn nodes(context: &Context) -> impl Iterator<Item = (Actor, &Seen)> {
    context.iter().filter(|(actor, _)| !is_key(*actor))
}

impl Edit {
    /// Compares the client's context with the item's to find the writes that the client has not
    /// seen.
    ///
    /// Writes of actors truncated from the item's context count as seen. They predate the oldest
    /// remaining actor's, so the edit is rejected unless the client has seen those. It is also
    /// rejected if the item is missing a write that the client saw.
    pub(crate) fn basis(&self, item: &Context, max_actors: usize) -> Result<Basis, Refusal> {
        let oldest = nodes(item).min_by_key(|(_, seen)| seen.newest_us);
        let oldest = oldest.filter(|_| nodes(item).count() >= max_actors);
        if oldest.is_some_and(|(actor, seen)| self.client.highest(actor) < seen.highest()) {
            return Err(Refusal::BadOperation(
                "the Kinfold-Context is missing, or older than what the item remembers (max_actors): \
                 read the item again, and change what you get"
                    .to_owned(),
            ));
        }
        let is_lacking = |(actor, seen): (Actor, &Seen)| {
            let is_forgotten = oldest.is_some_and(|(_, it)| seen.newest_us <= it.newest_us);
            item.highest(actor) < seen.highest() && !is_forgotten
        };
        if nodes(&self.client).any(is_lacking) {
            return Err(Refusal::NotReady(
                "the nodes that answered do not have the version that the Kinfold-Context names: send \
                 this again in a moment, or read the item again, and change what you get"
                    .to_owned(),
            ));
        }
        let unseen = nodes(item).flat_map(|(actor, seen)| self.unseen(actor, seen));
        Ok(Basis { is_whole: self.is_whole, unseen: unseen.collect() })
    }

    /// Returns the ranges of one actor's writes that the client has not seen.
    fn unseen(&self, actor: Actor, item: &Seen) -> Vec<Span> {
        let own = nodes(&self.client).find(|(known, _)| *known == actor);
        let (upto, single) = own.map_or((0, &[][..]), |(_, it)| (it.contiguous, &it.beyond[..]));
        // If the actor was once truncated from the context, only its later writes are known.
        let known_from = match item.contiguous {
            0 => item.beyond.first().copied().unwrap_or(1),
            _ => 1,
        };
        let (mut spans, mut first) = (Vec::new(), known_from.max(upto.saturating_add(1)));
        for seen in single.iter().copied().chain([item.highest().saturating_add(1)]) {
            if first < seen {
                let last = seen - 1;
                spans.push(Span { actor, first, last });
            }
            first = first.max(seen.saturating_add(1));
        }
        spans
    }

    /// Returns the context of the client's local copy after this edit, given the edit's dot and
    /// timestamp.
    pub(crate) fn context_after(&self, (dot, written_at_us): (Dot, u64)) -> Context {
        let mut context = self.client.clone();
        context.add(dot, written_at_us);
        context
    }

    /// Returns the client's context for a deduplicated retry. The original dot can be recovered
    /// only while it is its actor's latest write; otherwise the context is empty and the client
    /// must read again.
    pub(crate) fn context_after_repeat(&self, once: Once, item: &Context) -> Context {
        let written_at_us = item.newest_of(once.dot().actor);
        let mut writers = nodes(item).filter(|(_, seen)| seen.newest_us == written_at_us);
        match (writers.next(), writers.next()) {
            (Some((actor, seen)), None) => {
                let counter = seen.highest();
                self.context_after((Dot { actor, counter }, written_at_us))
            }
            _ => Context::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dot::Epoch;
    use crate::id::NodeId;

    fn dot(node: u64, counter: u64) -> Dot {
        let (node, epoch) = (NodeId(node), Epoch(1));
        let actor = Actor { node, epoch };
        Dot { actor, counter }
    }

    /// Builds a context in which higher node ids have later timestamps.
    fn context(writes: &[(u64, &[u64])]) -> Context {
        let mut context = Context::new();
        for (node, counters) in writes {
            for counter in *counters {
                context.add(dot(*node, *counter), node * 100 + counter);
            }
        }
        context
    }

    fn edit(client: &[(u64, &[u64])]) -> Edit {
        Edit { body: Bytes::new(), is_whole: true, client: context(client), is_brief: true }
    }

    fn unseen(edit: &Edit, item: &Context, max_actors: usize) -> Vec<(u64, u64, u64)> {
        let spans = edit.basis(item, max_actors).expect("it is taken").unseen;
        let plain = |span: Span| (span.actor.node.0, span.first, span.last);
        spans.into_iter().map(plain).collect()
    }

    #[test]
    fn the_module_is_told_the_gaps_in_what_the_client_saw() {
        let item = context(&[(1, &[1, 2, 3, 4, 5, 6, 7]), (2, &[1, 2])]);
        let client = edit(&[(1, &[1, 2, 5, 6])]);
        assert_eq!(unseen(&client, &item, 20), [(1, 3, 4), (1, 7, 7), (2, 1, 2)]);
        assert_eq!(unseen(&edit(&[]), &item, 20), [(1, 1, 7), (2, 1, 2)]);
        let client = edit(&[(1, &[1, 2, 3, 4, 5, 6, 7]), (2, &[1, 2])]);
        assert_eq!(unseen(&client, &item, 20), []);
    }

    #[test]
    fn an_edit_waits_for_a_node_that_lacks_its_version() {
        let item = context(&[(1, &[1, 2])]);
        for client in [edit(&[(1, &[1, 2, 3])]), edit(&[(2, &[1])])] {
            assert!(matches!(client.basis(&item, 20), Err(Refusal::NotReady(_))));
        }
    }

    #[test]
    fn forgotten_writes_count_as_seen_only_for_clients_that_are_new_enough() {
        // Node 1 is truncated from the context. Node 4 was truncated, and then wrote again.
        let item = context(&[(2, &[1, 2]), (3, &[1]), (4, &[8, 9])]);
        let client = edit(&[(1, &[1]), (2, &[1, 2]), (4, &[8])]);
        assert_eq!(unseen(&client, &item, 3), [(3, 1, 1), (4, 9, 9)]);
        for client in [edit(&[(1, &[1]), (2, &[1])]), edit(&[])] {
            let refused = client.basis(&item, 3);
            assert!(matches!(refused, Err(Refusal::BadOperation(_))));
        }
    }

    #[test]
    fn a_repeat_is_told_its_own_copy_or_nothing() {
        let (once, client) = (Once::of_numbers(7, 7), edit(&[(1, &[1])]));
        let mut item = context(&[(1, &[1, 2, 3]), (2, &[1])]);
        item.add(once.dot(), 103);
        let own = context(&[(1, &[1, 3])]);
        assert_eq!(client.context_after_repeat(once, &item), own);
        item.add(dot(1, 4), 300);
        assert_eq!(client.context_after_repeat(once, &item), Context::new());
    }
}
