//! Decides when a membership change needs a new layout, and which node proposes it.
//!
//! The live data-holding node with the smallest id proposes, once the member list has been stable
//! for two gossip rounds. Ten nodes that join together therefore cause one layout change, not ten.
//! While the layout has fewer nodes than replicas, the wait is eight times shorter: every node
//! holds all data, so no node loses any, and operators are waiting for the cluster to form.
//!
//! Concurrent proposals are harmless. The greater (version, digest) wins, and the next version
//! includes the loser's changes, because they are still in the member list.

use super::{Member, Membership, Status};
use crate::layout::Candidate;

/// Number of gossip rounds for which the member list must be stable before a layout is proposed.
const QUIET_ROUNDS: u64 = 2;
/// Divides the proposal delay while the layout has fewer nodes than replicas.
const FORMING_HURRY: u64 = 8;

/// Tracks how long the member list has been stable, to debounce layout proposals.
#[derive(Debug, Default)]
pub(super) struct Quiet {
    disturbed: bool,
    since_ms: Option<u64>,
    /// The candidates, layout id and proposer flag that were last evaluated. Avoids recomputing a
    /// layout, which is expensive, on ticks where nothing changed.
    checked: Option<(Vec<Candidate>, (u64, u128), bool)>,
}

impl Quiet {
    /// Restarts the debounce timer on the next tick.
    pub(super) fn disturb(&mut self) {
        self.disturbed = true;
    }
}

impl Membership {
    /// Proposes a new layout if the member list is stable, the assignment would change and this
    /// node is the proposer.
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
        // A node that has not caught up through gossip would propose from stale state.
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
            // A joining node with weight 0, or a share below one partition, will get no data, so it
            // is already synced.
            if is_joining && !named {
                self.take_as_synced();
            }
        } else if is_mine {
            self.take_layout(next);
        }
    }

    /// Returns whether this node is the layout proposer: the first live member by status and id.
    /// Nodes in the layout rank first, so that proposals rarely come from a node that its peers do
    /// not count yet.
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

    /// Returns the members eligible to hold data. A member that has joined stays eligible while it
    /// is down, because a crash is not a departure. A joining member must be up or already in the
    /// layout.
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
