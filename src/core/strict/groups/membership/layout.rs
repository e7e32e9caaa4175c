//! Reconciles Raft memberships with the cluster layout as nodes join, leave, are replaced or lose
//! their disks.
//!
//! The gossiped layout specifies which nodes should hold each partition. Each node compares its
//! groups' memberships with the layout whenever either changes. The leader makes the membership
//! change, and is elected first if necessary. While nodes disagree on the layout, a group may make
//! redundant changes, but it loses no data.
//!
//! A leader transfers leadership to the layout's preferred leader once that member has caught up.
//! This rebalances the load after a rolling restart. [`leader_load`](super::leader_load) overrides
//! that for busy groups. A node whose disk has read errors is never preferred.
//!
//! A new member reads every row as it fetches its snapshot. A group that only shrinks has no such
//! check, so a remaining member must lead it and verify its own rows before a live replica is removed.
//!
//! A member's identity includes its store id, which only its node knows. Nodes therefore exchange
//! hello messages at startup, and every message carries the sender's store id.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{NodeId, Partition};

use crate::entry::{Member, Membership};
use crate::groups::context::{GroupContext, Job};
use crate::groups::group::RaftGroup;
use crate::groups::local_groups::LocalGroups;
use crate::groups::membership::bootstrap::Bootstrap;
use crate::groups::messages::MemberReply;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::raft;
use crate::storage::{MissingState, StoredGroup, StrictStoreRequest};

/// How many membership changes a node drives concurrently. Each new member fetches a snapshot from
/// this node.
const MAX_CONCURRENT_MEMBERSHIP_CHANGES: usize = 8;
/// The concurrency limit for membership changes that only add or remove witnesses (log-only
/// voters), and so transfer no items.
const MAX_CONCURRENT_WITNESS_CHANGES: usize = 64;
/// How many leadership transfers a node starts per [`LAYOUT_RETRY_MS`]. Each pauses its group for a
/// few milliseconds.
const MAX_LEADER_TRANSFERS_PER_PASS: usize = 8;
/// How long a recovered node must be up before leadership is transferred back to it, in
/// milliseconds.
const MIN_UPTIME_FOR_TRANSFER_MS: u64 = 2_000;
/// The minimum interval between leadership transfers to a group's preferred leader, in
/// milliseconds. The wait ends early if that node goes down and comes back.
const TRANSFER_COOLDOWN_MS: u64 = 10 * 60 * 1_000;
/// The interval at which unfinished membership changes are retried, in milliseconds.
const LAYOUT_RETRY_MS: u64 = 500;
/// How long a node keeps sending hello messages (store id exchanges) to a peer after first learning
/// the peer's store id, in milliseconds.
const HELLO_PERIOD_MS: u64 = 1_000;
/// After this many milliseconds without a message, any member of a leaderless group campaigns, not
/// only the first live voter.
const CAMPAIGN_FALLBACK_MS: u64 = 3_000;

/// A node's state for reconciling its Raft groups with the cluster layout.
#[derive(Debug, Default)]
pub(crate) struct PlacementState {
    store_ids: BTreeMap<NodeId, u64>,
    /// The peers whose store id was learned recently, and when. Hello messages to these peers
    /// continue briefly, in case the id came from a delayed message or the peer has not learned
    /// this node's id.
    unconfirmed_peers: BTreeMap<NodeId, u64>,
    /// When memberships are compared with the layout again, or `None` if everything matches.
    next_check_ms: Option<u64>,
    /// When each unreachable node went down, on the monotonic clock.
    pub(super) down_since: BTreeMap<NodeId, u64>,
    up_since: BTreeMap<NodeId, u64>,
    /// The target and time of the last leadership transfer to each group's preferred leader.
    last_transfers: BTreeMap<Partition, (NodeId, u64)>,
    /// The earliest time for the next batch of leadership transfers.
    next_transfer_ms: u64,
    /// The stored state of Raft groups that this node has left or not yet joined, kept so that the
    /// node can vote safely if it joins.
    inactive_groups: BTreeMap<Partition, StoredGroup>,
    /// The groups that are being created in the store so that this node can join them.
    joining_groups: BTreeSet<Partition>,
}

impl PlacementState {
    /// Creates the state, and moves the groups that this node is not a member of out of
    /// `stored_groups`.
    pub fn new(stored_groups: &mut BTreeMap<Partition, StoredGroup>) -> Self {
        let is_inactive = |_: &Partition, stored_group: &mut StoredGroup| {
            stored_group.members.voters.is_empty()
                && stored_group.missing_state == Some(MissingState::Everything)
        };
        PlacementState {
            inactive_groups: stored_groups.extract_if(.., is_inactive).collect(),
            ..PlacementState::default()
        }
    }

    /// Resets the state after reloading the groups, keeping the known store ids and down nodes.
    pub fn reset(&mut self, stored_groups: &mut BTreeMap<Partition, StoredGroup>) {
        *self = PlacementState {
            store_ids: std::mem::take(&mut self.store_ids),
            down_since: std::mem::take(&mut self.down_since),
            ..PlacementState::new(stored_groups)
        };
    }

    /// Records that this node is no longer a member of the group.
    pub fn mark_inactive(&mut self, stored_group: StoredGroup) {
        self.inactive_groups.insert(stored_group.group, stored_group);
    }

    /// Returns a node's member identity, or `None` if it has not reported its store id yet.
    pub fn current_member(&self, node: NodeId, me: Member) -> Option<Member> {
        if node == me.node {
            return Some(me);
        }
        let store_id = self.store_ids.get(&node);
        store_id.map(|store_id| Member { node, store_id: *store_id })
    }

    /// Returns a node's reported member identity, falling back to its entry in `members`.
    fn resolve_member(&self, node: NodeId, me: Member, members: &Membership) -> Option<Member> {
        let from_membership = || members.all_members().find(|member| member.node == node);
        self.current_member(node, me).or_else(from_membership)
    }

    /// Records that a node has gone down or recovered.
    pub fn record_liveness(&mut self, node: NodeId, is_up: bool, now_ms: u64) {
        if !is_up {
            self.down_since.entry(node).or_insert(now_ms);
        } else if self.down_since.remove(&node).is_some() {
            self.up_since.insert(node, now_ms);
        }
    }

    /// Returns false if the member's node has reported a different store id, meaning that it lost
    /// its disk.
    pub(super) fn has_current_store_id(&self, member: &Member) -> bool {
        let reported_store_id = self.store_ids.get(&member.node);
        reported_store_id.is_none_or(|store_id| *store_id == member.store_id)
    }

    /// Returns true while the store is creating a group for this node to join.
    pub fn is_joining(&self) -> bool {
        !self.joining_groups.is_empty()
    }

    /// Records the store id from a peer's message, and triggers a membership check if it is new.
    pub fn record_store_id(&mut self, ctx: &mut GroupContext, from: Member) {
        let now_ms = ctx.now_ms();
        let previous = self.store_ids.insert(from.node, from.store_id);
        let unconfirmed_peers = &mut self.unconfirmed_peers;
        if previous == Some(from.store_id) {
            let is_confirmed = |since_ms: &u64| now_ms >= since_ms + HELLO_PERIOD_MS;
            if unconfirmed_peers.get(&from.node).is_some_and(is_confirmed) {
                unconfirmed_peers.remove(&from.node);
            }
            return;
        }
        unconfirmed_peers.insert(from.node, now_ms);
        ctx.needs_membership_check = true;
    }

    /// Returns the membership that the layout requires for a partition. Returns `None` if the
    /// current membership already matches, or if a primary's store id is not known yet.
    fn target_membership(
        &self,
        ctx: &GroupContext,
        bootstrap: &Bootstrap,
        partition: Partition,
        members: &Membership,
        hosts: &[NodeId],
    ) -> Option<Membership> {
        let me = ctx.me;
        let primaries = primaries(bootstrap, partition).iter();
        let target = primaries.map(|node| self.resolve_member(*node, me, members));
        let target: Vec<Member> = target.collect::<Option<_>>()?;
        let target = self.substitute_witnesses(ctx, partition, target, (members, hosts));
        let is_member = target.all_members().any(|member| member == me);
        let is_reconciled =
            members.outgoing_voters.is_empty() && members.has_same_roles(&target) && is_member;
        (!is_reconciled && !target.voters.is_empty()).then_some(target)
    }

    /// Compares the memberships with the layout if either has changed or a retry is due, and drives
    /// a limited number of changes.
    pub fn reconcile(
        &mut self,
        ctx: &mut GroupContext,
        groups: &mut LocalGroups,
        bootstrap: &Bootstrap,
    ) {
        let now_ms = ctx.now_ms();
        let is_due = self.next_check_ms.is_some_and(|next_check_ms| next_check_ms <= now_ms);
        if ctx.bootstrap_id == 0 || !ctx.needs_membership_check && !is_due {
            return;
        }
        ctx.needs_membership_check = false;
        let knows_all_store_ids = self.send_hellos(ctx, bootstrap);
        let hosts = hosts(bootstrap);
        let running_groups = groups.running.iter();
        let running_groups =
            running_groups.map(|(partition, group)| (*partition, group.core.raft.members()));
        let dormant_groups = groups.dormant.iter();
        let memberships = running_groups.chain(
            dormant_groups.map(|(partition, stored_group)| (*partition, &stored_group.members)),
        );
        let pending_changes: Vec<(Partition, Membership)> = memberships
            .filter_map(|(partition, members)| {
                Some((
                    partition,
                    self.target_membership(ctx, bootstrap, partition, members, &hosts)?,
                ))
            })
            .collect();
        let incomplete_groups =
            groups.dormant.iter().filter(|(_, stored_group)| stored_group.missing_state.is_some());
        for partition in incomplete_groups.map(|(partition, _)| *partition).collect::<Vec<_>>() {
            groups.with_group(ctx, partition, |group, ctx| {
                group.advance_snapshot(ctx);
                group.execute_actions(ctx);
            });
        }
        let leaders_balanced = self.rebalance_leaders(ctx, groups, bootstrap, &pending_changes);
        let is_done = knows_all_store_ids
            && leaders_balanced
            && pending_changes.is_empty()
            && !self.is_witness_delay_running(ctx);
        self.next_check_ms = (!is_done).then_some(now_ms + LAYOUT_RETRY_MS);
        let (mut changes, mut witness_changes) = (0, 0);
        for (partition, target) in pending_changes {
            let has_witnesses = |group: &RaftGroup| !group.core.raft.members().witnesses.is_empty();
            let is_witness_change = !target.witnesses.is_empty()
                || groups.running.get(&partition).is_some_and(has_witnesses);
            let (count, limit) = if is_witness_change {
                (&mut witness_changes, MAX_CONCURRENT_WITNESS_CHANGES)
            } else {
                (&mut changes, MAX_CONCURRENT_MEMBERSHIP_CHANGES)
            };
            if *count < limit {
                *count +=
                    usize::from(self.drive_membership_change(ctx, groups, partition, &target));
            }
        }
    }

    /// Sends a hello to each live peer whose store id is unknown or unconfirmed. Returns true if
    /// all store ids are confirmed.
    fn send_hellos(&self, ctx: &mut GroupContext, bootstrap: &Bootstrap) -> bool {
        let me = ctx.me.node;
        let nodes = bootstrap.target_layout().nodes.iter();
        let is_known = |node: &NodeId| {
            self.store_ids.contains_key(node) && !self.unconfirmed_peers.contains_key(node)
        };
        let is_new = |node: &&NodeId| **node != me && !is_known(node);
        let unknown_nodes: Vec<NodeId> = nodes.filter(is_new).copied().collect();
        for node in &unknown_nodes {
            if !ctx.down_nodes.contains(node) {
                ctx.send_hello(*node);
            }
        }
        unknown_nodes.is_empty()
    }

    /// Transfers some groups to their preferred leaders. Returns true if no transfer remains to be
    /// started.
    fn rebalance_leaders(
        &mut self,
        ctx: &mut GroupContext,
        groups: &mut LocalGroups,
        bootstrap: &Bootstrap,
        pending_changes: &[(Partition, Membership)],
    ) -> bool {
        let now_ms = ctx.now_ms();
        let (mut transfer_count, mut is_done) = (0, true);
        let is_due = now_ms >= self.next_transfer_ms;
        let led_groups = groups.running.iter().filter(|(_, group)| group.core.is_leader);
        for partition in led_groups.map(|(other, _)| *other).collect::<Vec<_>>() {
            let Some(target_member) =
                self.preferred_transfer_target(ctx, groups, bootstrap, partition)
            else {
                continue;
            };
            if ctx.leader_load.holds(partition, target_member.node, now_ms)
                && !ctx.has_read_errors()
            {
                continue;
            }
            let has_pending_change = pending_changes.iter().any(|(other, _)| *other == partition);
            let up_since_ms = self.up_since.get(&target_member.node);
            let is_stable = up_since_ms
                .is_none_or(|up_since_ms| now_ms >= up_since_ms + MIN_UPTIME_FOR_TRANSFER_MS);
            let can_transfer = groups.running[&partition].core.raft.can_transfer_to(target_member);
            let has_budget = is_due && transfer_count < MAX_LEADER_TRANSFERS_PER_PASS;
            if has_pending_change || !has_budget || !is_stable || !can_transfer {
                is_done = false;
                continue;
            }
            transfer_count += 1;
            self.next_transfer_ms = now_ms + LAYOUT_RETRY_MS;
            self.last_transfers.insert(partition, (target_member.node, now_ms));
            groups.with_group(ctx, partition, |group, ctx| {
                group.with_raft(ctx, |raft, now_ms, actions| {
                    raft.transfer_leadership(now_ms, Some(target_member), actions);
                });
            });
        }
        is_done
    }

    /// Returns the group's preferred leader as the target of a leadership transfer. Returns `None`
    /// if the preferred leader is this node, is unavailable, or recently received a transfer.
    fn preferred_transfer_target(
        &self,
        ctx: &GroupContext,
        groups: &LocalGroups,
        bootstrap: &Bootstrap,
        partition: Partition,
    ) -> Option<Member> {
        let voters = &groups.running.get(&partition)?.core.raft.members().voters;
        let must_move = ctx.has_read_errors();
        let is_live_voter = |node: &NodeId| {
            !ctx.down_nodes.contains(node) && voters.iter().any(|voter| voter.node == *node)
        };
        let preferred = *primaries(bootstrap, partition).iter().find(|node| {
            !ctx.topology.failing_disks.contains(node) && (!must_move || is_live_voter(node))
        })?;
        let is_available = preferred != ctx.me.node && !ctx.down_nodes.contains(&preferred);
        let target_member = *voters.iter().find(|voter| voter.node == preferred)?;
        let up_since_ms = self.up_since.get(&preferred).copied();
        let is_cooling_down = self.last_transfers.get(&partition).is_some_and(|(node, at_ms)| {
            let has_restarted = up_since_ms.is_some_and(|up_since_ms| up_since_ms > *at_ms);
            *node == preferred && !has_restarted && ctx.now_ms() < at_ms + TRANSFER_COOLDOWN_MS
        });
        (is_available
            && (must_move || !is_cooling_down)
            && self.has_current_store_id(&target_member))
        .then_some(target_member)
    }

    /// Advances a Raft group towards its target membership. Returns true if this node acted, in
    /// which case the group counts towards the limit on concurrent membership changes.
    fn drive_membership_change(
        &self,
        ctx: &mut GroupContext,
        groups: &mut LocalGroups,
        partition: Partition,
        target: &Membership,
    ) -> bool {
        let me = ctx.me;
        let Some(group) = groups.get_or_start(ctx, partition) else {
            return false;
        };
        let (leader, voters) = (group.core.raft.leader(), group.core.raft.members().voters.clone());
        let (is_removed, witnesses) =
            (group.is_deleting_replica(), group.core.raft.members().witnesses.clone());
        let is_silent =
            ctx.now_ms() > groups.running[&partition].last_used_ms() + CAMPAIGN_FALLBACK_MS;
        let (down_nodes, store_ids) = (&ctx.down_nodes, &self.store_ids);
        // A node that lost its disk has a new store id, so its old member counts as down.
        let is_up = |member: &&Member| {
            let store_id = store_ids.get(&member.node).unwrap_or(&member.store_id);
            !down_nodes.contains(&member.node) && *store_id == member.store_id
        };
        // Do not add an unreachable node: the stalled change would count against the limit on
        // concurrent membership changes.
        let can_join = |member: &Member| voters.contains(member) || is_up(&member);
        let is_leader = leader == Some(me);
        let must_transfer = is_leader && !groups.running[&partition].has_full_state();
        if is_removed || must_transfer || is_leader && !target.voters.iter().all(can_join) {
            return false;
        }
        let has_leader = leader.is_some_and(|leader| is_up(&&leader));
        let can_elect = voters.iter().filter(is_up).count() * 2 > voters.len();
        let is_first = voters.iter().find(is_up) == Some(&me) || is_silent;
        let should_campaign = !has_leader && is_first && can_elect;
        let is_in_target = target.all_members().any(|member| member == me);
        let is_kept = |member: &Member| target.all_members().any(|other| other == *member);
        let mut live_replicas =
            voters.iter().filter(is_up).filter(|voter| !witnesses.contains(voter));
        let is_shrinking = target.voters.iter().all(|member| voters.contains(member))
            && live_replicas.clone().any(|member| !is_kept(member))
            && !is_planted(PlantedBug::GroupShrinksUnverified);
        let successor = live_replicas.find(|member| is_kept(member)).copied();
        // Report a failed leader to Raft: a quiescent follower does not notice by itself that the
        // leader is down or has lost its disk.
        let failed_leader = leader.filter(|_| !has_leader).map(|leader| leader.node);
        let is_reachable = failed_leader.is_some_and(|node| !down_nodes.contains(&node));
        groups.with_group(ctx, partition, |group, ctx| {
            if is_leader && is_shrinking && !is_in_target {
                // A successor that lacks items would transfer leadership straight back.
                return group.with_raft(ctx, |raft, now_ms, actions| {
                    if successor.is_none_or(|successor| raft.can_transfer_to(successor)) {
                        raft.transfer_leadership(now_ms, successor, actions);
                    }
                });
            }
            if is_leader && is_shrinking && !group.verify_rows(ctx) {
                return;
            }
            group.with_raft(ctx, |raft, now_ms, actions| {
                if let Some(node) = failed_leader {
                    raft.on_node_down(now_ms, node, actions);
                    if is_reachable {
                        raft.on_node_up(now_ms, node, actions);
                    }
                }
                if is_leader {
                    raft.change_members(now_ms, target, actions);
                } else if !is_in_target {
                    // This node may already have been replaced, so probe both the old and the
                    // target members.
                    let peers: Vec<Member> =
                        voters.iter().copied().chain(target.all_members()).collect();
                    raft.probe_membership(now_ms, &peers, actions);
                    if should_campaign {
                        raft.campaign(now_ms, actions);
                    }
                } else if should_campaign {
                    raft.campaign(now_ms, actions);
                }
            });
        });
        is_leader || !is_in_target || should_campaign
    }

    /// Joins a Raft group in response to a message for a group that this node does not host.
    /// AppendEntries means that the leader has added this node. A vote request may mean that this
    /// node became a voter without learning so.
    ///
    /// Returns true if the node now hosts the group. Returns false if the message is ignored, or if
    /// the store must create the group first.
    pub fn join(
        &mut self,
        ctx: &mut GroupContext,
        groups: &mut LocalGroups,
        bootstrap: &Bootstrap,
        partition: Partition,
        message: &raft::Message,
    ) -> bool {
        // Ignore a message whose partition number is out of range. Joining would persist a Raft
        // group for a partition that does not exist. The count is 0 until the layout is known.
        let partitions = ctx.partition_count;
        if partitions > 0 && partition.0 >= partitions {
            return false;
        }
        // Accept a vote request only for a group that is already in the store. A node becomes a
        // voter only after responding to a leader, and it stores the group before it responds.
        let may_vote = message.is_vote_request() && self.inactive_groups.contains_key(&partition);
        if !message.is_append_entries() && !may_vote {
            return false;
        }
        // Schedule a membership check: the leader's membership may still list this node under the
        // store id of a lost disk.
        ctx.needs_membership_check = true;
        if let Some(stored_group) = self.inactive_groups.remove(&partition) {
            groups.dormant.insert(partition, stored_group);
            return true;
        }
        if self.joining_groups.insert(partition) {
            let request = StrictStoreRequest::SaveBootstrap {
                bootstrap_record: bootstrap.encode_record(),
                groups: vec![(partition, Membership::default())],
                version_offset: 0,
            };
            ctx.submit_to_store(request, Job::Join(partition));
        }
        false
    }

    /// Handles the result of creating a group in the store for this node to join.
    pub fn on_joined(&mut self, partition: Partition, is_stored: bool) {
        self.joining_groups.remove(&partition);
        if is_stored {
            let stored_group = RaftGroup::initial_state(partition, Membership::default(), 0);
            self.inactive_groups.insert(partition, stored_group);
        }
    }

    /// Removes the groups that this node has left, once their store commits have completed.
    pub fn remove_left_groups(&mut self, ctx: &mut GroupContext, groups: &mut LocalGroups) {
        for partition in std::mem::take(&mut ctx.departed_groups) {
            let is_idle = |group: &RaftGroup| group.is_store_idle();
            if !groups.running.get(&partition).is_some_and(is_idle) {
                ctx.departed_groups.push(partition);
                continue;
            }
            let Some(group) = groups.running.remove(&partition) else {
                continue;
            };
            redirect_parked_requests(ctx, &group);
            let stored_group = StoredGroup {
                hard_state: group.core.raft.hard_state(),
                applied: group.core.store_applied_position,
                first_index: group.core.store_applied_position.0 + 1,
                ..RaftGroup::initial_state(partition, Membership::default(), 0)
            };
            self.inactive_groups.insert(partition, stored_group);
            ctx.needs_membership_check = true;
        }
    }
}

/// Handles a hello from a peer, which may have restarted without being detected as down. Wakes
/// the quiescent Raft groups shared with the peer, which would otherwise never resend entries
/// that the peer has lost or not applied, or would keep treating the peer as leader.
pub(crate) fn on_hello(ctx: &mut GroupContext, groups: &mut LocalGroups, node: NodeId) {
    ctx.reply_to_hello(node);
    if ctx.down_nodes.contains(&node) {
        return;
    }
    // A leaving member would forget its removal, and it ignores the message that repeats it.
    let may_wake = |group: &&mut RaftGroup| group.core.raft.is_quiescent() && !group.is_leaving();
    for group in groups.running.values_mut().filter(may_wake) {
        let is_follower = group.core.is_leader && group.core.nodes().any(|member| member == node);
        group.with_raft(ctx, |raft, now_ms, actions| match raft.leader() {
            Some(leader) if leader.node == node => raft.wake(now_ms, actions),
            _ if is_follower => raft.on_node_up(now_ms, node, actions),
            _ => {}
        });
    }
}

/// Returns the nodes to which the layout assigns a partition.
pub(crate) fn primaries(bootstrap: &Bootstrap, partition: Partition) -> &[NodeId] {
    let primaries = &bootstrap.target_layout().primaries;
    let index = primaries.binary_search_by_key(&partition, |(partition, _)| *partition);
    index.map_or(&[], |position| &primaries[position].1)
}

/// Returns the nodes that may be members of a group, most likely first.
pub(crate) fn candidate_nodes(bootstrap: &Bootstrap, partition: Partition) -> Vec<NodeId> {
    let decision = bootstrap.decision().into_iter();
    let initial_members = decision.flat_map(|decision| decision.members(partition));
    let primaries = primaries(bootstrap, partition).iter().copied();
    let nodes = primaries.chain(initial_members.map(|member| member.node));
    let mut seen = BTreeSet::new();
    nodes
        .chain(bootstrap.target_layout().nodes.iter().copied())
        .filter(|node| seen.insert(*node))
        .collect()
}

/// Returns the nodes to which the layout assigns at least one partition.
fn hosts(bootstrap: &Bootstrap) -> Vec<NodeId> {
    let primaries = bootstrap.target_layout().primaries.iter();
    let nodes: BTreeSet<NodeId> = primaries.flat_map(|(_, primaries)| primaries).copied().collect();
    nodes.into_iter().collect()
}

/// Redirects the requests that are parked in a group that this node has left.
fn redirect_parked_requests(ctx: &mut GroupContext, group: &RaftGroup) {
    for pending_request in &group.core.parked_requests {
        let reply = MemberReply::NotLeader { leader: None, may_have_applied: false };
        ctx.reply(pending_request.sender, reply);
    }
}
