//! Has groups follow the cluster's layout: nodes come, go, are replaced, or lose their disks.
//!
//! The layout that gossip spreads is a wish: it says which nodes should hold each partition. Every
//! node compares the members of its groups with it whenever one of the two changes. The leader of a
//! group changes its members; where there is no leader, one is elected for that. Nodes may know
//! different layouts for a while: a group then changes its members more often than it must, and
//! loses nothing.
//!
//! A leader gives its group back to the member that the layout names first, as soon as that one has all
//! entries: so the load is spread again after each node was restarted.
//!
//! Members are nodes with the life of their store, which only the node itself knows. So a node greets
//! the others when it starts, and whoever hears from it learns its life.

use std::collections::{BTreeMap, BTreeSet};

use super::super::entry::{Member, Members};
use super::super::id::{NodeId, Partition};
use super::super::raft;
use super::super::storage::{Lack, Saved, StrictRequest};
use super::group::Group;
use super::shell::{Job, Shell};
use super::{Groups, Reply};

/// For how many groups a node changes the members at once. Newcomers copy the partition from it.
const CHANGES_AT_ONCE: usize = 8;
/// The same for changes in which nobody copies items: others keep the logs of a node that is away, or
/// give them back.
const LIGHT_CHANGES_AT_ONCE: usize = 64;
/// How many groups a node gives back at once, before it looks [again](AGAIN_MS): each of them pauses
/// for some milliseconds.
const RETURNS_AT_ONCE: usize = 8;
/// How long a node must be back before it gets its groups, in milliseconds.
const SETTLED_MS: u64 = 2_000;
/// A node that does not keep the leadership that it got back gets it again after this time, in
/// milliseconds, or when it was away in between.
const GIVEN_AGAIN_MS: u64 = 10 * 60 * 1_000;
/// How often a node looks after changes that do not come about, in milliseconds.
const AGAIN_MS: u64 = 500;
/// For how long nodes greet each other after the first message, in milliseconds.
const GREET_MS: u64 = 1_000;
/// After this time without a message, any member of a group sees to a leader, and not only the first
/// one that is up. In milliseconds.
const LATE_MS: u64 = 3_000;

/// What a node knows about who should belong to its groups.
#[derive(Debug, Default)]
pub(super) struct Layout {
    lives: BTreeMap<NodeId, u64>,
    /// Nodes whose life is new to this one, since when. They are greeted for a while, since messages of
    /// an earlier life may still come, and they have to hear of this node, too.
    unsure: BTreeMap<NodeId, u64>,
    /// When groups are compared again; none while all is as it should be.
    again_ms: Option<u64>,
    /// Since when nodes are away, and when others came back.
    pub away: BTreeMap<NodeId, u64>,
    back: BTreeMap<NodeId, u64>,
    /// To whom this node gave groups back, and when.
    returned: BTreeMap<Partition, (NodeId, u64)>,
    /// When it gives the next ones back.
    return_ms: u64,
    /// Groups that this node has left, or not entered yet. Only their votes matter.
    over: BTreeMap<Partition, Saved>,
    /// Groups that the store is just told of.
    joining: BTreeSet<Partition>,
}

impl Layout {
    /// Takes the groups out of these that are over for this node.
    pub fn new(kept: &mut BTreeMap<Partition, Saved>) -> Self {
        let is_over = |_: &Partition, saved: &mut Saved| {
            saved.members.voters.is_empty() && saved.lack == Some(Lack::Everything)
        };
        Layout { over: kept.extract_if(.., is_over).collect(), ..Layout::default() }
    }

    /// Begins again with these groups.
    pub fn begin_again(&mut self, kept: &mut BTreeMap<Partition, Saved>) {
        *self = Layout {
            lives: std::mem::take(&mut self.lives),
            away: std::mem::take(&mut self.away),
            ..Layout::new(kept)
        };
    }

    /// This group is over for the node.
    pub fn let_go(&mut self, saved: Saved) {
        self.over.insert(saved.group, saved);
    }

    /// The member that a node is now, if this node has heard from it.
    pub fn heard(&self, node: NodeId, me: Member) -> Option<Member> {
        if node == me.node {
            return Some(me);
        }
        let life = self.lives.get(&node);
        life.map(|life| Member { node, life: *life })
    }

    /// The same, or the member that a group knows.
    fn member(&self, node: NodeId, me: Member, members: &Members) -> Option<Member> {
        let known = || members.all().find(|member| member.node == node);
        self.heard(node, me).or_else(known)
    }

    /// A node seems to be away, or is back.
    pub fn note_presence(&mut self, node: NodeId, is_up: bool, now_ms: u64) {
        if !is_up {
            self.away.entry(node).or_insert(now_ms);
        } else if self.away.remove(&node).is_some() {
            self.back.insert(node, now_ms);
        }
    }
}

impl Groups {
    /// Another node of this founding said something.
    pub(super) fn on_heard(&mut self, from: Member) {
        let now_ms = self.shell.now_ms();
        let known = self.layout.lives.insert(from.node, from.life);
        let unsure = &mut self.layout.unsure;
        if known == Some(from.life) {
            let is_sure = |since_ms: &u64| now_ms >= since_ms + GREET_MS;
            if unsure.get(&from.node).is_some_and(is_sure) {
                unsure.remove(&from.node);
            }
            return;
        }
        unsure.insert(from.node, now_ms);
        self.shell.compare_members = true;
    }

    /// Another node greets: it may have started again before anybody missed it. The groups that rest
    /// would never tell it what it has not applied, or what its disk has lost; and they would go on
    /// trusting it as their leader though it has forgotten them.
    pub(super) fn on_greeted(&mut self, node: NodeId) {
        self.shell.greet_back(node);
        if self.shell.down.contains(&node) {
            return;
        }
        let rests = |group: &&mut Group| group.raft.is_quiet();
        for group in self.groups.values_mut().filter(rests) {
            let is_told = group.leads && group.nodes().any(|member| member == node);
            group.call(&mut self.shell, |raft, now_ms, deeds| match raft.leader() {
                Some(leader) if leader.node == node => raft.wake(now_ms, deeds),
                _ if is_told => raft.back(now_ms, node, deeds),
                _ => {}
            });
        }
    }

    /// Whether another node is still the member that it was, as far as this one has heard: it may
    /// have lost its disk.
    pub(super) fn is_same_life(&self, member: &Member) -> bool {
        let heard = self.layout.lives.get(&member.node);
        heard.is_none_or(|life| *life == member.life)
    }

    /// The nodes that should hold a partition.
    fn owners(&self, partition: Partition) -> &[NodeId] {
        let owners = &self.founding.wish().owners;
        let found = owners.binary_search_by_key(&partition, |(partition, _)| *partition);
        found.map_or(&[], |place| &owners[place].1)
    }

    /// The nodes that may belong to a group, the likeliest first.
    pub(super) fn candidates(&self, partition: Partition) -> Vec<NodeId> {
        let founded = self.founding.founded().into_iter();
        let founders = founded.flat_map(|founded| founded.members(partition));
        let owners = self.owners(partition).iter().copied();
        let all = owners.chain(founders.map(|member| member.node));
        let mut known = BTreeSet::new();
        all.chain(self.founding.wish().nodes.iter().copied())
            .filter(|node| known.insert(*node))
            .collect()
    }

    /// Who should belong to a group of this node; none if that is so, or cannot be named yet.
    fn wanted(&self, partition: Partition, members: &Members, hosts: &[NodeId]) -> Option<Members> {
        let (me, layout) = (self.shell.me, &self.layout);
        let owners = self.owners(partition).iter();
        let wanted = owners.map(|node| layout.member(*node, me, members));
        let wanted: Vec<Member> = wanted.collect::<Option<_>>()?;
        let wanted = self.without_absent(partition, wanted, (members, hosts));
        let is_member = wanted.all().any(|member| member == me);
        let is_so = members.outgoing.is_empty() && members.are(&wanted) && is_member;
        (!is_so && !wanted.voters.is_empty()).then_some(wanted)
    }

    /// Compares groups with the layout, if something has changed, and has some of them follow it.
    pub(super) fn follow_layout(&mut self) {
        let now_ms = self.shell.now_ms();
        let is_due = self.layout.again_ms.is_some_and(|again_ms| again_ms <= now_ms);
        if self.shell.founding == 0 || !self.shell.compare_members && !is_due {
            return;
        }
        self.shell.compare_members = false;
        let is_greeted = self.greet();
        let hosts = self.hosts();
        let running = self.groups.iter();
        let running = running.map(|(partition, group)| (*partition, group.raft.members()));
        let resting = self.resting.iter();
        let all = running.chain(resting.map(|(partition, saved)| (*partition, &saved.members)));
        let differing: Vec<(Partition, Members)> = all
            .filter_map(|(partition, members)| {
                Some((partition, self.wanted(partition, members, &hosts)?))
            })
            .collect();
        let unfinished = self.resting.iter().filter(|(_, saved)| saved.lack.is_some());
        for partition in unfinished.map(|(it, _)| *it).collect::<Vec<_>>() {
            self.with(partition, |group, shell| {
                group.go_on_copying(shell);
                group.carry_out(shell);
            });
        }
        let is_led_well = self.return_groups(&differing);
        let is_done = is_greeted && is_led_well && differing.is_empty() && !self.awaits_absence();
        self.layout.again_ms = (!is_done).then_some(now_ms + AGAIN_MS);
        let (mut changes, mut light_changes) = (0, 0);
        for (partition, wanted) in differing {
            let logs = |group: &Group| !group.raft.members().logs.is_empty();
            let is_light = !wanted.logs.is_empty() || self.groups.get(&partition).is_some_and(logs);
            let (count, most) = match is_light {
                true => (&mut light_changes, LIGHT_CHANGES_AT_ONCE),
                false => (&mut changes, CHANGES_AT_ONCE),
            };
            if *count < most {
                *count += usize::from(self.change(partition, &wanted));
            }
        }
    }

    /// Greets the nodes whose lives this one does not know, or not for sure. Returns whether there is
    /// none.
    fn greet(&mut self) -> bool {
        let me = self.shell.me.node;
        let nodes = self.founding.wish().nodes.iter();
        let layout = &self.layout;
        let is_known =
            |node: &NodeId| layout.lives.contains_key(node) && !layout.unsure.contains_key(node);
        let is_new = |node: &&NodeId| **node != me && !is_known(node);
        let new: Vec<NodeId> = nodes.filter(is_new).copied().collect();
        for node in &new {
            if !self.shell.down.contains(node) {
                self.shell.greet(*node);
            }
        }
        new.is_empty()
    }

    /// Gives some groups back to the nodes that should lead them. Returns whether no other one is left.
    fn return_groups(&mut self, differing: &[(Partition, Members)]) -> bool {
        let now_ms = self.shell.now_ms();
        let (mut returned, mut is_done) = (0, true);
        let is_late = now_ms >= self.layout.return_ms;
        let led = self.groups.iter().filter(|(_, group)| group.leads);
        for partition in led.map(|(it, _)| *it).collect::<Vec<_>>() {
            let Some(next) = self.successor(partition) else {
                continue;
            };
            let differs = differing.iter().any(|(it, _)| *it == partition);
            let back_ms = self.layout.back.get(&next.node);
            let is_settled = back_ms.is_none_or(|back_ms| now_ms >= back_ms + SETTLED_MS);
            let may_succeed = self.groups[&partition].raft.may_succeed(next);
            let has_turn = is_late && returned < RETURNS_AT_ONCE;
            if differs || !has_turn || !is_settled || !may_succeed {
                is_done = false;
                continue;
            }
            returned += 1;
            self.layout.return_ms = now_ms + AGAIN_MS;
            self.layout.returned.insert(partition, (next.node, now_ms));
            self.with(partition, |group, shell| {
                group.call(shell, |raft, now_ms, deeds| {
                    raft.hand_over(now_ms, Some(next), deeds);
                });
            });
        }
        is_done
    }

    /// The member that should lead a group instead of this node; none if it had its chance.
    fn successor(&self, partition: Partition) -> Option<Member> {
        let first = *self.owners(partition).first()?;
        let is_there = first != self.shell.me.node && !self.shell.down.contains(&first);
        let voters = &self.groups.get(&partition)?.raft.members().voters;
        let next = *voters.iter().find(|voter| voter.node == first)?;
        let back_ms = self.layout.back.get(&first).copied();
        let had_it = self.layout.returned.get(&partition).is_some_and(|(node, at_ms)| {
            let was_away = back_ms.is_some_and(|back_ms| back_ms > *at_ms);
            *node == first && !was_away && self.shell.now_ms() < at_ms + GIVEN_AGAIN_MS
        });
        (is_there && !had_it && self.is_same_life(&next)).then_some(next)
    }

    /// Has a group go on with a change of its members. Returns whether this node is busy with that.
    fn change(&mut self, partition: Partition, wanted: &Members) -> bool {
        let me = self.shell.me;
        let Some(group) = self.group(partition) else {
            return false;
        };
        let (leader, voters) = (group.raft.leader(), group.raft.members().voters.clone());
        let is_out = group.raft.is_dismissed() && group.copying.is_some();
        let is_silent = self.shell.now_ms() > self.groups[&partition].used_ms + LATE_MS;
        let (down, lives) = (&self.shell.down, &self.layout.lives);
        // A node that lost its disk is not the member that it was.
        let is_up = |member: &&Member| {
            let life = lives.get(&member.node).unwrap_or(&member.life);
            !down.contains(&member.node) && *life == member.life
        };
        // A node that is down would keep others waiting.
        let can_come = |member: &Member| voters.contains(member) || is_up(&member);
        let leads = leader == Some(me);
        let hands_over = leads && !self.groups[&partition].is_whole();
        if is_out || hands_over || leads && !wanted.voters.iter().all(can_come) {
            return false;
        }
        let has_leader = leader.is_some_and(|leader| is_up(&&leader));
        let can_elect = voters.iter().filter(is_up).count() * 2 > voters.len();
        let is_first = voters.iter().find(is_up) == Some(&me) || is_silent;
        let elects = !has_leader && is_first && can_elect;
        let is_wanted = wanted.all().any(|member| member == me);
        // A member that rests goes on trusting its leader: one that is down, or has lost its disk.
        let gone = leader.filter(|_| !has_leader).map(|leader| leader.node);
        let is_back = gone.is_some_and(|node| !down.contains(&node));
        self.with(partition, |group, shell| {
            group.call(shell, |raft, now_ms, deeds| {
                if let Some(node) = gone {
                    raft.suspect(now_ms, node, deeds);
                    if is_back {
                        raft.back(now_ms, node, deeds);
                    }
                }
                if leads {
                    raft.change_members(now_ms, wanted, deeds);
                } else if !is_wanted {
                    // The group may have gone on without this node, and with others.
                    let known: Vec<Member> = voters.iter().copied().chain(wanted.all()).collect();
                    raft.knock(now_ms, &known, deeds);
                    if elects {
                        raft.campaign(now_ms, deeds);
                    }
                } else if elects {
                    raft.campaign(now_ms, deeds);
                }
            });
        });
        leads || !is_wanted || elects
    }

    /// A message came for a group that this node does not hold. If it is the leader's, the node has
    /// become a member. If it asks for a vote, the node may have got one before it heard of that, and
    /// nobody may lead without it.
    ///
    /// Returns whether it holds the group now; else the store has to know first.
    pub(super) fn join(&mut self, partition: Partition, message: &raft::Message) -> bool {
        // Joining creates a group on disk, so a peer must not be able to invent partitions.
        let partitions = self.shell.partitions;
        if partitions > 0 && partition.0 >= partitions {
            return false;
        }
        // A node gets a vote only after it has answered a leader, so its store knows the group then.
        let may_vote = message.asks_for_vote() && self.layout.over.contains_key(&partition);
        if !message.is_of_leader() && !may_vote {
            return false;
        }
        // The leader may have meant an earlier life of this node.
        self.shell.compare_members = true;
        if let Some(saved) = self.layout.over.remove(&partition) {
            self.resting.insert(partition, saved);
            return true;
        }
        if self.layout.joining.insert(partition) {
            let note = StrictRequest::Note {
                founding: self.founding.note(),
                groups: vec![(partition, Members::default())],
                offset: 0,
            };
            self.shell.store(note, Job::Join(partition));
        }
        false
    }

    /// The store knows of a group that this node joins, or could not be told.
    pub(super) fn on_joined(&mut self, partition: Partition, is_known: bool) {
        self.layout.joining.remove(&partition);
        if is_known {
            let saved = Group::founded(partition, Members::default(), 0);
            self.layout.over.insert(partition, saved);
        }
    }

    /// Forgets the groups that this node has let go of.
    pub(super) fn forget_left(&mut self) {
        for partition in std::mem::take(&mut self.shell.left) {
            let is_idle = |group: &Group| group.is_idle();
            if !self.groups.get(&partition).is_some_and(is_idle) {
                self.shell.left.push(partition);
                continue;
            }
            let Some(group) = self.groups.remove(&partition) else {
                continue;
            };
            send_away(&mut self.shell, &group);
            let saved = Saved {
                vote: group.raft.vote(),
                applied: group.stored,
                first: group.stored.0 + 1,
                ..Group::founded(partition, Members::default(), 0)
            };
            self.layout.over.insert(partition, saved);
            self.shell.compare_members = true;
        }
    }

    /// Whether no group needs this node, so that it may leave the cluster.
    pub fn may_leave(&self) -> bool {
        let has_groups = !self.groups.is_empty() || !self.resting.is_empty();
        let waits = !self.copies.is_empty() || self.is_renewing();
        !has_groups && !waits && self.layout.joining.is_empty()
    }
}

/// Those who waited for a leader here ask elsewhere.
fn send_away(shell: &mut Shell, group: &Group) {
    for served in &group.parked {
        let reply = Reply::Elsewhere { leader: None, may_be_done: false };
        shell.reply(served.asker, reply);
    }
}
