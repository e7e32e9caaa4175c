//! Witnesses: log-only voters that replace members that have been down for a few seconds.
//!
//! A witness lets the group survive a second node failure. The unreachable member is demoted to
//! learner, and the log is retained for it up to a limit. Once it has returned and caught up, it is
//! promoted again and the witness discards its log. A witness has no items and serves no requests.
//! If elected, it brings a full replica up to date and transfers leadership.
//!
//! If the cluster has no more nodes than replicas, no node can be a witness and the membership
//! stays unchanged.

use kinfold_causality::id::{NodeId, Partition};

use crate::entry::{Member, Membership};
use crate::groups::context::GroupContext;
use crate::groups::membership::layout::PlacementState;

/// How long a node must be down before witnesses replace it, in milliseconds. Longer than a restart
/// takes.
pub(super) const WITNESS_DELAY_MS: u64 = 5_000;

impl PlacementState {
    /// Returns true if the node has been down long enough to be replaced by witnesses.
    fn needs_witness(&self, ctx: &GroupContext, node: NodeId) -> bool {
        let down_since_ms = self.down_since.get(&node);
        down_since_ms.is_some_and(|down_since_ms| ctx.now_ms() >= down_since_ms + WITNESS_DELAY_MS)
    }

    /// Returns true if some node is down, but not yet long enough to be replaced by witnesses.
    pub(super) fn is_witness_delay_running(&self, ctx: &GroupContext) -> bool {
        let mut down_nodes = self.down_since.keys();
        down_nodes.any(|node| !self.needs_witness(ctx, *node))
    }

    /// Returns the target membership for `replicas`, with witnesses voting in place of members that
    /// are down.
    pub(super) fn substitute_witnesses(
        &self,
        ctx: &GroupContext,
        group: Partition,
        replicas: Vec<Member>,
        (members, hosts): (&Membership, &[NodeId]),
    ) -> Membership {
        // A majority of the voters must be full replicas.
        let max_witnesses = replicas.len().saturating_sub(1) / 2;
        let needs_replacement = |member: &&Member| {
            self.needs_witness(ctx, member.node)
                && members.all_members().any(|other| other == **member)
        };
        let mut down_members: Vec<Member> =
            replicas.iter().filter(needs_replacement).copied().collect();
        // Prefer members that a witness has already replaced, to avoid needless membership changes.
        down_members.sort_by_key(|member| !members.learners.contains(member));
        let mut target = Membership::from_voters(replicas);
        for member in down_members.into_iter().take(max_witnesses) {
            if let Some(witness) = self.choose_witness(ctx, group, &target, (members, hosts)) {
                target.voters.retain(|voter| *voter != member);
                target.voters.push(witness);
                target.learners.push(member);
                target.witnesses.push(witness);
            }
        }
        target
    }

    /// Picks a witness for a group: the current one if it is up, or else the next live node. The
    /// search starts at a different node for each group, to spread the load. Returns `None` if no
    /// node is eligible.
    fn choose_witness(
        &self,
        ctx: &GroupContext,
        group: Partition,
        target: &Membership,
        (members, hosts): (&Membership, &[NodeId]),
    ) -> Option<Member> {
        let is_outside_target =
            |witness: &Member| target.all_members().all(|member| member.node != witness.node);
        let is_up = |witness: &Member| {
            !ctx.down_nodes.contains(&witness.node) && self.has_current_store_id(witness)
        };
        // A node that is being decommissioned cannot remain a witness.
        let is_eligible =
            |witness: &&Member| is_outside_target(witness) && hosts.contains(&witness.node);
        let current_witnesses = members.witnesses.iter().filter(is_eligible);
        let start_index = group.0 as usize % hosts.len().max(1);
        let candidates = hosts.iter().cycle().skip(start_index).take(hosts.len());
        let candidates = candidates.filter_map(|node| self.current_member(*node, ctx.me));
        // A full replica keeps its items until it leaves the group, so it cannot become a witness.
        let has_items = |witness: &Member| {
            members.voters.contains(witness) && !members.witnesses.contains(witness)
        };
        let mut candidates = candidates
            .filter(|witness| is_outside_target(witness) && !has_items(witness) && is_up(witness));
        let live_witness = current_witnesses.clone().find(|witness| is_up(witness)).copied();
        let chosen_witness = live_witness.or_else(|| candidates.next());
        chosen_witness.or_else(|| current_witnesses.copied().next())
    }
}
