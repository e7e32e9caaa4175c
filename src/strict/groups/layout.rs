//! Reconciles Raft memberships with the cluster layout as nodes join, leave, are replaced or lose
//! their disks.
//!
//! The gossiped layout specifies which nodes should hold each partition. Each node compares its
//! groups' memberships with the layout whenever either changes. The leader makes the membership
//! change, and is elected first if necessary. While nodes disagree on the layout, a group may make
//! redundant changes, but it loses no data.
//!
//! A leader transfers leadership to the layout's preferred leader once that member has caught up.
//! This rebalances the load after a rolling restart.
//!
//! A member's identity includes its store id, which only its node knows. Nodes therefore exchange
//! hello messages at startup, and every message carries the sender's store id.

use std::collections::{BTreeMap, BTreeSet};

use super::super::entry::{Member, Members};
use super::super::id::{NodeId, Partition};
use super::super::raft;
use super::super::storage::{Lack, Saved, StrictRequest};
use super::group::Group;
use super::shell::{Job, Shell};
use super::{Groups, Reply};

/// How many membership changes a node drives concurrently. Each new member fetches a snapshot from
/// this node.
const CHANGES_AT_ONCE: usize = 8;
/// The concurrency limit for changes that only add or remove witnesses, and so transfer no items.
const LIGHT_CHANGES_AT_ONCE: usize = 64;
/// How many leadership transfers a node starts per [`LAYOUT_RETRY_MS`]. Each pauses its group for a
/// few milliseconds.
const RETURNS_AT_ONCE: usize = 8;
/// How long a recovered node must be up before leadership is transferred back to it, in
/// milliseconds.
const SETTLED_MS: u64 = 2_000;
/// If the preferred leader does not keep a transferred leadership, the transfer is repeated only
/// after this many milliseconds, or after that node has been down.
const GIVEN_AGAIN_MS: u64 = 10 * 60 * 1_000;
/// The interval at which unfinished membership changes are retried, in milliseconds.
const AGAIN_MS: u64 = 500;
/// How long a node keeps sending hellos to a peer after learning its store id, in milliseconds.
const GREET_MS: u64 = 1_000;
/// After this many milliseconds without a message, any member of a leaderless group campaigns, not
/// only the first live voter.
const LATE_MS: u64 = 3_000;

/// A node's state for reconciling its Raft groups with the cluster layout.
#[derive(Debug, Default)]
pub(super) struct Layout {
    lives: BTreeMap<NodeId, u64>,
    /// The peers whose store id was learned recently, and when. They keep getting hellos for a
    /// while, because messages with an old store id may still arrive, and they must learn this
    /// node's id too.
    unsure: BTreeMap<NodeId, u64>,
    /// When memberships are compared with the layout again, or `None` if everything matches.
    again_ms: Option<u64>,
    /// When each unreachable node went down. `up_since` records when nodes recovered.
    pub away: BTreeMap<NodeId, u64>,
    back: BTreeMap<NodeId, u64>,
    /// The target and time of the last leadership transfer to each group's preferred leader.
    returned: BTreeMap<Partition, (NodeId, u64)>,
    /// The earliest time for the next batch of leadership transfers.
    return_ms: u64,
    /// The groups that this node has left or not yet joined. Only their voting state matters.
    over: BTreeMap<Partition, Saved>,
    /// The groups that are being created in the store so that this node can join them.
    joining: BTreeSet<Partition>,
}

impl Layout {
    /// Creates the state, and moves the groups that this node is not a member of out of
    /// `stored_groups`.
    pub fn new(kept: &mut BTreeMap<Partition, Saved>) -> Self {
        let is_over = |_: &Partition, saved: &mut Saved| {
            saved.members.voters.is_empty() && saved.lack == Some(Lack::Everything)
        };
        Layout { over: kept.extract_if(.., is_over).collect(), ..Layout::default() }
    }

    /// Resets the state after reloading the groups, keeping the known store ids and down nodes.
    pub fn begin_again(&mut self, kept: &mut BTreeMap<Partition, Saved>) {
        *self = Layout {
            lives: std::mem::take(&mut self.lives),
            away: std::mem::take(&mut self.away),
            ..Layout::new(kept)
        };
    }

    /// Records that this node is no longer a member of the group.
    pub fn let_go(&mut self, saved: Saved) {
        self.over.insert(saved.group, saved);
    }

    /// Returns a node's member identity, or `None` if it has not reported its store id yet.
    pub fn heard(&self, node: NodeId, me: Member) -> Option<Member> {
        if node == me.node {
            return Some(me);
        }
        let life = self.lives.get(&node);
        life.map(|life| Member { node, life: *life })
    }

    /// Returns a node's reported member identity, falling back to its entry in `members`.
    fn member(&self, node: NodeId, me: Member, members: &Members) -> Option<Member> {
        let known = || members.all().find(|member| member.node == node);
        self.heard(node, me).or_else(known)
    }

    /// Records that a node has gone down or recovered.
    pub fn note_presence(&mut self, node: NodeId, is_up: bool, now_ms: u64) {
        if !is_up {
            self.away.entry(node).or_insert(now_ms);
        } else if self.away.remove(&node).is_some() {
            self.back.insert(node, now_ms);
        }
    }
}

impl Groups {
    /// Records the store id from a peer's message, and triggers a membership check if it is new.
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

    /// Handles a hello from a peer, which may have restarted without being detected as down. Wakes
    /// the affected quiescent groups. They would otherwise never resend entries that the peer has
    /// lost or not applied, or would keep treating it as their leader.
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

    /// Returns false if the member's node has reported a different store id, meaning that it lost
    /// its disk.
    pub(super) fn is_same_life(&self, member: &Member) -> bool {
        let heard = self.layout.lives.get(&member.node);
        heard.is_none_or(|life| *life == member.life)
    }

    /// Returns the nodes to which the layout assigns a partition.
    fn owners(&self, partition: Partition) -> &[NodeId] {
        let owners = &self.founding.wish().owners;
        let found = owners.binary_search_by_key(&partition, |(partition, _)| *partition);
        found.map_or(&[], |place| &owners[place].1)
    }

    /// Returns the nodes that may be members of a group, most likely first.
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

    /// Returns the target membership, or `None` if it already matches or a primary's store id is
    /// not known yet.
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

    /// Compares the memberships with the layout if either has changed or a retry is due, and drives
    /// a limited number of changes.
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

    /// Sends a hello to each live peer whose store id is unknown or unconfirmed. Returns true if
    /// all store ids are confirmed.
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

    /// Transfers some groups to their preferred leaders. Returns true if no transfer remains to be
    /// started.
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

    /// Returns the preferred leader of a group, or `None` if it is this node, is unavailable, or
    /// was given the leadership recently.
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

    /// Advances a group towards its target membership. Returns true if this counts towards the
    /// node's concurrency limit.
    fn change(&mut self, partition: Partition, wanted: &Members) -> bool {
        let me = self.shell.me;
        let Some(group) = self.group(partition) else {
            return false;
        };
        let (leader, voters) = (group.raft.leader(), group.raft.members().voters.clone());
        let is_out = group.raft.is_dismissed() && group.copying.is_some();
        let is_silent = self.shell.now_ms() > self.groups[&partition].used_ms + LATE_MS;
        let (down, lives) = (&self.shell.down, &self.layout.lives);
        // A node that lost its disk has a new store id, so its old member counts as down.
        let is_up = |member: &&Member| {
            let life = lives.get(&member.node).unwrap_or(&member.life);
            !down.contains(&member.node) && *life == member.life
        };
        // Adding an unreachable node would occupy a slot that other groups need.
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
        // A quiescent follower does not notice by itself that its leader is down or has lost its
        // disk.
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
                    // This node may already have been replaced, so probe both the old and the
                    // target members.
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

    /// Handles a Raft message for a group that this node does not hold. AppendEntries means that
    /// the node has been added. A vote request may mean that it became a voter without knowing, and
    /// that the election needs its vote.
    ///
    /// Returns true if the node now holds the group, and false if the message is ignored or the
    /// store must create the group first.
    pub(super) fn join(&mut self, partition: Partition, message: &raft::Message) -> bool {
        // Joining creates a group on disk, so a peer must not be able to invent partitions.
        let partitions = self.shell.partitions;
        if partitions > 0 && partition.0 >= partitions {
            return false;
        }
        // A node becomes a voter only after responding to a leader, so its store must already have
        // the group.
        let may_vote = message.asks_for_vote() && self.layout.over.contains_key(&partition);
        if !message.is_of_leader() && !may_vote {
            return false;
        }
        // The leader may have addressed an earlier store id of this node.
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

    /// Handles the result of creating a group in the store for this node to join.
    pub(super) fn on_joined(&mut self, partition: Partition, is_known: bool) {
        self.layout.joining.remove(&partition);
        if is_known {
            let saved = Group::founded(partition, Members::default(), 0);
            self.layout.over.insert(partition, saved);
        }
    }

    /// Removes the groups that this node has left, once their store commits have completed.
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

    /// Returns true if no group depends on this node, so that it can be decommissioned.
    pub fn may_leave(&self) -> bool {
        let has_groups = !self.groups.is_empty() || !self.resting.is_empty();
        let waits = !self.copies.is_empty() || self.is_renewing();
        !has_groups && !waits && self.layout.joining.is_empty()
    }
}

/// Redirects the requests that are parked in a group that this node has left.
fn send_away(shell: &mut Shell, group: &Group) {
    for served in &group.parked {
        let reply = Reply::Elsewhere { leader: None, may_be_done: false };
        shell.reply(served.asker, reply);
    }
}
