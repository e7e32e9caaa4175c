//! Durably reserves ranges of heartbeat numbers before the node gossips them. See
//! [`membership::lease`](kinfold_cluster::membership::lease) for the rationale.

use kinfold_cluster::membership::lease::{HeartbeatLease, LEASE_RECORD};

use crate::effect::StoreRequest;
use crate::io::{Io, Job};

/// Renews this node's durable reservation of heartbeat numbers.
#[derive(Default)]
pub(crate) struct HeartbeatLeaseRenewer {
    lease: Option<HeartbeatLease>,
    /// The incarnation and heartbeat at which the lease was last checked.
    last_checked_heartbeat: (u64, u64),
    /// Whether this node has already submitted its last heartbeat lease to the store before
    /// shutting down.
    has_final_lease: bool,
}

impl HeartbeatLeaseRenewer {
    /// Renews the on-disk reservation of heartbeat numbers if it is running out. During shutdown,
    /// writes one final reservation while the store is still open.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let membership = &io.cluster.membership;
        let local_member = membership.local_member();
        let current_lease = HeartbeatLease {
            incarnation: local_member.incarnation,
            heartbeat: local_member.heartbeat,
            alive_us: io.now.wall_us,
        };
        let heartbeat_version = (current_lease.incarnation, current_lease.heartbeat);
        if self.has_final_lease
            || heartbeat_version == self.last_checked_heartbeat && !io.is_draining
        {
            return;
        }
        self.last_checked_heartbeat = heartbeat_version;
        self.has_final_lease = io.is_draining;
        let next_lease = if io.is_draining {
            Some(HeartbeatLease::for_shutdown(current_lease))
        } else {
            HeartbeatLease::renew_if_due(self.lease, membership.gossip_interval_ms(), current_lease)
        };
        if let Some(lease) = next_lease {
            self.lease = next_lease;
            let request =
                StoreRequest::PutMeta { name: LEASE_RECORD, bytes: lease.to_bytes().into() };
            io.store(Job::Lease, request);
        }
    }

    /// Handles a failed lease write by retrying at the next heartbeat.
    pub fn on_write_failed(&mut self) {
        self.lease = None;
    }
}
