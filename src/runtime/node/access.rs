//! Rate limits, and the encryption of signing secrets.
//!
//! Guarantees: a request rejected by one rate limit is not charged to any.

use std::sync::{Arc, Mutex};

use kinfold_base::clock::Clock;
use kinfold_base::secret::Secrets;
use kinfold_cluster::access::limits::{BucketCharge, BucketId, LimitExceeded, TokenBuckets, Usage};
use kinfold_cluster::access::{KeyId, OneTimePad};

use crate::lock;

/// Derives the one-time pads that encrypt an access key's signing secret, one pad per cluster
/// secret.
pub fn signing_secret_pads(secrets: &Secrets, id: KeyId) -> Vec<OneTimePad> {
    let encryption_pads = secrets.sign(&[b"kinfold signing secret", &id.0]);
    secrets.raw_fingerprints().into_iter().zip(encryption_pads).collect()
}

/// This node's token buckets for the cluster-wide rate limits.
pub struct RateLimits {
    clock: Arc<dyn Clock>,
    buckets: Mutex<TokenBuckets>,
}

impl RateLimits {
    pub(crate) fn new(clock: &Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(RateLimits { clock: clock.clone(), buckets: Mutex::default() })
    }

    /// Charges a request to its rate limits. If a limit is exceeded, returns that limit's index in
    /// `charges` and charges nothing.
    pub fn admit(&self, charges: &[BucketCharge]) -> Result<(), (usize, LimitExceeded)> {
        let now_ms = self.clock.now().monotonic_ms;
        lock(&self.buckets).admit(charges, now_ms)
    }

    /// Charges the rate limits for any reads and writes that a request used beyond the amount
    /// charged when it was admitted.
    pub fn charge(&self, charges: &[BucketCharge]) {
        let now_ms = self.clock.now().monotonic_ms;
        lock(&self.buckets).charge(charges, now_ms);
    }

    /// Charges what a peer's clients have used.
    pub(crate) fn apply_usage_report(&self, usage: &[(BucketId, Usage)]) {
        let now_ms = self.clock.now().monotonic_ms;
        lock(&self.buckets).apply_usage_report(usage, now_ms);
    }

    /// Returns what this node's clients have used since the previous call.
    pub(crate) fn take_usage_report(&self) -> Vec<(BucketId, Usage)> {
        lock(&self.buckets).take_usage_report()
    }
}
