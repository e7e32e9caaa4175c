//! Simulation settings: cluster size, timing and baseline network behaviour.

use kinfold_protocol::machine::{DEFAULT_TRANSFER_BYTES_PER_SECOND, RepairSettings};

use crate::disk::Durability;
use crate::setup::Setup;

/// Repair settings that run anti-entropy and tombstone GC within seconds instead of minutes or
/// hours.
pub const FAST_REPAIR: RepairSettings = RepairSettings {
    anti_entropy_interval_ms: 1_000,
    tombstone_grace_ms: 2_000,
    background_percent: None,
    transfer_bytes_per_second: DEFAULT_TRANSFER_BYTES_PER_SECOND,
};
/// Production repair settings, with a tombstone grace period short enough for GC to happen within a
/// run.
pub const NORMAL_REPAIR: RepairSettings = RepairSettings {
    anti_entropy_interval_ms: 20_000,
    tombstone_grace_ms: 60_000,
    background_percent: None,
    transfer_bytes_per_second: DEFAULT_TRANSFER_BYTES_PER_SECOND,
};
/// Disables anti-entropy and tombstone GC, so that they cannot mask bugs in other mechanisms.
pub const NO_REPAIR: RepairSettings = RepairSettings {
    anti_entropy_interval_ms: 1 << 40,
    tombstone_grace_ms: 1 << 40,
    background_percent: None,
    transfer_bytes_per_second: DEFAULT_TRANSFER_BYTES_PER_SECOND,
};

/// Cluster size and behaviour in the absence of injected faults.
#[derive(Clone, Copy, Debug)]
pub struct SimSettings {
    pub node_count: usize,
    /// The number of partitions, a power of two.
    pub partitions: u32,
    /// Percentage of messages that are dropped.
    pub loss_percent: u64,
    /// Percentage of messages that are duplicated.
    pub duplication_percent: u64,
    /// Maximum message delay. Delays are uniform from 1 ms, so messages get reordered.
    pub delay_max_ms: u64,
    /// Maximum latency of a store commit.
    pub max_commit_latency_ms: u64,
    /// Interval between ticks of a node's state machine.
    pub tick_ms: u64,
    pub gossip_interval_ms: u64,
    pub durability: Durability,
    pub repair: RepairSettings,
    /// Number of nodes, counting from node 0, whose wall clock may be wrong.
    pub max_wrong_clocks: usize,
    pub setup: Setup,
    /// Whether some tables have a change feed.
    pub change_feeds: bool,
    /// Number of clusters that replicate their eventual tables to each other.
    pub site_count: usize,
    /// Number of zones. Nodes are assigned to them round-robin.
    pub zone_count: usize,
    /// Additional one-way delay of messages between zones.
    pub cross_zone_delay_ms: u64,
}

impl Default for SimSettings {
    fn default() -> Self {
        SimSettings {
            node_count: 3,
            partitions: 16,
            loss_percent: 2,
            duplication_percent: 2,
            delay_max_ms: 8,
            max_commit_latency_ms: 4,
            tick_ms: 10,
            gossip_interval_ms: 200,
            durability: Durability::Synced,
            repair: FAST_REPAIR,
            max_wrong_clocks: usize::MAX,
            setup: Setup::default(),
            change_feeds: false,
            site_count: 1,
            zone_count: 1,
            cross_zone_delay_ms: 0,
        }
    }
}

impl SimSettings {
    /// Returns settings with a fast, reliable network and no background repair, for tests that
    /// script their own faults.
    #[cfg(test)]
    pub fn fault_free(node_count: usize) -> Self {
        SimSettings {
            node_count,
            loss_percent: 0,
            duplication_percent: 0,
            delay_max_ms: 1,
            max_commit_latency_ms: 0,
            repair: NO_REPAIR,
            ..SimSettings::default()
        }
    }
}
