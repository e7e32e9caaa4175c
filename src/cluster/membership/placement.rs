//! Placement: when a change of the members needs another layout, and which node proposes it.
//!
//! The live node with the smallest id does (of those that hold data), once the member list has not
//! changed for two gossip rounds. So ten nodes that join together cause one change and not ten.
//! While the layout has fewer nodes than replicas, these rounds take an eighth of the time: every
//! node holds everything then, a change takes nothing away from any node, and operators wait for
//! the cluster to form. Two proposals at once do no harm: the greater (version, digest) wins, and
//! the member list still has what the other proposal wanted, so the next version includes it.

use super::{Member, Membership, Status};
use crate::layout::Candidate;

/// How many rounds without changes of the members must pass before a proposal.
const QUIET_ROUNDS: u64 = 2;
/// How many times shorter a round is while the cluster forms.
const FORMING_HURRY: u64 = 8;

/// For how long the member list has not changed.
#[derive(Debug, Default)]
pub(super) struct Quiet {
    disturbed: bool,
    since_ms: Option<u64>,
    /// The candidates, the layout and the right to propose for which there was nothing to do.
    /// Computing a layout is expensive, and most ticks change nothing.
    checked: Option<(Vec<Candidate>, (u64, u128), bool)>,
}

impl Quiet {
    /// The members changed.
    pub(super) fn disturb(&mut self) {
        self.disturbed = true;
    }
}

impl Membership {
    /// Proposes the next layout if it is time and this node's turn.
    pub(super) fn propose(&mut self, now_ms: u64) {
        if std::mem::take(&mut self.placement.disturbed) {
            self.placement.since_ms = Some(now_ms);
        }
        let since_ms = *self.placement.since_ms.get_or_insert(now_ms);
        let Some(placed) = self.history.newest() else {
            return;
        };
        let forming = placed.layout.nodes().len() < placed.layout.replicas() as usize;
        let hurry = if forming { FORMING_HURRY } else { 1 };
        let quiet_ms = QUIET_ROUNDS * self.pace.gossip_interval_ms / hurry;
        // A node that was away would make its proposal from outdated information.
        if now_ms < since_ms + quiet_ms || !self.gossip.is_caught_up() {
            return;
        }
        let is_mine = self.is_my_turn() && !self.history.is_full();
        let is_joining = self.me().status == Status::Joining;
        if !is_mine && !is_joining {
            return;
        }
        let candidates = self.candidates();
        let situation = (candidates, placed.stamp, is_mine);
        if self.placement.checked.as_ref() == Some(&situation) {
            return;
        }
        let next = placed.layout.next(&situation.0);
        let suits = next.same_places(&placed.layout);
        let named = placed.layout.nodes().contains(&self.identity.node);
        self.placement.checked = Some(situation);
        if suits {
            // This node will not get more: a node whose share is less than one partition, or whose
            // weight is zero, takes part without holding any.
            if is_joining && !named {
                self.take_as_synced();
            }
        } else if is_mine {
            self.take_layout(next);
        }
    }

    /// Whether this node is the one to propose: the first live one by status and id. Nodes that
    /// hold data come first, so that a proposal seldom comes from a node that others do not count
    /// yet.
    fn is_my_turn(&self) -> bool {
        let placed = self.layout().map_or(&[][..], |layout| layout.nodes());
        let order = |member: &Member| {
            let named = placed.binary_search(&member.node).is_ok();
            (!named, member.status != Status::Up, member.node)
        };
        let mine = order(self.me());
        self.me().status != Status::Removed
            && !self.others().any(|member| order(member) < mine && self.is_up(member.node))
    }

    /// The members that may hold data. A member that was up remains one while it is down, because a
    /// crash is not a departure. A member that never took part must be alive.
    fn candidates(&self) -> Vec<Candidate> {
        let placed = self.layout().map_or(&[][..], |layout| layout.nodes());
        let counts = |member: &&Member| match member.status {
            Status::Up => true,
            Status::Joining => {
                self.is_up(member.node) || placed.binary_search(&member.node).is_ok()
            }
            Status::Leaving | Status::Removed => false,
        };
        self.members.values().filter(counts).map(|member| self.candidate_of(member)).collect()
    }

    pub(super) fn candidate_of(&self, member: &Member) -> Candidate {
        Candidate {
            node: member.node,
            weight_milli: member.weight_milli,
            zone: member.zone.clone(),
        }
    }
}
