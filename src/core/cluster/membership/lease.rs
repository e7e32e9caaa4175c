//! Heartbeat leases, which detect a data directory that was restored from an old copy.
//!
//! A copy taken while a node ran looks like the directory of a node that crashed. A node therefore
//! persists an upper bound on its heartbeat counter. If a peer has seen a higher heartbeat, the
//! directory is stale.
//!
//! Each lease covers a block of heartbeats that is too large to run out. Every few seconds, the node
//! stores the lease for the next block, and skips to that block once the write is durable. The high
//! bits of a heartbeat therefore count the leases on disk. Peers of every release relay them.
//!
//! Guarantees: heartbeats stay within the stored lease, even while the disk is stalled or full. A
//! copy is detected once a peer has seen a heartbeat of a later lease.

use serde::{Deserialize, Serialize};

use super::Membership;

/// Name of the store's metadata record for the heartbeat lease.
pub const LEASE_RECORD: &str = "lease";
/// Number of heartbeats in a lease. At one per second, a lease lasts for over a century.
const LEASE_HEARTBEATS: u64 = 1 << 32;
/// Minimum number of heartbeats between renewals. Renewing less often would save disk writes, but
/// would hide a restore from a recent copy of the data directory.
const MIN_RENEWAL_HEARTBEATS: u64 = 3;
/// Minimum time between renewals, which limits disk writes if the gossip interval is short.
const MIN_RENEWAL_INTERVAL_MS: u64 = 1_000;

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
    /// Returns the lease to store next, or `None` if `stored_lease` is recent enough. `current` has
    /// the node's present incarnation, heartbeat and time.
    pub fn renew_if_due(
        stored_lease: Option<HeartbeatLease>,
        interval_ms: u64,
        current: HeartbeatLease,
    ) -> Option<HeartbeatLease> {
        let renew_after = MIN_RENEWAL_HEARTBEATS.max(MIN_RENEWAL_INTERVAL_MS / interval_ms.max(1));
        let is_recent = |lease: HeartbeatLease| {
            lease.incarnation == current.incarnation
                && current.heartbeat < lease.first_heartbeat() + renew_after
        };
        let heartbeat = current.first_heartbeat() + 2 * LEASE_HEARTBEATS - 1;
        (!stored_lease.is_some_and(is_recent)).then_some(HeartbeatLease { heartbeat, ..current })
    }

    fn first_heartbeat(self) -> u64 {
        self.heartbeat - self.heartbeat % LEASE_HEARTBEATS
    }

    /// Returns whether release 0.4 or earlier wrote this lease. Those releases reserved only a few
    /// heartbeats, and exceeded them if the disk rejected the renewal.
    pub(super) fn is_legacy(self) -> bool {
        self.heartbeat < LEASE_HEARTBEATS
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

impl Membership {
    /// Advances this node's heartbeat to the block of `lease`, which must be durable.
    pub fn on_lease_stored(&mut self, lease: HeartbeatLease) {
        let local_member = self.local_member_mut();
        local_member.heartbeat = local_member.heartbeat.max(lease.first_heartbeat());
    }
}
