//! Replication status for operators: which partitions are under-replicated or unavailable.
//!
//! The status is computed on demand from the replica reports of all nodes, so it has no cost until
//! it is requested.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::super::entry::{Command, Index, Member, Members, Term};
use super::super::id::{NodeId, Partition};
use super::super::storage::Saved;
use super::super::well_formed::{MAX_MEMBERS, in_range};
use super::Groups;
use super::founding::{Letters, Message};
use super::group::Group;

/// How long a status check waits for live peers, in milliseconds. They respond from memory.
const PATIENCE_MS: u64 = 1_000;

/// How long a group counts as leaderless after a request timed out waiting for a leader, in
/// milliseconds. Clients retry sooner.
const RECENT_MS: u64 = 60_000;

/// The state of one member's replica of a group, as reported to other nodes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(in super::super) struct Holding {
    pub group: Partition,
    /// The term and index of the replica's last log entry.
    pub last: (Term, Index),
    /// The voters in the replica's latest membership.
    pub voters: Vec<Member>,
    pub outgoing: Vec<Member>,
    /// The log-only members in the replica's latest membership.
    pub logs: Vec<Member>,
    /// True if the replica has all items.
    pub is_whole: bool,
}

/// A partition whose Raft group has fewer full replicas than the layout requires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Poor {
    pub partition: Partition,
    /// True if enough members are up to serve reads and writes.
    pub is_usable: bool,
    /// The unreachable nodes that should hold a replica.
    pub away: Vec<NodeId>,
    /// The reachable nodes without a full replica: they are receiving a snapshot or have lost their
    /// data.
    pub empty: Vec<NodeId>,
}

/// The state of the running status check, and the result of the last one.
#[derive(Debug, Default)]
pub(super) struct Looks {
    /// The id of the most recently started status check.
    begun: u64,
    over: u64,
    until_ms: u64,
    awaited: BTreeSet<NodeId>,
    heard: BTreeMap<Member, Vec<Holding>>,
    poor: Vec<Poor>,
}

impl Holding {
    /// Returns true if the log position and the membership are within bounds.
    pub(super) fn is_well_formed(&self) -> bool {
        let lists = [&self.voters, &self.outgoing, &self.logs];
        in_range(&[self.last.0, self.last.1]) && lists.iter().all(|list| list.len() <= MAX_MEMBERS)
    }

    fn running(group: &Group) -> Self {
        let (index, term) = group.raft.last();
        let members = group.raft.members();
        Holding {
            group: group.id,
            last: (term, index),
            voters: members.voters.clone(),
            outgoing: members.outgoing.clone(),
            logs: members.logs.clone(),
            is_whole: group.is_whole(),
        }
    }

    fn resting(saved: &Saved) -> Self {
        let (index, term) =
            saved.tail.last().map_or(saved.applied, |entry| (entry.index, entry.term));
        let members = newest_members(saved);
        Holding {
            group: saved.group,
            last: (term, index),
            voters: members.voters.clone(),
            outgoing: members.outgoing.clone(),
            logs: members.logs.clone(),
            is_whole: saved.lack.is_none(),
        }
    }

    /// Returns true if the member is a voter, and during joint consensus a voter in both
    /// configurations.
    fn counts(&self, member: &Member) -> bool {
        let was_there = self.outgoing.is_empty() || self.outgoing.contains(member);
        self.voters.contains(member) && was_there
    }

    /// Returns true if the members that satisfy `is_present` form a quorum.
    fn decides(&self, is_there: impl Fn(&Member) -> bool) -> bool {
        decide(&self.voters, &self.outgoing, is_there)
    }
}

/// Returns the latest membership in a stored group's log.
fn newest_members(saved: &Saved) -> &Members {
    let changes = saved.tail.iter().rev();
    let mut changes = changes.filter_map(|entry| match &entry.command {
        Command::Members(members) => Some(members),
        _ => None,
    });
    changes.next().unwrap_or(&saved.members)
}

fn decide(voters: &[Member], outgoing: &[Member], is_there: impl Fn(&Member) -> bool) -> bool {
    let has_majority = |voters: &[Member]| {
        let there = voters.iter().filter(|voter| is_there(voter));
        there.count() * 2 > voters.len()
    };
    has_majority(voters) && (outgoing.is_empty() || has_majority(outgoing))
}

/// A member and its report for one group.
type Holder<'h> = (&'h Member, &'h Holding);

/// Returns the members that reported a replica of the group, with their reports.
pub(super) fn holders(group: Partition, heard: &BTreeMap<Member, Vec<Holding>>) -> Vec<Holder<'_>> {
    let of_group = |(member, holdings): (_, &'_ Vec<Holding>)| {
        let place = holdings.binary_search_by_key(&group, |holding| holding.group);
        place.ok().map(|place| (member, place))
    };
    let holders = heard.iter().filter_map(of_group);
    holders.map(|(member, place)| (member, &heard[member][place])).collect()
}

fn newest<'h>(holders: &[Holder<'h>]) -> Option<&'h Holding> {
    let holdings = holders.iter().map(|(_, holding)| *holding);
    holdings.max_by_key(|holding| holding.last)
}

/// Returns the memberships that could be in effect after another failure: the latest one if a
/// quorum has it, and otherwise every reported one.
fn possible_views<'h>(holders: &[Holder<'h>]) -> Vec<&'h Holding> {
    let Some(newest) = newest(holders) else {
        return Vec::new();
    };
    let is_same = |view: &Holding| view.voters == newest.voters && view.outgoing == newest.outgoing;
    let knows = |member: &Member| holders.iter().any(|(it, view)| *it == member && is_same(view));
    if newest.decides(knows) {
        return vec![newest];
    }
    let views = holders.iter().map(|(_, view)| *view);
    views.filter(|view| !view.voters.is_empty()).collect()
}

/// Returns true if these replicas form a quorum and at least one has full state.
pub(super) fn are_usable(holders: &[Holder<'_>]) -> bool {
    let is_there = |member: &Member| holders.iter().any(|(other, _)| *other == member);
    let has_items = holders.iter().any(|(_, holding)| holding.is_whole);
    has_items && newest(holders).is_some_and(|newest| newest.decides(is_there))
}

/// Compares a partition's reported replicas with its primaries. Returns `None` if it is fully
/// replicated. `initial_nodes` held the partition at bootstrap.
fn judge(
    partition: Partition,
    owners: &[NodeId],
    founders: impl Iterator<Item = NodeId>,
    heard: &BTreeMap<Member, Vec<Holding>>,
) -> Option<Poor> {
    let holders = holders(partition, heard);
    let newest = newest(&holders);
    let is_usable = are_usable(&holders);
    let voters = newest.map_or(&[][..], |newest| &newest.voters);
    // A replica rebuilt after a disk loss counts only once its member is a voter in every possible
    // membership.
    let views = possible_views(&holders);
    let counts = |member: &Member| views.iter().all(|view| view.counts(member));
    let has_copy = |node: &NodeId| {
        let mut holders = holders.iter().filter(|(_, holding)| holding.is_whole);
        holders.any(|(member, _)| member.node == *node && counts(member))
    };
    let copies = voters.iter().filter(|voter| has_copy(&voter.node)).count();
    if is_usable && copies >= owners.len() {
        return None;
    }
    let lacking: BTreeSet<NodeId> = match newest {
        _ if is_usable => owners.iter().copied().collect(),
        Some(newest) => {
            let members = newest.voters.iter().chain(&newest.outgoing);
            members.map(|member| member.node).collect()
        }
        None => founders.chain(owners.iter().copied()).collect(),
    };
    let is_heard = |node: &NodeId| heard.keys().any(|member| member.node == *node);
    // A witness is not expected to have items.
    let logs = newest.map_or(&[][..], |newest| &newest.logs);
    let keeps_log = |node: &NodeId| logs.iter().any(|log| log.node == *node) && is_heard(node);
    let lacking = lacking.into_iter();
    let lacking = lacking.filter(|node| !has_copy(node) && !keeps_log(node));
    let (empty, away) = lacking.partition(is_heard);
    Some(Poor { partition, is_usable, away, empty })
}

impl Groups {
    /// Returns a report for each local replica, sorted by partition.
    pub(super) fn holdings(&self) -> Vec<Holding> {
        let groups = self.groups.values();
        let running = groups.filter(|group| !group.leaves && !group.raft.is_dismissed());
        let resting = self.resting.values().map(Holding::resting);
        // Cloned replicas report no voters, so that they never form a quorum.
        let copies = self.copies.values().map(|saved| Holding {
            voters: Vec::new(),
            outgoing: Vec::new(),
            ..Holding::resting(saved)
        });
        let all = running.map(Holding::running).chain(resting);
        let mut all: Vec<Holding> = all.chain(copies).collect();
        all.sort_unstable_by_key(|holding| holding.group);
        all
    }

    /// Requests replica reports from all live peers, unless a status check is already running.
    pub(super) fn on_look(&mut self) {
        if self.looks.begun > self.looks.over {
            return;
        }
        let me = self.shell.me.node;
        let nodes = self.founding.wish().nodes.iter();
        let others = nodes.filter(|node| **node != me && !self.shell.down.contains(node));
        self.looks.awaited = others.copied().collect();
        self.looks.begun += 1;
        self.looks.until_ms = self.shell.now_ms() + PATIENCE_MS;
        self.looks.heard.clear();
        let number = self.looks.begun;
        let look = |node: &NodeId| (*node, Message::Look { number });
        let letters: Letters = self.looks.awaited.iter().map(look).collect();
        self.shell.send_letters(letters);
        self.end_look();
    }

    /// Responds to a peer's status request with the local replica reports.
    pub(super) fn on_asked_for_holdings(&mut self, from: NodeId, number: u64) {
        let holds = Message::Holds {
            number,
            founding: self.shell.founding,
            life: self.shell.me.life,
            holdings: self.holdings(),
        };
        self.shell.send_letters(vec![(from, holds)]);
    }

    /// Records a peer's replica reports for the running status check.
    pub(super) fn on_holdings(&mut self, from: Member, number: u64, holdings: Vec<Holding>) {
        if number == self.looks.begun && self.looks.awaited.remove(&from.node) {
            self.looks.heard.insert(from, holdings);
            self.end_look();
        }
    }

    /// Completes the status check once all live peers have responded or the deadline has passed.
    pub(super) fn end_look(&mut self) {
        let looks = &mut self.looks;
        let down = &self.shell.down;
        let is_late = self.shell.now.monotonic_ms >= looks.until_ms;
        let is_over = is_late || looks.awaited.iter().all(|node| down.contains(node));
        if looks.begun == looks.over || !is_over {
            return;
        }
        let mut heard = std::mem::take(&mut self.looks.heard);
        heard.insert(self.shell.me, self.holdings());
        let founded = self.founding.founded();
        let poor = self.founding.wish().owners.iter();
        let poor = poor.filter_map(|(partition, owners)| {
            let founders = founded.into_iter();
            let founders = founders.flat_map(|founded| founded.members(*partition));
            let founders = founders.map(|member| member.node);
            judge(*partition, owners, founders, &heard)
        });
        self.looks.poor = poor.collect();
        self.looks.over = self.looks.begun;
    }

    /// Returns the id of the status check that [`Event::CheckStatus`](super::Event::CheckStatus)
    /// started or joined.
    pub fn last_look(&self) -> u64 {
        self.looks.begun
    }

    /// Returns the under-replicated partitions found by this status check or a later one, or `None`
    /// while it is running.
    pub fn seen(&self, look: u64) -> Option<&[Poor]> {
        (self.looks.over >= look).then_some(&self.looks.poor[..])
    }

    /// Counts this node's unavailable groups: those without a live quorum, or in which a request
    /// recently timed out waiting for a leader. An idle group with a quorum does not count, since
    /// it elects a leader on demand.
    pub fn without_leader(&self) -> usize {
        let (me, down) = (self.shell.me, &self.shell.down);
        let is_up = |member: &Member| match member.node == me.node {
            true => *member == me,
            false => !down.contains(&member.node) && self.is_same_life(member),
        };
        let is_stuck = |group: &Group| {
            let members = group.raft.members();
            let recently = |vain_ms: u64| self.shell.now_ms() < vain_ms + RECENT_MS;
            let is_wanted = group.vain_ms.is_some_and(recently) && group.raft.leader().is_none();
            is_wanted || !decide(&members.voters, &members.outgoing, is_up)
        };
        let running = self.groups.values();
        let running = running.filter(|group| {
            let is_member = !group.leaves && !group.raft.is_dismissed();
            is_member && !group.raft.members().voters.is_empty()
        });
        let resting = self.resting.values().map(newest_members);
        let resting = resting.filter(|members| !members.voters.is_empty());
        let stuck = resting.filter(|members| !decide(&members.voters, &members.outgoing, is_up));
        running.filter(|group| is_stuck(group)).count() + stuck.count()
    }
}
