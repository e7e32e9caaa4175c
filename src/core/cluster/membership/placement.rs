//! Decides when a membership change needs a new layout, and which node proposes it.
//!
//! The live data-holding node with the smallest id proposes, once the member list has been stable
//! for two gossip rounds. Ten nodes that join together therefore cause one layout change, not ten.
//! While the layout has fewer nodes than replicas, the wait is eight times shorter: every node
//! holds all data, so no node loses any, and operators are waiting for the cluster to form.
//!
//! Concurrent proposals are harmless. The greater (version, digest) wins, and the next version
//! includes the loser's changes, because they are still in the member list.
//!
//! A new layout normally reorders the replicas of a partition, which moves rows between them for a
//! table with fewer replicas. A full node could not store those rows, and would block the join that
//! is meant to relieve it. While a disk is full, replicas therefore keep their positions.
//!
//! A layout normally derives from the newest one, so that transfers in progress stay useful. If a
//! disk is full or a leave was cancelled, it derives from the read layout, which abandons them.

use super::{DiskHealth, Member, MemberStatus, Membership};
use crate::layout::{Layout, PlacementCandidate};

/// Number of gossip rounds for which the member list must be stable before a layout is proposed.
const DEBOUNCE_ROUNDS: u64 = 2;
/// Factor by which the delay before proposing a new layout is shortened while the cluster is
/// forming (fewer nodes than replicas).
const INITIAL_DEBOUNCE_DIVISOR: u64 = 8;

/// Tracks how long the member list has been stable, to debounce layout proposals.
#[derive(Debug, Default)]
pub(super) struct ProposalDebouncer {
    members_changed: bool,
    stable_since_ms: Option<u64>,
    /// Avoids recomputing a layout, which is expensive, on ticks where nothing changed.
    last_inputs: Option<ProposalInputs>,
}

/// Everything that decides a proposal.
#[derive(Debug, PartialEq)]
struct ProposalInputs {
    candidates: Vec<PlacementCandidate>,
    newest_layout: (u64, u128),
    may_propose: bool,
    /// The version of the layout in which replicas must keep their positions, if any.
    fixed_positions: Option<u64>,
    /// The version of the layout from which the proposal derives.
    origin: u64,
}

impl ProposalDebouncer {
    /// Restarts the debounce timer on the next tick.
    pub(super) fn on_members_changed(&mut self) {
        self.members_changed = true;
    }
}

impl Membership {
    /// Proposes a new layout if the member list is stable, the assignment would change and this
    /// node is the proposer.
    pub(super) fn propose_layout_if_due(&mut self, now_ms: u64) {
        if std::mem::take(&mut self.proposal_debouncer.members_changed) {
            self.proposal_debouncer.stable_since_ms = Some(now_ms);
        }
        let stable_since_ms = *self.proposal_debouncer.stable_since_ms.get_or_insert(now_ms);
        let Some(newest_entry) = self.layout_history.newest() else {
            return;
        };
        let is_cluster_forming =
            newest_entry.layout.nodes().len() < newest_entry.layout.replicas() as usize;
        let debounce_divisor = if is_cluster_forming { INITIAL_DEBOUNCE_DIVISOR } else { 1 };
        let debounce_ms = DEBOUNCE_ROUNDS * self.timing.gossip_interval_ms / debounce_divisor;
        // Wait until the member list is stable and gossip has caught up, to avoid proposing a
        // layout from stale state.
        if now_ms < stable_since_ms + debounce_ms || !self.gossip.is_caught_up() {
            return;
        }
        let may_propose = self.is_proposer() && !self.layout_history.is_full();
        let is_joining = self.local_member().status == MemberStatus::Joining;
        if !may_propose && !is_joining {
            return;
        }
        let candidates = self.placement_candidates();
        let base = self.layout_with_fixed_positions();
        let is_restored = |layout: &Layout| {
            layout.nodes().iter().eq(candidates.iter().map(|candidate| &candidate.node))
        };
        let origin = (self.read_layout())
            .filter(|layout| self.has_full_disk() || is_restored(layout))
            .unwrap_or(&newest_entry.layout);
        let proposal_inputs = ProposalInputs {
            origin: origin.version(),
            candidates,
            newest_layout: newest_entry.id,
            may_propose,
            fixed_positions: base.map(Layout::version),
        };
        if self.proposal_debouncer.last_inputs.as_ref() == Some(&proposal_inputs) {
            return;
        }
        let mut next_layout = origin.next(&proposal_inputs.candidates).after(&newest_entry.layout);
        let is_unchanged = match base {
            Some(base) => {
                next_layout = next_layout.with_positions_of(base);
                next_layout.has_same_assignment(&newest_entry.layout)
            }
            // Restoring the balanced order by itself could fill the disk again.
            None => next_layout.has_same_replicas(&newest_entry.layout),
        };
        let is_in_layout = newest_entry.layout.nodes().contains(&self.identity.node);
        self.proposal_debouncer.last_inputs = Some(proposal_inputs);
        if is_unchanged {
            // Mark a joining node as synced if the layout assigns it no partitions, which happens
            // when the node's weight is zero or very small.
            if is_joining && !is_in_layout {
                self.mark_newest_synced();
            }
        } else if may_propose {
            self.add_layout(next_layout);
        }
    }

    /// Returns whether the disk of a member that stays in the cluster is full.
    fn has_full_disk(&self) -> bool {
        let mut members = self.members.values();
        members.any(|member| member.disk == DiskHealth::Full && member.status == MemberStatus::Up)
    }

    /// Returns the read layout if reordering its replicas could assign rows to a full disk.
    fn layout_with_fixed_positions(&self) -> Option<&Layout> {
        self.read_layout().filter(|layout| {
            self.has_full_disk()
                && self.catalog().tables().any(|(_, table)| table.n < layout.replicas())
        })
    }

    /// Returns whether this node is the layout proposer: the highest-ranked live member. Members in
    /// the layout rank first, since all peers know them, then members with status `Up`, then lower
    /// ids.
    fn is_proposer(&self) -> bool {
        let layout_nodes = self.layout().map_or(&[][..], |layout| layout.nodes());
        let priority = |member: &Member| {
            let is_in_layout = layout_nodes.binary_search(&member.node).is_ok();
            (!is_in_layout, member.status != MemberStatus::Up, member.node)
        };
        let own_priority = priority(self.local_member());
        self.local_member().status != MemberStatus::Removed
            && !self
                .peers()
                .any(|member| priority(member) < own_priority && self.is_up(member.node))
    }

    /// Returns the members eligible to hold data. A member that has joined stays eligible while it
    /// is down, because a crash is not a departure. A joining member must be up or already in the
    /// layout.
    pub(super) fn placement_candidates(&self) -> Vec<PlacementCandidate> {
        let layout_nodes = self.layout().map_or(&[][..], |layout| layout.nodes());
        let is_eligible = |member: &&Member| match member.status {
            MemberStatus::Up => true,
            MemberStatus::Joining => {
                self.is_up(member.node) || layout_nodes.binary_search(&member.node).is_ok()
            }
            MemberStatus::Leaving | MemberStatus::Removed => false,
        };
        self.members.values().filter(is_eligible).map(|member| self.candidate_of(member)).collect()
    }

    pub(super) fn candidate_of(&self, member: &Member) -> PlacementCandidate {
        PlacementCandidate {
            node: member.node,
            weight_milli: member.weight_milli,
            zone: member.zone.clone(),
        }
    }
}
