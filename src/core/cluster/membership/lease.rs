//! Heartbeat leases, which detect a data directory that was restored from an old copy.
//!
//! A copy taken while a node ran looks like the directory of a node that crashed. A node therefore
//! persists an upper bound on its heartbeat counter, a few heartbeats in advance. If a peer has
//! seen a higher heartbeat, the directory is stale.
//!
//! Guarantees: a node's heartbeats stay within its lease, except while the disk rejects writes or
//! during a burst of changes. A copy is detected if it is more than a few seconds old.

use serde::{Deserialize, Serialize};

/// Name of the store's metadata record for the heartbeat lease. Older releases ignore it.
pub const LEASE_RECORD: &str = "lease";
/// Minimum number of heartbeat counter values that a node reserves on disk in advance (four seconds
/// at the default interval). Reserving more would save disk writes, but would hide a restore from a
/// recent copy of the data directory.
const MIN_LEASE_HEARTBEATS: u64 = 4;
/// Minimum time span of the heartbeat counter values reserved on disk. The reservation is renewed
/// halfway through, so this leaves a slow disk time to write even with a short gossip interval.
const MIN_LEASE_DURATION_MS: u64 = 2_000;
/// Number of heartbeat counter values reserved on disk at shutdown, large enough that the
/// reservation needs no renewal before the process exits.
const SHUTDOWN_LEASE_HEARTBEATS: u64 = 10_000;

/// A persisted upper bound on the heartbeats that a node may announce.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeartbeatLease {
    /// The incarnation that the lease applies to.
    pub incarnation: u64,
    /// The highest heartbeat that the node may announce.
    pub heartbeat: u64,
    /// Wall-clock time at which the lease was taken, when the node was known to be running.
    pub alive_us: u64,
}

impl HeartbeatLease {
    /// Returns a renewed reservation of heartbeat counter values, or `None` if at least half of the
    /// previous reservation is still unused.
    pub fn renew_if_due(
        previous_lease: Option<HeartbeatLease>,
        interval_ms: u64,
        current_lease: HeartbeatLease,
    ) -> Option<HeartbeatLease> {
        let heartbeats_ahead = MIN_LEASE_HEARTBEATS.max(MIN_LEASE_DURATION_MS / interval_ms.max(1));
        let is_sufficient = |previous_lease: HeartbeatLease| {
            previous_lease.incarnation == current_lease.incarnation
                && previous_lease.heartbeat >= current_lease.heartbeat + heartbeats_ahead / 2
        };
        (!previous_lease.is_some_and(is_sufficient))
            .then_some(current_lease.extended_by(heartbeats_ahead))
    }

    /// Returns the final lease to write at a clean shutdown.
    pub fn for_shutdown(current_lease: HeartbeatLease) -> HeartbeatLease {
        current_lease.extended_by(SHUTDOWN_LEASE_HEARTBEATS)
    }

    fn extended_by(self, heartbeats_ahead: u64) -> HeartbeatLease {
        HeartbeatLease { heartbeat: self.heartbeat + heartbeats_ahead, ..self }
    }

    /// Encodes the lease as JSON, so that later releases can add fields.
    pub fn to_bytes(self) -> Vec<u8> {
        serde_json::to_vec(&self).expect("three numbers encode into memory")
    }

    /// Decodes the output of [`HeartbeatLease::to_bytes`]. Returns `None` if it is malformed, which
    /// is treated as having no lease.
    pub fn from_bytes(bytes: &[u8]) -> Option<HeartbeatLease> {
        serde_json::from_slice(bytes).ok()
    }
}
