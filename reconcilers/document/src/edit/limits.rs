//! Bounds what a tree holds besides its document: losing values, and markers of removed fields.

use std::cmp::Reverse;

use super::{Editor, Outcome};
use crate::conflicts::{is_expired_marker, is_settled};
use crate::elements::Elements;
use crate::tree::{Container, Content, Entry, Node};
use crate::view::{Candidate, Resolution};

/// The number of losing values that an item keeps. Beyond it, no client is resolving them.
const MAX_LOSERS: usize = 100;
/// Their total size, not counting the newest. Every write stores them again.
const MAX_LOSER_BYTES: usize = 256 << 10;

/// Receives the time and the size of a losing value, and returns whether to remove it.
type LoserFilter<'f> = &'f mut dyn FnMut(u64, usize) -> bool;

impl<'a> Editor<'a, '_> {
    /// Removes the oldest losing values beyond the limits, and the markers and unused positions up to `horizon`.
    pub fn enforce_limits(&mut self, root: &mut Node<'a>, horizon: u64) -> Outcome {
        let mut losers = Vec::new();
        self.sweep(root, horizon, &mut |time, size| {
            losers.push(Reverse((time, size)));
            false
        })?;
        losers.sort_unstable();
        let mut bytes = 0;
        let first_excess = losers.iter().enumerate().skip(1).find(|(index, Reverse((_, size)))| {
            bytes += size;
            *index >= MAX_LOSERS || bytes > MAX_LOSER_BYTES
        });
        let Some((index, Reverse(cutoff))) = first_excess else { return Ok(()) };
        // One edit can have many losers of the same size.
        let mut spared = losers[..index].iter().filter(|Reverse(loser)| loser == cutoff).count();
        self.sweep(root, horizon, &mut |time, size| {
            let is_spared = (time, size) == *cutoff && spared > 0;
            spared -= usize::from(is_spared);
            (time, size) <= *cutoff && !is_spared
        })
    }

    fn sweep(
        &mut self,
        node: &mut Node<'a>,
        horizon: u64,
        should_remove: LoserFilter<'_>,
    ) -> Outcome {
        if is_settled(node, horizon) {
            return Ok(());
        }
        let resolution = self.view.resolve(node)?;
        self.remove_losers(node, &resolution, should_remove);
        if !node.has_value() {
            node.retain(&|entry| entry.content != Content::Removed || entry.stamp.time > horizon);
            let positions =
                node.extract(&|entry| entry.is_position() && entry.stamp.time <= horizon);
            self.log(positions);
        }
        let Some(Candidate::Container(container)) = resolution.winner else { return Ok(()) };
        let mut indexes = vec![0; node.children.len()];
        if container == Container::Array {
            let Elements { shown, copies, .. } = self.view.elements(node)?;
            shown.iter().enumerate().for_each(|(index, element)| indexes[element.child] = index);
            // The copies from concurrent creations give the array its order, until it is next edited.
            let has_one_creation = self.view.creations(node).len() == 1;
            for copy in copies.into_values().flatten().filter(|_| has_one_creation) {
                let (key, child) = &mut node.children[copy];
                let (time, size) = child.time_and_size();
                if should_remove(time, size) {
                    self.enter(key, 0, |editor| editor.remove(child));
                }
            }
        }
        let markers = node.children.iter().filter(|(key, child)| {
            key.container() == Container::Object && is_expired_marker(child, horizon)
        });
        let trace =
            markers.max_by_key(|(_, child)| child.time_and_size()).map(|(key, _)| key.clone());
        for ((key, child), index) in node.children.iter_mut().zip(indexes) {
            let is_leaf = child.children.is_empty() && is_settled(child, horizon);
            if !is_leaf && key.container() == container && trace.as_ref() != Some(key) {
                self.enter(key, index, |editor| editor.sweep(child, horizon, should_remove))?;
            }
        }
        node.children.retain(|(_, child)| !child.is_empty());
        Ok(())
    }

    /// Removes the selected values of a register that the client has seen lose.
    pub(super) fn remove_losers(
        &mut self,
        node: &mut Node<'a>,
        resolution: &Resolution<'a>,
        should_remove: LoserFilter<'_>,
    ) {
        let winner = resolution.winner;
        let loses = |entry: &Entry<'a>| {
            !entry.is_position() && winner.is_some() && self.view.candidate(entry) != winner
        };
        let entries = node.entries.extract_if(.., |entry| {
            self.view.is_visible(entry)
                && loses(entry)
                && should_remove(entry.stamp.time, entry.size())
        });
        let mut removed = Node { entries: entries.collect(), children: Vec::new() };
        for kind in [Container::Object, Container::Array] {
            if winner == Some(Candidate::Container(kind)) {
                continue;
            }
            let (mut time, mut size, mut has_change) = (0, 0, false);
            for (_, child) in node.children.iter().filter(|(key, _)| key.container() == kind) {
                has_change |= child.has_value() || child.is_removed() || child.has_change();
                let (child_time, child_size) = child.time_and_size();
                (time, size) = (time.max(child_time), size + child_size);
            }
            if !has_change || should_remove(time, size) {
                for (key, child) in
                    node.children.iter_mut().filter(|(key, _)| key.container() == kind)
                {
                    removed
                        .children
                        .push((key.clone(), child.extract(&|entry| self.view.is_visible(entry))));
                }
            }
        }
        node.children.retain(|(_, child)| !child.is_empty());
        self.log(removed);
    }
}
