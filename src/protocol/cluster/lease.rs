//! Durably reserves ranges of heartbeat numbers before the node gossips them. See
//! [`membership::lease`](super::super::membership::lease) for the rationale.

use super::super::effect::StoreRequest;
use super::super::io::{Io, Job};
use super::super::membership::lease::{LEASE_RECORD, Lease};

/// Renews this node's durable reservation of heartbeat numbers.
#[derive(Default)]
pub(crate) struct Leasing {
    lease: Option<Lease>,
    /// The incarnation and heartbeat at which the lease was last checked.
    looked_at: (u64, u64),
    /// Whether the final lease before shutdown has been requested.
    has_last: bool,
}

impl Leasing {
    /// Renews the lease if needed. A draining node writes a final lease while its store is still
    /// open.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let membership = &io.cluster.membership;
        let me = membership.me();
        let now = Lease {
            incarnation: me.incarnation,
            heartbeat: me.heartbeat,
            alive_us: io.now.wall_us,
        };
        let at = (now.incarnation, now.heartbeat);
        if self.has_last || at == self.looked_at && !io.draining {
            return;
        }
        self.looked_at = at;
        self.has_last = io.draining;
        let next = match io.draining {
            true => Some(Lease::last(now)),
            false => Lease::next(self.lease, membership.gossip_interval_ms(), now),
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
