//! Edits: operations and whole copies for a data type that is told what their client had not seen, so
//! that it can work on the version that the client had before it.
//!
//! An edit is carried out like an operation. Promises: a module is only asked with a state that has all
//! that the client saw; the context of a brief answer names the client's own copy, and nothing that others
//! did meanwhile, so that its next edit keeps their changes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::context::{Context, Seen};
use super::dot::{Actor, Dot};
use super::message::Refusal;
use super::once::{Once, is_key};

/// What a client sends.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Edit {
    pub body: Bytes,
    /// Whether the body is a changed copy of the view. Otherwise it is an operation.
    pub is_whole: bool,
    /// The version that the client changed.
    pub client: Context,
    /// Whether the client goes on with its own copy, and wants no view.
    pub is_brief: bool,
}

/// Writes of one actor, from the first counter to the last.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct Span {
    pub actor: Actor,
    pub first: u64,
    pub last: u64,
}

/// What a module is told of an edit besides its body.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
pub struct Basis {
    pub is_whole: bool,
    /// The item's writes that the client had not seen, ascending.
    pub unseen: Vec<Span>,
}

/// The entries of a context that name nodes.
fn nodes(context: &Context) -> impl Iterator<Item = (Actor, &Seen)> {
    context.iter().filter(|(actor, _)| !is_key(*actor))
}

impl Edit {
    /// Holds the client's context against that of the item, which names `max_actors` nodes at most.
    ///
    /// Writes of nodes that the item has forgotten count as seen. They are older than those of the oldest
    /// node that it remembers, so the client must have seen that one's.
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

    /// The writes of one node that the client lacks.
    fn unseen(&self, actor: Actor, item: &Seen) -> Vec<Span> {
        let own = nodes(&self.client).find(|(known, _)| *known == actor);
        let (upto, single) = own.map_or((0, &[][..]), |(_, it)| (it.contiguous, &it.beyond[..]));
        // An item that had forgotten the node knows only its later writes.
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

    /// The context of the client's copy after this edit, which has this dot and time.
    pub(crate) fn context_after(&self, (dot, written_at_us): (Dot, u64)) -> Context {
        let mut context = self.client.clone();
        context.add(dot, written_at_us);
        context
    }

    /// The same for an edit that was carried out before. Its dot is only known while it is the last one of
    /// its node; after that the context is empty, and the client has to read.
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

    /// Later nodes write later.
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
        // Node 1 is forgotten, and node 4 was until it wrote again.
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
