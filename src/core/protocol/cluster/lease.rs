//! Durably reserves ranges of heartbeat numbers before the node gossips them. See
//! [`membership::lease`](kinfold_cluster::membership::lease) for the rationale.

use kinfold_cluster::membership::lease::{HeartbeatLease, LEASE_RECORD};

use crate::effect::StoreRequest;
use crate::io::{Io, Job};
use crate::planted_bugs::{PlantedBug, is_planted};

/// Renews this node's durable reservation of heartbeat numbers.
#[derive(Default)]
pub(crate) struct HeartbeatLeaseRenewer {
    stored_lease: Option<HeartbeatLease>,
    /// The lease that is being written. There is at most one, so a stalled disk builds no backlog.
    pending_lease: Option<HeartbeatLease>,
    /// The incarnation and heartbeat at which the lease was last checked.
    last_checked_heartbeat: (u64, u64),
}

impl HeartbeatLeaseRenewer {
    /// Starts a renewal if one is due. Returns the newest lease whose heartbeats may be gossiped, or
    /// `None` until the first is stored.
    pub fn tick(&mut self, io: &mut Io<'_>) -> Option<HeartbeatLease> {
        if self.pending_lease.is_none() && !io.is_draining {
            self.renew_if_due(io);
        }
        if is_planted(PlantedBug::LeaseUsedBeforeSync) {
            return self.pending_lease;
        }
        self.stored_lease
    }

    fn renew_if_due(&mut self, io: &mut Io<'_>) {
        let membership = &io.cluster.membership;
        let local_member = membership.local_member();
        let current = HeartbeatLease {
            incarnation: local_member.incarnation,
            heartbeat: local_member.heartbeat,
            alive_us: io.now.wall_us,
        };
        let heartbeat_version = (current.incarnation, current.heartbeat);
        if heartbeat_version == self.last_checked_heartbeat {
            return;
        }
        self.last_checked_heartbeat = heartbeat_version;
        let interval_ms = membership.gossip_interval_ms();
        self.pending_lease = HeartbeatLease::renew_if_due(self.stored_lease, interval_ms, current);
        if let Some(lease) = self.pending_lease {
            let request =
                StoreRequest::PutMeta { name: LEASE_RECORD, bytes: lease.to_bytes().into() };
            io.store(Job::Lease, request);
        }
    }

    /// Handles the result of a lease write. A failed write is retried at the next heartbeat.
    pub fn on_write_finished(&mut self, is_stored: bool) {
        self.stored_lease = self.pending_lease.take().filter(|_| is_stored).or(self.stored_lease);
    }
}
