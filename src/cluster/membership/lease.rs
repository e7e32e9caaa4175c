//! Leases: they show that a directory is older than its node's last deeds.
//!
//! A copy of a directory that was made while its node ran looks like the directory of a node that
//! crashed. So a node notes on disk, some heartbeats ahead, up to which heartbeat it may go. If a
//! member has heard a later one, the directory is an old copy. Promises: a node announces a
//! heartbeat only within its lease, except while the disk accepts no writes, and during a burst of
//! changes; a copy is recognised when it is some seconds old.

use serde::{Deserialize, Serialize};

/// The name of the record under which a store keeps the lease. Releases that do not know it do not
/// touch it.
pub const LEASE_RECORD: &str = "lease";
/// How many heartbeats a lease covers at least: four seconds at the usual pace. A longer lease
/// would cost fewer writes, but hide more recent copies.
const AHEAD: u64 = 4;
/// If heartbeats are quicker, a lease covers this much time: a slow disk writes the next lease in
/// half of it. If a lease is used up early, by a change of layout amid a crash, the node only
/// compares its items with the others once.
const AHEAD_MS: u64 = 2_000;
/// How many heartbeats the last lease of a life covers: more than there are while a node stops. The
/// next life recognises copies that were made after that.
const LAST_AHEAD: u64 = 10_000;

/// Up to which heartbeat a node may go.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// The incarnation whose heartbeats these are.
    pub incarnation: u64,
    /// The last heartbeat that the node may announce.
    pub heartbeat: u64,
    /// The wall clock when the lease was taken: the node was alive then.
    pub alive_us: u64,
}

impl Lease {
    /// The next lease of a node that is at this heartbeat, if it is time for one. `last` is the
    /// last lease that it asked the store to write.
    pub fn next(last: Option<Lease>, interval_ms: u64, now: Lease) -> Option<Lease> {
        let ahead = AHEAD.max(AHEAD_MS / interval_ms.max(1));
        let suffices = |last: Lease| {
            last.incarnation == now.incarnation && last.heartbeat >= now.heartbeat + ahead / 2
        };
        (!last.is_some_and(suffices)).then_some(now.reaching(ahead))
    }

    /// The last lease of a life that ends in order.
    pub fn last(now: Lease) -> Lease {
        now.reaching(LAST_AHEAD)
    }

    fn reaching(self, ahead: u64) -> Lease {
        Lease { heartbeat: self.heartbeat + ahead, ..self }
    }

    /// The stored form: JSON, so that later releases may add to it.
    pub fn to_bytes(self) -> Vec<u8> {
        serde_json::to_vec(&self).expect("three numbers encode into memory")
    }

    /// Reads what [`Lease::to_bytes`] wrote. An unreadable lease proves nothing.
    pub fn from_bytes(bytes: &[u8]) -> Option<Lease> {
        serde_json::from_slice(bytes).ok()
    }
}
