//! Witnesses: log-only voters that replace members that have been down for a few seconds.
//!
//! A witness lets the group survive a second node failure. The unreachable member is demoted to
//! learner, and the log is retained for it up to a limit. Once it has returned and caught up, it is
//! promoted again and the witness discards its log. A witness has no items and serves no requests.
//! If elected, it brings a full replica up to date and transfers leadership.
//!
//! If the cluster has no more nodes than replicas, no node can be a witness and the membership
//! stays unchanged.

use std::collections::BTreeSet;

use super::super::entry::{Member, Members};
use super::super::id::{NodeId, Partition};
use super::Groups;

/// How long a node must be down before witnesses replace it, in milliseconds. Longer than a restart
/// takes.
pub(super) const ABSENT_MS: u64 = 5_000;

impl Groups {
    /// Returns true if the node has been down long enough to be replaced by witnesses.
    fn is_absent(&self, node: NodeId) -> bool {
        let since_ms = self.layout.away.get(&node);
        since_ms.is_some_and(|since_ms| self.shell.now_ms() >= since_ms + ABSENT_MS)
    }

    /// Returns true if some node is down, but not yet long enough to be replaced by witnesses.
    pub(super) fn awaits_absence(&self) -> bool {
        let mut away = self.layout.away.keys();
        away.any(|node| !self.is_absent(*node))
    }

    /// Returns the nodes to which the layout assigns at least one partition.
    pub(super) fn hosts(&self) -> Vec<NodeId> {
        let owners = self.founding.wish().owners.iter();
        let all: BTreeSet<NodeId> = owners.flat_map(|(_, owners)| owners).copied().collect();
        all.into_iter().collect()
    }

    /// Returns the target membership for `replicas`, with witnesses voting in place of members that
    /// are down.
    pub(super) fn without_absent(
        &self,
        group: Partition,
        wanted: Vec<Member>,
        (members, hosts): (&Members, &[NodeId]),
    ) -> Members {
        // A majority of the voters must be full replicas.
        let most = wanted.len().saturating_sub(1) / 2;
        let is_gone = |member: &&Member| {
            self.is_absent(member.node) && members.all().any(|other| other == **member)
        };
        let mut absent: Vec<Member> = wanted.iter().filter(is_gone).copied().collect();
        // Prefer members that a witness has already replaced, to avoid needless membership changes.
        absent.sort_by_key(|member| !members.learners.contains(member));
        let mut wish = Members::of(wanted);
        for member in absent.into_iter().take(most) {
            if let Some(log) = self.log_keeper(group, &wish, (members, hosts)) {
                wish.voters.retain(|voter| *voter != member);
                wish.voters.push(log);
                wish.learners.push(member);
                wish.logs.push(log);
            }
        }
        wish
    }

    /// Picks a witness for a group: the current one if it is up, or else the next live node. The
    /// search starts at a different node for each group, to spread the load. Returns `None` if no
    /// node is eligible.
    fn log_keeper(
        &self,
        group: Partition,
        wish: &Members,
        (members, hosts): (&Members, &[NodeId]),
    ) -> Option<Member> {
        let is_free = |log: &Member| wish.all().all(|member| member.node != log.node);
        let is_up = |log: &Member| !self.shell.down.contains(&log.node) && self.is_same_life(log);
        // A node that is being decommissioned cannot remain a witness.
        let stays = |log: &&Member| is_free(log) && hosts.contains(&log.node);
        let present = members.logs.iter().filter(stays);
        let first = group.0 as usize % hosts.len().max(1);
        let others = hosts.iter().cycle().skip(first).take(hosts.len());
        let others = others.filter_map(|node| self.layout.heard(*node, self.shell.me));
        // A full replica keeps its items until it leaves the group, so it cannot become a witness.
        let has_items = |log: &Member| members.voters.contains(log) && !members.logs.contains(log);
        let mut others = others.filter(|log| is_free(log) && !has_items(log) && is_up(log));
        let keeps_on = present.clone().find(|log| is_up(log)).copied();
        let next = keeps_on.or_else(|| others.next());
        next.or_else(|| present.copied().next())
    }
}
