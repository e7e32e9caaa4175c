//! Records a change of a field with the policy `sum`.
//!
//! A sum has one part per actor, which is the total of that actor's changes. Suppose that actor A has
//! written 10, and that B saves 15 and C saves 7, both from that version:
//!
//! ```text
//! B's entry   {A: 10, B: 5}
//! C's entry   {A: 10, C: -3}
//! the view    10 + 5 - 3 = 12, from the newest part of each actor
//! ```
//!
//! If B instead removes the field and then writes 20, C's entry still has A's part. B's new entry therefore
//! cancels that part, under an actor -A that every replica derives in the same way:
//!
//! ```text
//! B's entry   {A: 10, -A: -10, B: 20}
//! the view    10 - 10 + 20 - 3 = 17
//! ```

use kinfold_reconciler::varint::Fault;

use super::{Editor, Outcome, oldest_of};
use crate::state::Actor;
use crate::sum::{self, Amount, Part, Sum};
use crate::tree::{Content, Entry, Node, Stamp};
use crate::view::{Candidate, Resolution};

/// Follows an actor's id in the id of the actor that cancels its parts.
const CANCELLING_SUFFIX: u8 = 0xff;

/// Returns the part that stands for a number from before the policy.
fn part_for_number(entry: &Entry<'_>) -> Option<Part> {
    let (Stamp { actor, counter, .. }, Content::Json(json)) = (entry.stamp, &entry.content) else {
        return None;
    };
    Some(Part { actor, counter, amount: sum::parse_rounded(json)? })
}

impl<'a> Editor<'a, '_> {
    /// Adds the difference between `new` and the client's value `old` to a register.
    pub(super) fn write_sum(
        &mut self,
        node: &mut Node<'a>,
        old: &Resolution<'a>,
        new: &'a str,
    ) -> Outcome {
        let amount = sum::parse_rounded(new).ok_or_else(|| self.unprocessable(new, sum::RANGE))?;
        if self.is_copy {
            self.remove_value(node);
            self.add(node, Content::Json(new));
            return Ok(());
        }
        // Start with the parts that the client's value consists of.
        let (mut total, seen) = match old.winner {
            Some(Candidate::Sum) => (Sum::default(), self.view.sum(node)),
            _ => self.start_sum(node, old)?,
        };
        // Include the concurrent changes, because the new entry supersedes their parts.
        for entry in &node.entries {
            if let Content::Sum(sum) = &entry.content {
                sum.parts.iter().for_each(|part| total.include(*part));
                let mut changes = sum.missed.iter().map(|(stamp, _)| *stamp).chain([entry.stamp]);
                let missed = changes.find(|stamp| !self.view.version.has_seen(*stamp));
                total.missed = total.missed.or(missed.map(|stamp| (stamp, amount)));
            }
        }
        total.add(self.stamp, amount.wrapping_sub(seen));
        self.changes_sum |= amount != seen;
        let is_sum = |entry: &Entry<'a>| matches!(entry.content, Content::Sum(_));
        let kept = self.newest_unseen(node, is_sum);
        self.remove_entries(node, |entry| is_sum(entry) && !kept.contains(&entry.stamp));
        self.remove_value(node);
        self.add(node, Content::Sum(Box::new(total)));
        Ok(())
    }

    /// Returns the parts and the amount of a register whose value is no sum yet.
    fn start_sum(&mut self, node: &Node<'a>, old: &Resolution<'a>) -> Result<(Sum, Amount), Fault> {
        // Of equal numbers, only one counts.
        let number = oldest_of(&self.view, node, old.winner).and_then(part_for_number);
        let mut gone = self.removals.at(&self.view.path)?;
        gone.extend(node.entries.iter().filter(|entry| self.view.is_visible(entry)).cloned());
        let mut total = Sum::default();
        for entry in &gone {
            if let Content::Sum(sum) = &entry.content {
                sum.parts.iter().for_each(|part| total.include(*part));
            }
        }
        if total.parts.is_empty() && number.is_none() {
            // A concurrent change of a removed number has turned that into a part.
            let newest =
                gone.iter().filter(|entry| entry.is_value()).max_by_key(|entry| entry.stamp.time);
            total.parts.extend(newest.and_then(part_for_number));
        }
        for part in total.parts.clone() {
            if let Some(actor) = self.cancelling_actor(part.actor) {
                total.include(Part { actor, amount: part.amount.wrapping_neg(), ..part });
            }
        }
        let Some(number) = number else { return Ok((total, 0)) };
        total.add(Stamp { actor: number.actor, counter: number.counter, time: 0 }, number.amount);
        Ok((total, number.amount))
    }

    /// Returns the actor that cancels the parts of `actor`, or `None` if that is itself such an actor.
    fn cancelling_actor(&mut self, actor: usize) -> Option<usize> {
        let actor = self.view.actors.get(actor).filter(|actor| actor.has_writes())?;
        let id = [&actor.id[..], &[CANCELLING_SUFFIX]].concat().into();
        let cancelling = Actor { id, first: actor.first.max(1), last: 0, forgotten: 0 };
        let mut known = self.view.actors.iter().chain(&self.new_actors);
        Some(known.position(|other| other.key() == cancelling.key()).unwrap_or_else(|| {
            self.new_actors.push(cancelling);
            self.view.actors.len() + self.new_actors.len() - 1
        }))
    }
}
