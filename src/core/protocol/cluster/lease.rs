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
    last_checked: (u64, u64),
    /// Whether the final lease before shutdown has been requested.
    has_final_lease: bool,
}

impl HeartbeatLeaseRenewer {
    /// Renews the lease if needed. A draining node writes a final lease while its store is still
    /// open.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let membership = &io.cluster.membership;
        let me = membership.me();
        let current = HeartbeatLease {
            incarnation: me.incarnation,
            heartbeat: me.heartbeat,
            alive_us: io.now.wall_us,
        };
        let version = (current.incarnation, current.heartbeat);
        if self.has_final_lease || version == self.last_checked && !io.draining {
            return;
        }
        self.last_checked = version;
        self.has_final_lease = io.draining;
        let next = if io.draining {
            Some(HeartbeatLease::for_shutdown(current))
        } else {
            HeartbeatLease::renew_if_due(self.lease, membership.gossip_interval_ms(), current)
        };
        if let Some(lease) = next {
            self.lease = next;
            let request =
                StoreRequest::PutMeta { name: LEASE_RECORD, bytes: lease.to_bytes().into() };
            io.store(Job::Lease, request);
        }
    }

    /// Handles a failed lease write by retrying at the next heartbeat.
    pub fn on_failed(&mut self) {
        self.lease = None;
    }
}
