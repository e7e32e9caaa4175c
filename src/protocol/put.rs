//! Coordinating a write, as a machine: which nodes store it, which node stands in for which, and
//! when enough have it (Dynamo, sections 4.5 and 4.6).
//!
//! The coordinator has stored the write itself; this machine brings it to the other owners. While
//! layouts overlap there are several *groups* of owners, one for each layout. Every owner gets the
//! write, and each group must have W nodes of its own that store it (an older group that is smaller
//! than W: all its nodes). If an owner is down, fails, or is slow beyond the hedge delay, the next
//! stand-in gets the write and stores it with a hint that names the owner; where no stand-in is
//! left, the coordinator keeps the hint itself. Promises: whatever the client was told, every owner
//! of every group has acknowledged the write durably, or a hint names it on a node that stored the
//! write durably; the client gets a success only when every group has W durable acknowledgements.

use super::id::NodeId;
use super::sabotage::{Variant, broken};

/// How many groups there are at most: as many as layouts.
pub const MAX_GROUPS: usize = 8;
const _: () = assert!(MAX_GROUPS >= super::membership::MAX_LAYOUTS);

/// Some of the groups, a bit each.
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

/// Where the copy for one owner is.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Place {
    /// The owner got the write and has not answered. With `hedged`, a stand-in got it, too.
    Sent { hedged: bool },
    /// The owner has the write.
    Acked,
    /// A stand-in got the write with a hint, and has not answered.
    Standing(NodeId),
    /// A stand-in has the write, with a hint.
    Hinted,
    /// The coordinator holds the hint.
    HintedHere,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Copy {
    primary: NodeId,
    /// The groups in which this node is an owner.
    groups: Groups,
    place: Place,
    /// The stand-in that got the write because the owner is slow.
    hedge: Option<NodeId>,
}

/// A copy for each owner of these groups. Where they are is not decided yet.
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

/// What the coordinator does next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PutAction {
    /// Give the write to a node, which stores it for itself or for `hint_for`.
    Store { node: NodeId, hint_for: Option<NodeId> },
    /// Note a hint for this owner in the coordinator's own store.
    HintHere { primary: NodeId },
    /// Every group has W replicas: the client gets its success.
    Answer,
    /// W replicas in each group cannot be reached, or not in time; the smallest group has this
    /// many.
    Unmet { got: u32 },
}

/// A write on its way to its replicas.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Put {
    copies: Vec<Copy>,
    /// How many nodes each group needs.
    needs: Vec<usize>,
    /// The unused stand-ins that seem up.
    fallbacks: std::collections::VecDeque<NodeId>,
    /// The stand-ins in use, and the groups in which they count.
    standing: Vec<(NodeId, Groups)>,
    /// The nodes that acknowledged the write, and the groups in which they count.
    acked: Vec<(NodeId, Groups)>,
    /// The nodes that have yet to answer.
    awaited: Vec<NodeId>,
    strict: bool,
    answered: bool,
    finished: bool,
}

impl Put {
    /// Plans a write. Returns the machine, and the owners for which the coordinator must note a
    /// hint in the same transaction as the write.
    ///
    /// `me` coordinates. `groups` are the owners by each layout that writes must reach, the latest
    /// layout first. `others` are the nodes that may stand in, in the order of preference; owners
    /// among them are passed over.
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
        // An older layout may have too few nodes. The latest one makes up for that.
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

    /// Decides who stores the copy for each owner. Returns the owners for which the coordinator must
    /// note a hint.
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
        // The coordinator may be no owner and stand in for none, because the owners came back
        // meanwhile. No node would fetch its copy then, so it notes a hint for each owner, and the
        // delivery of hints hands the copy over.
        if !is_primary && !stands_in && hints_here.is_empty() {
            hints_here.extend(self.copies.iter().map(|copy| copy.primary));
        }
        hints_here
    }

    /// A stand-in takes an owner's place in its groups.
    fn stand_in(&mut self, node: NodeId, place: usize) {
        self.standing.push((node, self.copies[place].groups));
    }

    /// The coordinator's own copy is durable: sends out the others.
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
        // Too few nodes seem up. Those that seem down are tried all the same, because opinions may
        // be out of date and a write may be kept on any node.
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

    /// Whether this write is over.
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// A node has stored it durably.
    pub fn on_ack(&mut self, node: NodeId) -> Vec<PutAction> {
        let mut actions = Vec::new();
        self.awaited.retain(|&awaited| awaited != node);
        for copy in &mut self.copies {
            if copy.primary == node {
                copy.place = Place::Acked;
            } else if copy.place == Place::Standing(node) {
                copy.place = Place::Hinted;
            } else if copy.hedge == Some(node) && copy.place == (Place::Sent { hedged: true }) {
                // The owner has not answered, but its copy is safe.
                copy.place = Place::Hinted;
            }
        }
        if !self.acked.iter().any(|(acked, _)| *acked == node) {
            self.acked.push((node, self.counts_in(node)));
        }
        self.settle(&mut actions);
        actions
    }

    /// A node could not be reached, refused, or could not store it.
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
                        // Its stand-in has got the write already.
                        let hedge = copy.hedge.expect("a hedged copy names its fallback");
                        self.copies[place].place = Place::Standing(hedge);
                        // The stand-in may have failed before the owner did.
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

    /// Finds another holder for a copy: the next stand-in, or the coordinator.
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

    /// Some owners are slow: the next stand-ins get a copy each, in addition.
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

    /// The client's time is over. The coordinator notes a hint for every owner that has not
    /// answered; an answer that still arrives does no harm.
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

    /// The groups in which a node counts once it has the write.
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

    /// How many nodes of a group have the write, and how many more may.
    fn count(&self, group: usize) -> (usize, usize) {
        let has = |(_, groups): &&(NodeId, Groups)| groups.has(group);
        let may = |node: &&NodeId| self.counts_in(**node).has(group);
        (self.acked.iter().filter(has).count(), self.awaited.iter().filter(may).count())
    }

    /// Whether some group cannot reach its number with the nodes that got the write.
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
