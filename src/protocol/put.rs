//! The state machine of a sloppy quorum write with hinted handoff (Dynamo, sections 4.5 and 4.6).
//!
//! Once the coordinator has stored a write, this state machine replicates it to the other
//! primaries. During a layout change there is one *replica set* per active layout. Every primary
//! gets the write, and each set needs W acknowledgements (all of its nodes, for an older set
//! smaller than W).
//!
//! If a primary is down, fails or exceeds the hedge delay, the next fallback stores the write with
//! a hint. If no fallback is left, the coordinator stores the hint itself.
//!
//! Guarantees: the write succeeds only when every replica set has its quorum of durable
//! acknowledgements. Regardless of the outcome, each primary either acknowledges the write or has a
//! durable hint on a node that stored it.

use super::id::NodeId;
use super::sabotage::{Variant, broken};

/// Maximum number of replica sets: one per active layout.
pub const MAX_GROUPS: usize = 8;
const _: () = assert!(MAX_GROUPS >= super::membership::MAX_LAYOUTS);

/// A bit mask of replica sets, one bit per active layout.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Groups(u8);

impl Groups {
    fn all(count: usize) -> Self {
        Groups((0..count).fold(0, |bits, group| bits | 1 << group))
    }

    fn with(self, group: usize) -> Self {
        Groups(self.0 | 1 << group)
    }

    fn and(self, other: Groups) -> Self {
        Groups(self.0 | other.0)
    }

    fn has(self, group: usize) -> bool {
        self.0 & (1 << group) != 0
    }
}

/// The progress of replicating a write to one primary.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Place {
    /// Sent to the primary, but not acknowledged. If `hedged`, also sent to a fallback.
    Sent { hedged: bool },
    /// The primary acknowledged the write.
    Acked,
    /// Sent to this fallback with a hint, but not acknowledged.
    Standing(NodeId),
    /// A fallback stored the write with a hint.
    Hinted,
    /// The coordinator stores the hint.
    HintedHere,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Copy {
    primary: NodeId,
    /// The replica sets that this primary belongs to.
    groups: Groups,
    place: Place,
    /// The fallback that also got the write because the primary was slow.
    hedge: Option<NodeId>,
}

/// Returns one entry per distinct primary in the replica sets, with a placeholder status.
fn copies_for(groups: &[Vec<NodeId>]) -> Vec<Copy> {
    let mut copies: Vec<Copy> = Vec::with_capacity(groups.first().map_or(0, Vec::len));
    for (group, primaries) in groups.iter().enumerate() {
        for &primary in primaries {
            match copies.iter_mut().find(|copy| copy.primary == primary) {
                Some(copy) => copy.groups = copy.groups.with(group),
                None => copies.push(Copy {
                    primary,
                    groups: Groups::default().with(group),
                    place: Place::HintedHere,
                    hedge: None,
                }),
            }
        }
    }
    copies
}

/// An action that the coordinator of a quorum write must perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PutAction {
    /// Send the write to `node`, with a hint if it is a fallback for `hint_for`.
    Store { node: NodeId, hint_for: Option<NodeId> },
    /// Store a hint for this primary on the coordinator.
    HintHere { primary: NodeId },
    /// Acknowledge the write to the client, because every replica set has its quorum.
    Answer,
    /// Fail the write, because a quorum is unreachable or timed out. `acks` is the lowest count
    /// among the replica sets.
    Unmet { got: u32 },
}

/// The coordinator's state for one quorum write.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Put {
    copies: Vec<Copy>,
    /// The quorum size of each replica set.
    needs: Vec<usize>,
    /// Unused fallbacks that seem up, in preference order.
    fallbacks: std::collections::VecDeque<NodeId>,
    /// The fallbacks in use, and the replica sets that they count towards.
    standing: Vec<(NodeId, Groups)>,
    /// The nodes that acknowledged the write, and the replica sets that they count towards.
    acked: Vec<(NodeId, Groups)>,
    /// Nodes that have not responded yet.
    awaited: Vec<NodeId>,
    strict: bool,
    answered: bool,
    finished: bool,
}

impl Put {
    /// Plans a write coordinated by `me`. Also returns the primaries for which a hint must be
    /// stored in the same transaction as the local write.
    ///
    /// `replica_sets` lists the primaries of each active layout, newest first.
    /// `fallback_candidates` is in preference order; any primaries in it are skipped.
    pub fn new(
        groups: &[Vec<NodeId>],
        others: impl IntoIterator<Item = NodeId>,
        w: usize,
        strict: bool,
        me: NodeId,
        is_up: impl Fn(NodeId) -> bool,
    ) -> (Self, Vec<NodeId>) {
        assert!(groups.len() <= MAX_GROUPS, "there are as many as layouts");
        let copies = copies_for(groups);
        let mut fallbacks = std::collections::VecDeque::new();
        for node in others {
            let is_primary = copies.iter().any(|copy| copy.primary == node);
            if !is_primary && !fallbacks.contains(&node) && (node == me || is_up(node)) {
                fallbacks.push_back(node);
            }
        }
        // An older layout may have fewer than W nodes. The newest layout still requires the full W.
        let need = |(group, primaries): (usize, &Vec<NodeId>)| match group {
            0 => w,
            _ => w.min(primaries.len()),
        };
        let mut put = Put {
            needs: groups.iter().enumerate().map(need).collect(),
            fallbacks,
            standing: Vec::new(),
            acked: Vec::with_capacity(copies.len()),
            awaited: Vec::with_capacity(copies.len()),
            strict,
            answered: false,
            finished: false,
            copies,
        };
        let own = put.copies.iter().find(|copy| copy.primary == me);
        let counts_in = match own {
            _ if !strict => Groups::all(groups.len()),
            Some(copy) => copy.groups,
            None => Groups::default(),
        };
        put.acked.push((me, counts_in));
        let hints_here = put.place_copies(me, is_up);
        (put, hints_here)
    }

    /// Assigns a fallback to each primary that is down. Returns the primaries that need a hint on
    /// the coordinator.
    fn place_copies(&mut self, me: NodeId, is_up: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let is_primary = self.copies.iter().any(|copy| copy.primary == me);
        let mut hints_here = Vec::new();
        let mut stands_in = false;
        for place in 0..self.copies.len() {
            let primary = self.copies[place].primary;
            self.copies[place].place = if primary == me {
                Place::Acked
            } else if is_up(primary) {
                Place::Sent { hedged: false }
            } else {
                match self.fallbacks.pop_front() {
                    Some(node) if node != me => {
                        self.stand_in(node, place);
                        Place::Standing(node)
                    }
                    other => {
                        stands_in |= other.is_some();
                        hints_here.push(primary);
                        Place::HintedHere
                    }
                }
            };
        }
        self.fallbacks.retain(|&node| node != me);
        // If the primaries have recovered in the meantime, the coordinator is neither primary nor
        // fallback. Store a hint for each primary, so that hinted handoff removes its row.
        if !is_primary && !stands_in && hints_here.is_empty() {
            hints_here.extend(self.copies.iter().map(|copy| copy.primary));
        }
        hints_here
    }

    /// Makes `node` count towards the replica sets of the primary at `index`.
    fn stand_in(&mut self, node: NodeId, place: usize) {
        self.standing.push((node, self.copies[place].groups));
    }

    /// Starts replication once the local write is durable.
    pub fn on_stored(&mut self) -> Vec<PutAction> {
        let mut actions = Vec::new();
        for copy in &self.copies {
            match copy.place {
                Place::Sent { .. } => {
                    self.awaited.push(copy.primary);
                    actions.push(PutAction::Store { node: copy.primary, hint_for: None });
                }
                Place::Standing(node) => {
                    self.awaited.push(node);
                    actions.push(PutAction::Store { node, hint_for: Some(copy.primary) });
                }
                Place::Acked | Place::Hinted | Place::HintedHere => {}
            }
        }
        // Too few nodes seem up for a quorum. Also try the primaries that seem down: the failure
        // detector may be stale, and an extra write is harmless.
        if self.is_hopeless() {
            for copy in &self.copies {
                if !matches!(copy.place, Place::Acked | Place::Sent { .. }) {
                    self.awaited.push(copy.primary);
                    actions.push(PutAction::Store { node: copy.primary, hint_for: None });
                }
            }
        }
        self.settle(&mut actions);
        actions
    }

    /// Returns whether no more replica responses are outstanding.
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Handles a node's acknowledgement that the write is durable.
    pub fn on_ack(&mut self, node: NodeId) -> Vec<PutAction> {
        let mut actions = Vec::new();
        self.awaited.retain(|&awaited| awaited != node);
        for copy in &mut self.copies {
            if copy.primary == node {
                copy.place = Place::Acked;
            } else if copy.place == Place::Standing(node) {
                copy.place = Place::Hinted;
            } else if copy.hedge == Some(node) && copy.place == (Place::Sent { hedged: true }) {
                // The primary has not responded, but its fallback has stored a hint.
                copy.place = Place::Hinted;
            }
        }
        if !self.acked.iter().any(|(acked, _)| *acked == node) {
            self.acked.push((node, self.counts_in(node)));
        }
        self.settle(&mut actions);
        actions
    }

    /// Handles a node that was unreachable or failed to store the write.
    pub fn on_failure(&mut self, node: NodeId) -> Vec<PutAction> {
        let mut actions = Vec::new();
        if !self.awaited.contains(&node) {
            return actions;
        }
        self.awaited.retain(|&awaited| awaited != node);
        for place in 0..self.copies.len() {
            let copy = &self.copies[place];
            let lost = match copy.place {
                Place::Sent { hedged } => {
                    if copy.primary == node && hedged {
                        // The write was already hedged to a fallback.
                        let hedge = copy.hedge.expect("a hedged copy names its fallback");
                        self.copies[place].place = Place::Standing(hedge);
                        // The fallback may have failed before the primary did.
                        !self.awaited.contains(&hedge)
                    } else {
                        copy.primary == node
                    }
                }
                Place::Standing(standing) => standing == node,
                _ => false,
            };
            if lost {
                self.replace(place, &mut actions);
            }
        }
        self.settle(&mut actions);
        actions
    }

    /// Sends a failed replica write to the next fallback, or stores a local hint if none is left.
    fn replace(&mut self, place: usize, actions: &mut Vec<PutAction>) {
        let primary = self.copies[place].primary;
        match self.fallbacks.pop_front() {
            Some(node) => {
                self.stand_in(node, place);
                self.copies[place].place = Place::Standing(node);
                self.awaited.push(node);
                actions.push(PutAction::Store { node, hint_for: Some(primary) });
            }
            None => {
                self.copies[place].place = Place::HintedHere;
                actions.push(PutAction::HintHere { primary });
            }
        }
    }

    /// Hedges the write to one fallback for each primary that has not responded.
    pub fn on_hedge(&mut self) -> Vec<PutAction> {
        let mut actions = Vec::new();
        if self.finished {
            return actions;
        }
        for place in 0..self.copies.len() {
            if self.copies[place].place == (Place::Sent { hedged: false }) {
                let Some(node) = self.fallbacks.pop_front() else {
                    break;
                };
                self.stand_in(node, place);
                let copy = &mut self.copies[place];
                copy.place = Place::Sent { hedged: true };
                copy.hedge = Some(node);
                self.awaited.push(node);
                actions.push(PutAction::Store { node, hint_for: Some(copy.primary) });
            }
        }
        actions
    }

    /// Stores a local hint for every replica write that is unacknowledged at the deadline. Late
    /// acknowledgements are harmless.
    pub fn on_timeout(&mut self) -> Vec<PutAction> {
        let mut actions = Vec::new();
        if self.finished {
            return actions;
        }
        for copy in &mut self.copies {
            if matches!(copy.place, Place::Sent { .. } | Place::Standing(_)) {
                copy.place = Place::HintedHere;
                if broken(Variant::SlowPrimaryUnhinted) {
                    continue;
                }
                actions.push(PutAction::HintHere { primary: copy.primary });
            }
        }
        self.awaited.clear();
        self.settle(&mut actions);
        actions
    }

    /// Returns the replica sets that an acknowledgement from `node` counts towards.
    fn counts_in(&self, node: NodeId) -> Groups {
        if let Some(copy) = self.copies.iter().find(|copy| copy.primary == node) {
            return copy.groups;
        }
        let standing = self.standing.iter().filter(|(other, _)| *other == node);
        match self.strict && !broken(Variant::StrictCountsAnyone) {
            true => Groups::default(),
            false => standing.fold(Groups::default(), |all, (_, groups)| all.and(*groups)),
        }
    }

    /// Returns the numbers of received and outstanding acknowledgements for a replica set.
    fn count(&self, group: usize) -> (usize, usize) {
        let has = |(_, groups): &&(NodeId, Groups)| groups.has(group);
        let may = |node: &&NodeId| self.counts_in(**node).has(group);
        (self.acked.iter().filter(has).count(), self.awaited.iter().filter(may).count())
    }

    /// Returns whether a replica set would miss its quorum even if all outstanding writes
    /// succeeded.
    fn is_hopeless(&self) -> bool {
        self.needs.iter().enumerate().any(|(group, &need)| {
            let (have, may) = self.count(group);
            have + may < need
        })
    }

    fn settle(&mut self, actions: &mut Vec<PutAction>) {
        if !self.answered {
            let early = usize::from(broken(Variant::AnsweredOneEarly));
            let has_enough = |(group, need): (usize, &usize)| self.count(group).0 + early >= *need;
            if self.needs.iter().enumerate().all(has_enough) {
                self.answered = true;
                actions.push(PutAction::Answer);
            } else if self.is_hopeless() {
                self.answered = true;
                let have = (0..self.needs.len()).map(|group| self.count(group).0);
                let got = have.min().unwrap_or(0) as u32;
                actions.push(PutAction::Unmet { got });
            }
        }
        self.finished = self.awaited.is_empty();
    }
}

#[cfg(test)]
mod tests;
