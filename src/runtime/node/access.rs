//! Node state used for access control: security status, contact with peers and rate limits.
//!
//! Guarantees: a request rejected by one rate limit is not charged to any.

use std::time::Duration;

use kinfold_base::secret::Secrets;
use kinfold_cluster::access::limits::{BucketCharge, LimitExceeded};
use kinfold_cluster::access::{KeyId, OneTimePad, SecurityStatus};

use crate::{Node, lock};

/// Derives the one-time pads that encrypt an access key's signing secret, one pad per cluster
/// secret.
pub fn signing_secret_pads(secrets: &Secrets, id: KeyId) -> Vec<OneTimePad> {
    let encryption_pads = secrets.sign(&[b"kinfold signing secret", &id.0]);
    secrets.raw_fingerprints().into_iter().zip(encryption_pads).collect()
}

impl Node {
    /// Returns the time since any peer was last heard from, or `None` in a single-node cluster.
    pub fn time_since_peer_contact(&self) -> Option<Duration> {
        let now_ms = self.services.clock.now().monotonic_ms;
        let silent_ms = self.machine.lock().membership().isolated_for_ms(now_ms)?;
        Some(Duration::from_millis(silent_ms))
    }

    /// Returns whether the node has not yet heard from any peer after a period of downtime. While
    /// that is so, the node's access keys may be stale.
    pub fn is_catching_up(&self) -> bool {
        let now_ms = self.services.clock.now().monotonic_ms;
        self.machine.lock().membership().is_catching_up(now_ms)
    }

    /// Charges a request to its rate limits. If a limit is exceeded, returns that limit's index in
    /// `charges` and charges nothing.
    pub fn admit_usage(&self, charges: &[BucketCharge]) -> Result<(), (usize, LimitExceeded)> {
        let now_ms = self.services.clock.now().monotonic_ms;
        lock(&self.rate_limits).admit(charges, now_ms)
    }

    /// Charges the rate limits for any reads and writes that a request used beyond the amount
    /// charged when it was admitted.
    pub fn charge_usage(&self, charges: &[BucketCharge]) {
        let now_ms = self.services.clock.now().monotonic_ms;
        lock(&self.rate_limits).charge(charges, now_ms);
    }

    /// Sets the security status that this node gossips to its peers.
    pub fn set_security_status(&self, status: SecurityStatus) {
        self.machine.lock().set_security_status(status);
    }
}
