//! Access as a node sees it: how closed it is, whether it hears the other members, and how much
//! clients use of what is limited.
//!
//! Promises: a request that a limit refuses is counted nowhere.

use std::time::Duration;

use super::{Node, lock};
use crate::protocol::access::Posture;
use crate::protocol::access::limits::{Spent, Wanted};

impl Node {
    /// How long no other member has given a sign of life; none where there is no other member.
    pub fn silent_for(&self) -> Option<Duration> {
        let now_ms = self.ports.clock.now().monotonic_ms;
        let silent_ms = self.machine.lock().membership().silent_ms(now_ms)?;
        Some(Duration::from_millis(silent_ms))
    }

    /// Whether the node was away and still waits for word from a peer. Until then it may not know
    /// which keys are valid.
    pub fn is_catching_up(&self) -> bool {
        let now_ms = self.ports.clock.now().monotonic_ms;
        self.machine.lock().membership().is_catching_up(now_ms)
    }

    /// Admits a request that uses this, if all limits allow it.
    pub fn admit_usage(&self, wanted: &[Wanted]) -> Result<(), (usize, Spent)> {
        let now_ms = self.ports.clock.now().monotonic_ms;
        lock(&self.shares).admit(wanted, now_ms)
    }

    /// Counts what a request has used beyond what it was admitted for.
    pub fn charge_usage(&self, wanted: &[Wanted]) {
        let now_ms = self.ports.clock.now().monotonic_ms;
        lock(&self.shares).charge(wanted, now_ms);
    }

    /// Tells the other nodes how closed this node is.
    pub fn set_posture(&self, posture: Posture) {
        self.machine.lock().set_posture(posture);
    }
}
