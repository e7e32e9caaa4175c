//! Simulation settings: cluster size, timing and baseline network behaviour.

use super::disk::Durability;
use crate::protocol::machine::{DEFAULT_BACKGROUND_PERCENT, Upkeep};

/// Repair settings that run anti-entropy and tombstone GC within seconds instead of minutes or
/// hours.
pub const HECTIC_UPKEEP: Upkeep = Upkeep {
    exchange_interval_ms: 1_000,
    reap_after_ms: 2_000,
    background_percent: DEFAULT_BACKGROUND_PERCENT,
};
/// Production repair settings, with a tombstone grace period short enough for GC to happen within a
/// run.
pub const CALM_UPKEEP: Upkeep = Upkeep {
    exchange_interval_ms: 20_000,
    reap_after_ms: 60_000,
    background_percent: DEFAULT_BACKGROUND_PERCENT,
};
/// Disables anti-entropy and tombstone GC, so that they cannot mask bugs in other mechanisms.
pub const NO_UPKEEP: Upkeep = Upkeep {
    exchange_interval_ms: 1 << 40,
    reap_after_ms: 1 << 40,
    background_percent: DEFAULT_BACKGROUND_PERCENT,
};

/// Cluster size and behaviour in the absence of injected faults.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub nodes: usize,
    /// The number of partitions, a power of two.
    pub partitions: u32,
    /// Percentage of messages that are dropped.
    pub loss: u64,
    /// Percentage of messages that are duplicated.
    pub duplication: u64,
    /// Maximum message delay. Delays are uniform from 1 ms, so messages get reordered.
    pub delay_max_ms: u64,
    /// Maximum latency of a store commit.
    pub commit_max_ms: u64,
    /// Interval between ticks of a node's state machine.
    pub tick_ms: u64,
    pub gossip_interval_ms: u64,
    pub durability: Durability,
    pub upkeep: Upkeep,
    /// Number of nodes, counting from node 0, whose wall clock may be wrong.
    pub wrong_clocks: usize,
    /// Whether nodes sometimes start with the 0.1 wire version.
    pub mixes_releases: bool,
    /// Whether some tables have a change feed.
    pub follows: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            nodes: 3,
            partitions: 16,
            loss: 2,
            duplication: 2,
            delay_max_ms: 8,
            commit_max_ms: 4,
            tick_ms: 10,
            gossip_interval_ms: 200,
            durability: Durability::Synced,
            upkeep: HECTIC_UPKEEP,
            wrong_clocks: usize::MAX,
            mixes_releases: true,
            follows: false,
        }
    }
}

impl Settings {
    /// Returns settings with a fast, reliable network and no background repair, for tests that
    /// script their own faults.
    pub fn quiet(nodes: usize) -> Self {
        Settings {
            nodes,
            loss: 0,
            duplication: 0,
            delay_max_ms: 1,
            commit_max_ms: 0,
            upkeep: NO_UPKEEP,
            ..Settings::default()
        }
    }
}
