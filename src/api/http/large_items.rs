//! A memory budget for requests that read large items.
//!
//! Blind writes accumulate siblings, so an item can be many times the maximum value size, and its
//! response needs as much memory again. Requests for such items reserve memory before reading them.
//!
//! Guarantees: large items and their responses use at most [`BUDGET_BYTES`] in total, unless
//! a single item takes the entire budget. Reservations are granted in FIFO order, and a waiting
//! request holds no item data. Requests for small items never wait here or behind those that do.
//!
//! If this node does not store an item and has not seen it before, its size is unknown, so memory
//! is reserved only for the response.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kinfold_base::clock::Stopwatch;
use kinfold_protocol::message::Response as NodeResponse;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::problem::{ErrorCode, Problem};

/// The size of the budget: four values of the maximum size.
pub const BUDGET_BYTES: u64 = 64 << 20;
/// A response whose sibling values total at least this many bytes needs a memory reservation.
pub const LARGE_ITEM_THRESHOLD_BYTES: u64 = 1 << 20;
/// The number of bytes that one semaphore permit represents.
const BYTES_PER_PERMIT: u64 = 1 << 10;
/// The size of the memory budget, in semaphore permits.
const TOTAL_PERMITS: u32 = (BUDGET_BYTES / BYTES_PER_PERMIT) as u32;

/// The memory budget shared by requests for large items.
#[derive(Clone)]
pub struct LargeItemBudget(Arc<Semaphore>);

/// One request's share of the large-item budget, released on drop. Empty for small items.
#[derive(Default)]
pub struct MemoryReservation(Option<OwnedSemaphorePermit>);

/// A response body that holds its memory reservation until hyper drops it.
struct ReservedBytes {
    bytes: Bytes,
    _reservation: MemoryReservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Default for LargeItemBudget {
    fn default() -> Self {
        LargeItemBudget(Arc::new(Semaphore::new(TOTAL_PERMITS as usize)))
    }
}

/// Converts a size to permits, capped at the entire budget.
fn permits_for(bytes: u64) -> u32 {
    bytes.div_ceil(BYTES_PER_PERMIT).min(TOTAL_PERMITS.into()) as u32
}

/// Returns how long a request waits for memory. The rest of its timeout is left for the request itself.
pub fn max_memory_wait(timeout_ms: u64) -> Duration {
    Duration::from_millis(timeout_ms - timeout_ms / 4)
}

impl LargeItemBudget {
    /// Waits to reserve memory for an item, and deducts the wait from `timeout_ms`.
    pub async fn reserve(
        &self,
        size_bytes: u64,
        timeout_ms: &mut u64,
    ) -> Result<MemoryReservation, Problem> {
        if size_bytes == 0 {
            return Ok(MemoryReservation::default());
        }
        let stopwatch = Stopwatch::start();
        // Reserve 2.5 times the size: once for the siblings, plus their base64 JSON encoding (4/3).
        let acquire = self.0.clone().acquire_many_owned(permits_for(size_bytes * 5 / 2));
        let Ok(Ok(reservation)) = timeout(max_memory_wait(*timeout_ms), acquire).await else {
            return Err(Problem::new(
                ErrorCode::Overloaded,
                format_args!(
                    "the item's siblings total {} MiB, and this node is at its concurrency limit \
                     for large items; nothing was done; retry shortly, on another node, or with \
                     a longer timeout_ms. A write that sends the Kinfold-Context of a read \
                     replaces the siblings that were read",
                    size_bytes.div_ceil(1 << 20)
                ),
            ));
        };
        *timeout_ms = timeout_ms.saturating_sub(stopwatch.elapsed_ns() / 1_000_000);
        Ok(MemoryReservation(Some(reservation)))
    }
}

/// Returns the total size of a response's sibling values, or 0 if the total is below the large-item
/// threshold. Used to detect large items that are not stored on this node.
pub fn large_response_size(response: &NodeResponse) -> u64 {
    let NodeResponse::Siblings { set, .. } = response else {
        return 0;
    };
    let values = set.siblings().filter_map(|(_, version)| version.value.as_ref());
    let bytes: u64 = values.map(|value| value.len() as u64).sum();
    if bytes >= LARGE_ITEM_THRESHOLD_BYTES { bytes } else { 0 }
}

impl MemoryReservation {
    /// Returns true if no memory is reserved.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Shrinks the reservation to the size of a response body and holds it until the body is
    /// dropped.
    pub fn attach_to(mut self, bytes: Bytes) -> Bytes {
        let Some(reservation) = &mut self.0 else { return bytes };
        let excess_permits =
            reservation.num_permits().saturating_sub(permits_for(bytes.len() as u64) as usize);
        drop(reservation.split(excess_permits));
        Bytes::from_owner(ReservedBytes { bytes, _reservation: self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Reserves memory for an item. Returns `None` if it is not available almost immediately.
    async fn try_reserve(budget: &LargeItemBudget, size_bytes: u64) -> Option<MemoryReservation> {
        budget.reserve(size_bytes, &mut 4).await.ok()
    }

    #[tokio::test]
    async fn large_items_wait_for_budget_and_small_items_do_not() {
        let budget = LargeItemBudget::default();
        let huge_reservation =
            try_reserve(&budget, 1 << 40).await.expect("a single item of any size fits");
        assert!(try_reserve(&budget, 1).await.is_none());
        assert!(try_reserve(&budget, 0).await.is_some_and(|reservation| reservation.is_empty()));
        // The response is smaller than the item, so part of the reservation is released.
        let response = huge_reservation.attach_to(Bytes::from(vec![1; 10 * MIB as usize]));
        let second_reservation =
            try_reserve(&budget, 21 * MIB).await.expect("fits in the remaining budget");
        assert!(try_reserve(&budget, 2 * MIB).await.is_none());
        let response_slice = response.slice(..1);
        drop(response);
        assert!(
            try_reserve(&budget, 2 * MIB).await.is_none(),
            "a slice keeps the reservation alive"
        );
        drop(response_slice);
        assert!(try_reserve(&budget, 2 * MIB).await.is_some());
        drop(second_reservation);
        assert_eq!(budget.0.available_permits(), TOTAL_PERMITS as usize);
    }

    #[tokio::test]
    async fn wait_time_is_deducted_from_timeout() {
        let budget = LargeItemBudget::default();
        let first = try_reserve(&budget, 1 << 40).await;
        let mut timeout_ms = 60_000;
        let release = async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            drop(first);
        };
        let (reservation, ()) = tokio::join!(budget.reserve(MIB, &mut timeout_ms), release);
        assert!(reservation.is_ok_and(|reservation| !reservation.is_empty()));
        assert!((30_000..=59_995).contains(&timeout_ms), "{timeout_ms}");
    }
}
