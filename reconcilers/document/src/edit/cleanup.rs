//! Removes what a tree no longer needs: expired markers, unused positions, and resolved conflicts.

use super::{Editor, Outcome};
use crate::conflicts::{is_expired_marker, is_settled};
use crate::tree::{Container, Content, Entry, Node};
use crate::view::{Candidate, Resolution};

impl<'a> Editor<'a, '_> {
    /// Removes the markers and unused positions up to `horizon`.
    pub fn clean_up(&mut self, node: &mut Node<'a>, horizon: u64) -> Outcome {
        if is_settled(node, horizon) {
            return Ok(());
        }
        let winner = self.view.resolve(node)?.winner;
        let holds_value = |child: &Node<'_>| child.has_value() || child.is_removed();
        for kind in losing_kinds(winner) {
            let mut children = node.children.iter().filter(|(key, _)| key.container() == kind);
            if !children.any(|(_, child)| holds_value(child) || child.has_change()) {
                self.remove_children(node, kind);
            }
        }
        if !node.has_value() {
            node.retain(&|entry| entry.content != Content::Removed || entry.stamp.time > horizon);
            let positions =
                node.extract(&|entry| entry.is_position() && entry.stamp.time <= horizon);
            self.log(positions);
        }
        let Some(Candidate::Container(container)) = winner else { return Ok(()) };
        let markers = node.children.iter().filter(|(key, child)| {
            key.container() == Container::Object && is_expired_marker(child, horizon)
        });
        let trace =
            markers.max_by_key(|(_, child)| child.time_and_size()).map(|(key, _)| key.clone());
        for (key, child) in &mut node.children {
            let is_leaf = child.children.is_empty() && is_settled(child, horizon);
            if !is_leaf && key.container() == container && trace.as_ref() != Some(key) {
                // Policies choose only among scalars, so the index does not matter.
                self.enter(key, 0, |editor| editor.clean_up(child, horizon))?;
            }
        }
        node.children.retain(|(_, child)| !child.is_empty());
        Ok(())
    }

    /// Removes the values of a register that the client has seen lose.
    pub(super) fn remove_losers(&mut self, node: &mut Node<'a>, resolution: &Resolution<'a>) {
        let loses = |entry: &mut Entry<'a>| {
            self.view.is_visible(entry)
                && !entry.is_position()
                && self.view.candidate(entry) != resolution.winner
        };
        let entries = node.entries.extract_if(.., loses).collect();
        self.log(Node { entries, children: Vec::new() });
        losing_kinds(resolution.winner).for_each(|kind| self.remove_children(node, kind));
    }

    /// Removes what the client has seen of a register's children of one kind.
    fn remove_children(&mut self, node: &mut Node<'a>, kind: Container) {
        let mut removed = Node::default();
        for (key, child) in node.children.iter_mut().filter(|(key, _)| key.container() == kind) {
            removed.children.push((key.clone(), child.extract(&|it| self.view.is_visible(it))));
        }
        node.children.retain(|(_, child)| !child.is_empty());
        self.log(removed);
    }
}

/// Returns the kinds of children that a register with this winner does not show.
fn losing_kinds(winner: Option<Candidate<'_>>) -> impl Iterator<Item = Container> {
    let kinds = [Container::Object, Container::Array].into_iter();
    kinds.filter(move |kind| winner != Some(Candidate::Container(*kind)))
}
