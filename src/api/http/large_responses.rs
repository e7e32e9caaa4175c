//! Limits the large responses that a node produces at once.
//!
//! Each takes milliseconds of a serving thread and of the links to peers, which serve everything in
//! order. Hundreds at once would delay small requests by seconds, and gain no throughput. A response's
//! size is known only afterwards, so the last response to the same path predicts it. A wrong prediction
//! costs only time: memory is bounded elsewhere.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use hyper::http::request::Parts;
use tokio::sync::Semaphore;

use crate::held_bytes::MEDIUM_BYTES;

/// The total size of the large responses in progress, in KiB: a tenth of a second at 1 Gbit/s.
pub const MAX_IN_PROGRESS_KIB: u32 = 12 << 10;
/// The number of slots for response sizes, which take 512 KiB. Paths that share a slot evict each other.
const REMEMBERED_PATHS: usize = 1 << 16;

/// The sizes of recent large responses, and the budget for those in progress.
pub struct LargeResponses {
    /// The upper half of a path's hash, and in the lower half its response's size in KiB.
    sizes: Box<[AtomicU64]>,
    pub budget_kib: Semaphore,
}

impl Default for LargeResponses {
    fn default() -> Self {
        LargeResponses {
            sizes: (0..REMEMBERED_PATHS).map(|_| AtomicU64::new(0)).collect(),
            budget_kib: Semaphore::new(MAX_IN_PROGRESS_KIB as usize),
        }
    }
}

/// Returns how much of the budget a response of this size takes, which is 0 unless it is large.
pub fn weight_kib(bytes: u64) -> u32 {
    if bytes > MEDIUM_BYTES { (bytes >> 10).min(MAX_IN_PROGRESS_KIB.into()) as u32 } else { 0 }
}

impl LargeResponses {
    /// Returns a request's entry, and the tag that shows whether the entry is its own.
    fn entry(&self, parts: &Parts) -> (&AtomicU64, u64) {
        let mut hasher = DefaultHasher::new();
        parts.uri.path().hash(&mut hasher);
        // All requests of the DynamoDB API have one path.
        if parts.uri.path() == "/" {
            parts.headers.get("x-amz-target").hash(&mut hasher);
        }
        let hash = hasher.finish();
        (&self.sizes[hash as usize % REMEMBERED_PATHS], hash >> 32)
    }

    /// Returns the [weight](weight_kib) of the last response to such a request.
    pub fn expected_kib(&self, parts: &Parts) -> u32 {
        let (entry, tag) = self.entry(parts);
        let value = entry.load(Ordering::Relaxed);
        if value >> 32 == tag { value as u32 } else { 0 }
    }

    /// Remembers the size of a response. A small response never evicts another path.
    pub fn record(&self, parts: &Parts, bytes: u64) {
        let ((entry, tag), kib) = (self.entry(parts), weight_kib(bytes));
        if kib > 0 || entry.load(Ordering::Relaxed) >> 32 == tag {
            entry.store(tag << 32 | u64::from(kib), Ordering::Relaxed);
        }
    }
}
