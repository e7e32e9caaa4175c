//! What operators see of strict tables: which partitions lack copies, and which cannot be used.
//!
//! Nobody keeps that. When somebody asks, the node asks the others what they hold, and compares it.
//! So it costs nothing while nobody looks.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::super::entry::{Command, Index, Member, Members, Term};
use super::super::id::{NodeId, Partition};
use super::super::storage::Saved;
use super::super::well_formed::{MAX_MEMBERS, in_range};
use super::Groups;
use super::founding::{Letters, Message};
use super::group::Group;

/// How long a node waits for others that seem up, in milliseconds: they answer from memory.
const PATIENCE_MS: u64 = 1_000;

/// For how long a request that found no leader counts, in milliseconds: clients ask again sooner.
const RECENT_MS: u64 = 60_000;

/// What a member has of a group.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(in super::super) struct Holding {
    pub group: Partition,
    /// Term and index of its newest entry.
    pub last: (Term, Index),
    /// The voters by its newest entry about members, and those that a change replaces.
    pub voters: Vec<Member>,
    pub outgoing: Vec<Member>,
    /// Those that keep the log alone.
    pub logs: Vec<Member>,
    /// Whether it has all items.
    pub is_whole: bool,
}

/// A partition whose strict items lack copies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Poor {
    pub partition: Partition,
    /// Whether enough members are up for clients to read and write.
    pub is_usable: bool,
    /// Nodes that are away, and whose copies are missed.
    pub away: Vec<NodeId>,
    /// Nodes that are there, and have no whole copy: they are being filled, or have lost theirs.
    pub empty: Vec<NodeId>,
}

/// What the nodes said when somebody last asked.
#[derive(Debug, Default)]
pub(super) struct Looks {
    /// The number of the last look that began, and of the last one that is over.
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

    /// Whether this member has a vote in every majority that the group needs.
    fn counts(&self, member: &Member) -> bool {
        let was_there = self.outgoing.is_empty() || self.outgoing.contains(member);
        self.voters.contains(member) && was_there
    }

    /// Whether enough voters are there to decide something.
    fn decides(&self, is_there: impl Fn(&Member) -> bool) -> bool {
        decide(&self.voters, &self.outgoing, is_there)
    }
}

/// The members of a group that rests, by its newest entry about them.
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

/// A member, and what it has of a group.
type Holder<'h> = (&'h Member, &'h Holding);

/// Who has something of a group.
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

/// Who may be said to belong to a group after the next loss: the newest members if a majority knows
/// them, and else those of any holder.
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

/// Whether these members are enough for their group to go on.
pub(super) fn are_usable(holders: &[Holder<'_>]) -> bool {
    let is_there = |member: &Member| holders.iter().any(|(other, _)| *other == member);
    let has_items = holders.iter().any(|(_, holding)| holding.is_whole);
    has_items && newest(holders).is_some_and(|newest| newest.decides(is_there))
}

/// How a partition is that these nodes should hold, by what the present nodes have; none if it lacks
/// nothing. `founders` held it first.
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
    // A node that has lost its disk may have a copy again, and does not count before it is a member
    // that can take the place of another one.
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
    // Who keeps the log alone lacks nothing.
    let logs = newest.map_or(&[][..], |newest| &newest.logs);
    let keeps_log = |node: &NodeId| logs.iter().any(|log| log.node == *node) && is_heard(node);
    let lacking = lacking.into_iter();
    let lacking = lacking.filter(|node| !has_copy(node) && !keeps_log(node));
    let (empty, away) = lacking.partition(is_heard);
    Some(Poor { partition, is_usable, away, empty })
}

impl Groups {
    /// What this node has of all its groups, in the order of their partitions.
    pub(super) fn holdings(&self) -> Vec<Holding> {
        let groups = self.groups.values();
        let running = groups.filter(|group| !group.leaves && !group.raft.is_dismissed());
        let resting = self.resting.values().map(Holding::resting);
        // No majority of them counts.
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

    /// Somebody wants to know how strict tables are: asks the nodes that seem up, unless that is
    /// under way.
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

    /// Another node wants to know what this one holds.
    pub(super) fn on_asked_for_holdings(&mut self, from: NodeId, number: u64) {
        let holds = Message::Holds {
            number,
            founding: self.shell.founding,
            life: self.shell.me.life,
            holdings: self.holdings(),
        };
        self.shell.send_letters(vec![(from, holds)]);
    }

    /// Another node says what it holds.
    pub(super) fn on_holdings(&mut self, from: Member, number: u64, holdings: Vec<Holding>) {
        if number == self.looks.begun && self.looks.awaited.remove(&from.node) {
            self.looks.heard.insert(from, holdings);
            self.end_look();
        }
    }

    /// Ends a look when all have answered that seem up, or had the time to.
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

    /// The number of the look that [`Event::Look`](super::Event::Look) began or found under way.
    pub fn last_look(&self) -> u64 {
        self.looks.begun
    }

    /// The partitions that lack something, as the look with this number or a later one found them;
    /// none while it is under way.
    pub fn seen(&self, look: u64) -> Option<&[Poor]> {
        (self.looks.over >= look).then_some(&self.looks.poor[..])
    }

    /// How many groups this node belongs to that nobody can use: no majority of their members is up,
    /// or somebody has just waited in vain for a leader. A group that rests has a leader as soon as
    /// somebody wants one.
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
