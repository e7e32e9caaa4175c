//! Transfers leadership away from a node whose groups receive more requests than those of its peers.
//!
//! Each node counts the requests that it serves as a leader, and every message carries that rate. A
//! node that is overloaded for two windows in a row transfers groups to its less loaded followers, and
//! then waits until their rates reflect that. Only leadership moves, so no data is copied.
//!
//! Guarantees: a transfer always reduces the higher of the two nodes' rates, so steady load causes no
//! further transfers. A group returns to the layout's preferred leader once it is idle.

use std::collections::BTreeMap;

use kinfold_causality::id::{NodeId, Partition};

use crate::entry::Member;
use crate::groups::context::GroupContext;
use crate::groups::local_groups::LocalGroups;

/// Requests per second.
pub(crate) type Rate = u32;

/// The period over which requests are counted, in milliseconds.
const WINDOW_MS: u64 = 10_000;
/// The time until a transfer shows in the rates of both nodes: a partial window, a full one, and a
/// margin. A peer's report is valid for as long.
const SETTLE_MS: u64 = 3 * WINDOW_MS;
/// A node below this rate is never overloaded. Its counts would also be too noisy to compare.
const MIN_BUSY_RATE: u64 = 50;
/// A node is overloaded if its rate exceeds this percentage of a follower's.
const OVERLOAD_PERCENT: u64 = 125;
/// A group moves only if the gap between the two nodes' rates is this percentage of the group's rate.
/// At 100, the nodes would merely swap rates.
const MIN_GAP_PERCENT: u64 = 150;
/// How many groups a node transfers at once. Each delays its requests by one election.
const MAX_TRANSFERS: usize = 16;

/// The request rates of this node and its peers.
#[derive(Debug, Default)]
pub(crate) struct LeaderLoad {
    window_start_ms: u64,
    /// This node's rate in the last window.
    own_rate: Rate,
    /// Each peer's latest rate, and when it arrived.
    peer_rates: BTreeMap<NodeId, (Rate, u64)>,
    was_overloaded: bool,
    next_transfer_ms: u64,
    /// The groups that this node leads in place of a busy preferred leader, and until when.
    held_groups: BTreeMap<Partition, u64>,
    transfer_count: u64,
}

impl LeaderLoad {
    /// Returns the rate that this node reports to its peers.
    pub fn own_rate(&self) -> Rate {
        self.own_rate
    }

    /// Returns how many transfers this node has started because of its load.
    pub fn transfer_count(&self) -> u64 {
        self.transfer_count
    }

    /// Records the rate that a peer's message carried.
    pub fn on_peer_report(&mut self, peer: NodeId, rate: Option<Rate>, now_ms: u64) {
        match rate {
            Some(rate) => self.peer_rates.insert(peer, (rate, now_ms)),
            None => self.peer_rates.remove(&peer),
        };
    }

    fn peer_rate(&self, peer: NodeId, now_ms: u64) -> Option<u64> {
        let (rate, reported_ms) = *self.peer_rates.get(&peer)?;
        (now_ms < reported_ms + SETTLE_MS).then_some(rate.into())
    }

    /// Returns true if a group that this node leads should not return to its `preferred` leader yet.
    /// That starts when the preferred leader is busy, and lasts until the group is idle.
    pub fn holds(&mut self, group: Partition, preferred: NodeId, now_ms: u64) -> bool {
        if self.peer_rate(preferred, now_ms).is_some_and(|rate| rate >= MIN_BUSY_RATE) {
            self.held_groups.entry(group).or_insert(now_ms + SETTLE_MS);
        }
        self.held_groups.get(&group).is_some_and(|until_ms| now_ms < *until_ms)
    }
}

/// Measures the rates at the end of each window, and starts the transfers that they call for.
pub(crate) fn tick(ctx: &mut GroupContext, groups: &mut LocalGroups) {
    let now_ms = ctx.now_ms();
    let elapsed_ms = now_ms - ctx.leader_load.window_start_ms;
    if elapsed_ms < WINDOW_MS {
        return;
    }
    let counts = groups.running.iter_mut().filter_map(|(partition, group)| {
        let count = std::mem::take(&mut group.served_count);
        group.core.is_leader.then_some((*partition, count))
    });
    let counts: BTreeMap<Partition, u64> = counts.collect();
    let to_rate = |count: u64| count * 1_000 / elapsed_ms;
    let rates: BTreeMap<_, _> =
        counts.iter().map(|(group, count)| (*group, to_rate(*count))).collect();
    let load = &mut ctx.leader_load;
    load.window_start_ms = now_ms;
    // The groups' rates are rounded down, so their sum would be too low.
    load.own_rate = to_rate(counts.values().sum()).try_into().unwrap_or(Rate::MAX);
    load.held_groups.retain(|group, until_ms| {
        if rates.get(group).is_some_and(|rate| *rate > 0) {
            *until_ms = now_ms + SETTLE_MS;
        }
        rates.contains_key(group)
    });
    ctx.needs_membership_check |= load.held_groups.values().any(|until_ms| *until_ms <= now_ms);

    let transfers = plan_transfers(ctx, groups, rates);
    let load = &mut ctx.leader_load;
    let was_overloaded = std::mem::replace(&mut load.was_overloaded, !transfers.is_empty());
    if transfers.is_empty() || !was_overloaded || now_ms < load.next_transfer_ms {
        return;
    }
    load.next_transfer_ms = now_ms + SETTLE_MS;
    load.transfer_count += transfers.len() as u64;
    for (partition, target) in transfers {
        groups.with_group(ctx, partition, |group, ctx| {
            group.with_raft(ctx, |raft, now_ms, actions| {
                raft.transfer_leadership(now_ms, Some(target), actions);
            });
        });
    }
}

/// Assigns the busiest groups to their least loaded followers, as long as this node is overloaded.
fn plan_transfers(
    ctx: &GroupContext,
    groups: &LocalGroups,
    rates: BTreeMap<Partition, u64>,
) -> Vec<(Partition, Member)> {
    let (now_ms, mut own_rate) = (ctx.now_ms(), u64::from(ctx.leader_load.own_rate));
    if own_rate < MIN_BUSY_RATE {
        return Vec::new();
    }
    let mut rates: Vec<_> = rates.into_iter().filter(|(_, rate)| *rate > 0).collect();
    rates.sort_by_key(|(_, rate)| std::cmp::Reverse(*rate));
    let (mut transfers, mut added_rates) = (Vec::new(), BTreeMap::<NodeId, u64>::new());
    for (partition, rate) in rates {
        let raft = &groups.running[&partition].core.raft;
        let followers = raft.members().voters.iter().filter(|member| {
            raft.can_transfer_to(**member)
                && !ctx.down_nodes.contains(&member.node)
                && !ctx.topology.failing_disks.contains(&member.node)
                && !ctx.full_disks.is_peer_full(member.node, now_ms)
        });
        let follower_rates = followers.filter_map(|member| {
            let added_rate = added_rates.get(&member.node).copied().unwrap_or(0);
            Some((ctx.leader_load.peer_rate(member.node, now_ms)? + added_rate, *member))
        });
        if let Some((target_rate, target)) = follower_rates.min_by_key(|(rate, _)| *rate)
            && 100 * own_rate > OVERLOAD_PERCENT * target_rate
            && 100 * (own_rate - target_rate) >= MIN_GAP_PERCENT * rate
            && transfers.len() < MAX_TRANSFERS
        {
            own_rate = own_rate.saturating_sub(rate);
            *added_rates.entry(target.node).or_default() += rate;
            transfers.push((partition, target));
        }
    }
    transfers
}
