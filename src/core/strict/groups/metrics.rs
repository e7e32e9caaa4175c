//! Measures leadership, replica lag, index lag and store faults for `/metrics`.

use std::collections::BTreeMap;

use kinfold_causality::id::{NodeId, Partition};

use super::RaftGroups;
use super::local_groups::LocalGroups;
use crate::entry::{Index, Member};

/// The interval at which leaders sample their followers' progress, in milliseconds. Sampling keeps
/// the measurement off the write path.
const SAMPLE_INTERVAL_MS: u64 = 1_000;

/// The metrics of a node's Raft groups.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupMetrics {
    /// The number of groups that this node leads.
    pub leader_count: u64,
    /// The number of leadership transfers that this node has started because of its load.
    pub load_transfer_count: u64,
    /// The number of groups whose local store commits are failing or stalled.
    pub store_fault_count: u64,
    /// The number of peer messages rejected since startup because no correct node sends them.
    pub invalid_message_count: u64,
    /// How long the oldest undelivered global index update has waited on this node.
    pub index_lag_ms: u64,
    /// For each follower of this node's leaders, how long it has been missing a committed entry.
    pub replica_lag_ms: BTreeMap<NodeId, u64>,
}

/// Measures how long followers take to reach a sampled commit index.
#[derive(Debug, Default)]
pub(super) struct LagSampler {
    last_sample_ms: u64,
    /// For each follower that is behind, a commit index that it lacks and when that was sampled.
    targets: BTreeMap<(Partition, Member), (Index, u64)>,
    lag_ms: BTreeMap<NodeId, u64>,
}

impl LagSampler {
    /// Takes a sample if one is due.
    pub fn tick(&mut self, now_ms: u64, groups: &LocalGroups) {
        if now_ms < self.last_sample_ms + SAMPLE_INTERVAL_MS {
            return;
        }
        self.last_sample_ms = now_ms;
        self.lag_ms.clear();
        let previous_targets = std::mem::take(&mut self.targets);
        for (partition, group) in &groups.running {
            for (member, match_index) in group.core.raft.follower_match_indexes() {
                let key = (*partition, member);
                let unreached =
                    previous_targets.get(&key).filter(|(index, _)| match_index < *index);
                let (index, since_ms) =
                    unreached.copied().unwrap_or((group.core.commit_index, now_ms));
                if match_index < index {
                    self.targets.insert(key, (index, since_ms));
                }
                let lag_ms = self.lag_ms.entry(member.node).or_default();
                *lag_ms = (now_ms - since_ms).max(*lag_ms);
            }
        }
    }
}

impl RaftGroups {
    /// Returns the current values of the metrics.
    pub fn metrics(&self) -> GroupMetrics {
        let now_ms = self.ctx.now_ms();
        let replica_lag_ms = self.lag_sampler.lag_ms.clone();
        let mut metrics = GroupMetrics {
            replica_lag_ms,
            load_transfer_count: self.ctx.leader_load.transfer_count(),
            invalid_message_count: self.ctx.invalid_message_count,
            ..GroupMetrics::default()
        };
        for group in self.groups.running.values() {
            metrics.leader_count += u64::from(group.core.is_leader);
            metrics.store_fault_count += u64::from(group.store_fault(now_ms).is_some());
            metrics.index_lag_ms = metrics.index_lag_ms.max(group.index_lag_ms(now_ms));
        }
        metrics
    }
}
