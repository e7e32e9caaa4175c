//! Bounds the values that an item keeps besides its document.
//!
//! No value is dropped to make room. Instead, a write that would add one beyond the limit is rejected, and its
//! client can repeat it on the current version.

use std::collections::BTreeSet;

use kinfold_reconciler::varint::Fault;

use crate::conflicts::is_settled;
use crate::tree::{Container, Key, Node};
use crate::view::{Candidate, View};

/// The number of losing values of an item. Beyond it, no client is resolving them.
const MAX_LOSERS: usize = 1_000;
/// Their total size. Every write stores them again.
const MAX_LOSER_BYTES: usize = 1 << 20;

/// The values of a tree that a read does not show.
#[derive(Clone, Copy, Default)]
pub struct Losers {
    count: usize,
    bytes: usize,
}

impl Losers {
    pub fn of<'a>(view: &mut View<'a, '_>, root: &Node<'a>) -> Result<Self, Fault> {
        let mut losers = Losers::default();
        losers.visit(view, root)?;
        Ok(losers)
    }

    pub fn exceed(self, other: Losers) -> bool {
        self.count > other.count || self.bytes > other.bytes
    }

    pub fn exceed_limit(self) -> bool {
        self.exceed(Losers { count: MAX_LOSERS, bytes: MAX_LOSER_BYTES })
    }

    fn add(&mut self, bytes: usize) {
        (self.count, self.bytes) = (self.count + 1, self.bytes + bytes);
    }

    fn visit<'a>(&mut self, view: &mut View<'a, '_>, node: &Node<'a>) -> Result<(), Fault> {
        if is_settled(node, 0) {
            return Ok(());
        }
        let winner = view.resolve(node)?.winner;
        let values = node.entries.iter().filter(|entry| entry.is_value() && !entry.is_filler());
        values.filter(|it| view.candidate(it) != winner).for_each(|it| self.add(it.size()));
        // The hidden copies from concurrent creations give an array its order, until it is next edited.
        let mut hidden = BTreeSet::new();
        if winner == Some(Candidate::Container(Container::Array)) && view.creations(node).len() == 1
        {
            hidden.extend(view.elements(node)?.copies.into_values().flatten());
        }
        for (index, (key, child)) in node.children.iter().enumerate() {
            let is_shown = winner == Some(Candidate::Container(key.container()))
                && (matches!(key, Key::Field(_)) || view.is_present(child))
                && !hidden.contains(&index);
            if is_shown {
                view.enter(key, index, |view| self.visit(view, child))?;
            } else if child.has_change() {
                self.add(child.time_and_size().1);
            }
        }
        Ok(())
    }
}
