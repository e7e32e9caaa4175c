//! Admission control: limits the number of in-flight item requests and the bytes that they hold.
//!
//! At the limit, connections stop reading, so requests wait cheaply in kernel buffers. After
//! [`MAX_ADMISSION_WAIT`], a request is read anyway and rejected as overloaded. Waiters are woken
//! in LIFO order ([`ConcurrencyLimiter::wait_for_capacity`]), because the oldest clients have
//! probably timed out already.
//!
//! Guarantees:
//!
//! - At most [`ITEM_REQUESTS_PER_CORE`] item requests run per core, clamped to between
//!   [`MIN_CONCURRENCY_LIMIT`] and [`MAX_CONCURRENCY_LIMIT`] in total.
//! - Request bodies and unsent responses hold at most [`MAX_IN_FLIGHT_BYTES`], plus the responses
//!   to requests admitted before that limit was reached. An otherwise idle node admits one request
//!   of any size.
//! - A request is rejected before its body is read and before it has any effect.
//! - Large items with many siblings also wait for a separate memory budget.
//! - Backups, restores and background scans have their own limiter
//!   ([`ConcurrencyLimiter::for_background`]), so they do not compete with clients for permits.
//!
//! The limit is deliberately low. On an overloaded node, more concurrency adds latency but no
//! throughput, and once latency exceeds the client timeout all work is wasted. At a few thousand
//! requests per second, 256 requests are 100 ms of work.
//!
//! An admitted request may still time out. Requests forwarded by peers are limited separately by
//! the protocol state machine, which also rejects them before they start.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;
use tokio::time::timeout;

use crate::large_items::{LargeItemBudget, MemoryReservation};
use crate::problem::{ErrorCode, Problem};

/// Maximum concurrent item requests per CPU core. A core serves a few thousand requests per second,
/// so this is under 100 ms of work, yet enough to fill a group commit during the previous fsync.
pub const ITEM_REQUESTS_PER_CORE: u64 = 128;
/// Lower bound on the concurrency limit. Even a node with few cores needs this many slots, because
/// requests hold a slot while waiting for a slow disk or for their response to be sent under
/// overload.
pub const MIN_CONCURRENCY_LIMIT: u64 = 256;
/// Upper bound on the concurrency limit, regardless of the core count.
pub const MAX_CONCURRENCY_LIMIT: u64 = 1024;
/// Maximum concurrent background requests: enough for several backups, at two requests per node
/// each, plus searches in the console.
const MAX_BACKGROUND_REQUESTS: u64 = 32;
/// Memory limit for in-flight request and response bodies: 4 values of the maximum size, or 64 at
/// the default size limit.
pub const MAX_IN_FLIGHT_BYTES: u64 = 64 << 20;
/// Responses up to this size do not count against the in-flight byte limit, because they are
/// smaller than the connection's own buffers.
const SMALL_RESPONSE_BYTES: u64 = 4 << 10;

/// How long a connection defers reading its next request during overload. A rejection costs a
/// quarter as much as serving a request, so rejecting immediately would consume most of the node's
/// capacity. Most client timeouts are longer than this.
pub const MAX_ADMISSION_WAIT: Duration = Duration::from_secs(1);

/// Limits the number of in-flight requests on a node and the bytes that they hold.
pub struct ConcurrencyLimiter {
    /// The separate memory budget for admitted requests that read large items.
    pub large_item_budget: LargeItemBudget,
    capacity_freed: Arc<Notify>,
    max_requests: u64,
    in_flight_requests: AtomicU64,
    in_flight_bytes: Arc<AtomicU64>,
    rejected_count: AtomicU64,
}

/// The capacity held by an admitted request. It is released on drop, including when the client
/// disconnects.
pub struct RequestPermit<'a> {
    limiter: &'a ConcurrencyLimiter,
    request_slots: u64,
    bytes: u64,
    /// The memory that the request has reserved for a large item.
    pub reservation: MemoryReservation,
}

impl Drop for RequestPermit<'_> {
    fn drop(&mut self) {
        self.limiter.in_flight_requests.fetch_sub(self.request_slots, Ordering::Relaxed);
        self.limiter.in_flight_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.limiter.wake_waiter();
    }
}

/// A response body that counts against the byte limit until hyper drops it.
struct TrackedBytes {
    bytes: Bytes,
    in_flight_bytes: Arc<AtomicU64>,
    capacity_freed: Arc<Notify>,
}

impl AsRef<[u8]> for TrackedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedBytes {
    fn drop(&mut self) {
        self.in_flight_bytes.fetch_sub(self.bytes.len() as u64, Ordering::Relaxed);
        self.capacity_freed.notify_last();
    }
}

impl ConcurrencyLimiter {
    /// Creates a limiter sized for `cores` CPU cores.
    pub fn new(cores: usize) -> Self {
        ConcurrencyLimiter {
            large_item_budget: LargeItemBudget::default(),
            capacity_freed: Arc::default(),
            max_requests: (ITEM_REQUESTS_PER_CORE * cores as u64)
                .clamp(MIN_CONCURRENCY_LIMIT, MAX_CONCURRENCY_LIMIT),
            in_flight_requests: AtomicU64::new(0),
            in_flight_bytes: Arc::default(),
            rejected_count: AtomicU64::new(0),
        }
    }

    /// Creates the limiter for backups, restores and background scans.
    pub fn for_background() -> Self {
        ConcurrencyLimiter { max_requests: MAX_BACKGROUND_REQUESTS, ..ConcurrencyLimiter::new(1) }
    }

    /// Returns true if a new request would probably be rejected.
    pub fn is_full(&self) -> bool {
        self.in_flight_requests.load(Ordering::Relaxed) >= self.max_requests
            || self.in_flight_bytes.load(Ordering::Relaxed) >= MAX_IN_FLIGHT_BYTES
    }

    /// Returns a future that completes when capacity may be available. Waiters are woken in LIFO
    /// order.
    pub fn wait_for_capacity(&self) -> OwnedNotified {
        self.capacity_freed.clone().notified_owned()
    }

    /// Wakes the most recent task waiting for capacity, if any. A woken connection with no request
    /// to serve must call this to wake the next waiter.
    pub fn wake_waiter(&self) {
        self.capacity_freed.notify_last();
    }

    /// Acquires a permit for one request. Fails with `overloaded` if a limit is reached.
    pub fn try_acquire(&self) -> Result<RequestPermit<'_>, Problem> {
        let in_flight = self.in_flight_requests.fetch_add(1, Ordering::Relaxed);
        let permit = RequestPermit {
            limiter: self,
            request_slots: 1,
            bytes: 0,
            reservation: MemoryReservation::default(),
        };
        if in_flight >= self.max_requests {
            return Err(self.reject(
                "this node is at its limit of concurrent requests; retry shortly or on another \
                 node",
            ));
        }
        if self.in_flight_bytes.load(Ordering::Relaxed) >= MAX_IN_FLIGHT_BYTES {
            return Err(self.reject_over_byte_limit());
        }
        Ok(permit)
    }

    /// Increments the overload rejection counter. Also called for requests that are shed without
    /// trying to acquire a permit.
    pub fn count_rejected(&self) {
        self.rejected_count.fetch_add(1, Ordering::Relaxed);
    }

    fn reject(&self, detail: &str) -> Problem {
        self.count_rejected();
        Problem::new(ErrorCode::Overloaded, detail)
    }

    fn reject_over_byte_limit(&self) -> Problem {
        self.reject(
            "this node is at its memory limit for in-flight values; nothing was done; retry \
             shortly or on another node",
        )
    }

    /// Returns and resets the number of overload rejections.
    pub fn take_rejected(&self) -> u64 {
        self.rejected_count.swap(0, Ordering::Relaxed)
    }

    /// Returns true if a response of this size counts against the byte limit.
    pub fn is_tracked_size(bytes: u64) -> bool {
        bytes > SMALL_RESPONSE_BYTES
    }

    /// Attaches `reservation` to a response body, or counts the body against the byte limit if the
    /// reservation is empty.
    pub fn track_with_reservation(&self, bytes: Bytes, reservation: MemoryReservation) -> Bytes {
        if reservation.is_empty() { self.track_bytes(bytes) } else { reservation.attach_to(bytes) }
    }

    /// Counts a response body against the byte limit until it is dropped.
    pub fn track_bytes(&self, bytes: Bytes) -> Bytes {
        if !Self::is_tracked_size(bytes.len() as u64) {
            return bytes;
        }
        // One very large item must not block all other requests while its response is sent.
        if bytes.len() as u64 > MAX_IN_FLIGHT_BYTES
            && let Some(reservation) = self.large_item_budget.try_reserve_all()
        {
            return reservation.attach_to(bytes);
        }
        self.in_flight_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Bytes::from_owner(TrackedBytes {
            bytes,
            in_flight_bytes: self.in_flight_bytes.clone(),
            capacity_freed: self.capacity_freed.clone(),
        })
    }
}

impl RequestPermit<'_> {
    /// Waits to reserve memory for a large item before it is read.
    pub async fn reserve_large_item(
        &mut self,
        size_bytes: u64,
        timeout_ms: &mut u64,
    ) -> Result<(), Problem> {
        // Release any previous reservation first, to avoid deadlock between waiting requests.
        self.reservation = MemoryReservation::default();
        let reservation = self.limiter.large_item_budget.reserve(size_bytes, timeout_ms).await;
        if reservation.is_err() {
            self.limiter.count_rejected();
        }
        self.reservation = reservation?;
        Ok(())
    }

    /// Acquires permits for `additional` sub-requests, such as those of a batch. Succeeds while any
    /// capacity is left, and otherwise waits for up to [`MAX_ADMISSION_WAIT`].
    pub async fn acquire_more(&mut self, additional: u64) -> Result<(), Problem> {
        let limiter = self.limiter;
        let try_reserve = || {
            let in_flight = limiter.in_flight_requests.fetch_add(additional, Ordering::Relaxed);
            let is_acquired = in_flight <= limiter.max_requests;
            if !is_acquired {
                limiter.in_flight_requests.fetch_sub(additional, Ordering::Relaxed);
            }
            is_acquired
        };
        let acquire_future = async {
            loop {
                let capacity_freed = limiter.wait_for_capacity();
                if try_reserve() {
                    return;
                }
                capacity_freed.await;
            }
        };
        if timeout(MAX_ADMISSION_WAIT, acquire_future).await.is_err() {
            return Err(limiter.reject(
                "this node is at its limit of concurrent requests; nothing was done; retry \
                 shortly or on another node",
            ));
        }
        self.request_slots += additional;
        Ok(())
    }

    /// Releases the request's concurrency slots while it is idle, such as during a long poll.
    pub fn suspend(&mut self) {
        self.limiter.in_flight_requests.fetch_sub(self.request_slots, Ordering::Relaxed);
        self.request_slots = 0;
        self.limiter.wake_waiter();
    }

    /// Reacquires a slot after [`Self::suspend`]. Ignores the limit, because the request was
    /// already admitted.
    pub fn resume(&mut self) {
        self.limiter.in_flight_requests.fetch_add(1, Ordering::Relaxed);
        self.request_slots += 1;
    }

    /// Reserves memory for a request body before it is read.
    pub fn reserve_body(&mut self, bytes: u64) -> Result<(), Problem> {
        let in_flight = self.limiter.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
        if in_flight > 0 && in_flight + bytes > MAX_IN_FLIGHT_BYTES {
            return Err(self.limiter.reject_over_byte_limit());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_limit_is_enforced_and_permits_are_released() {
        let limiter = ConcurrencyLimiter::new(3);
        let mut permits = Vec::new();
        for _ in 0..3 * ITEM_REQUESTS_PER_CORE {
            assert!(!limiter.is_full());
            permits.push(limiter.try_acquire().expect("admitted"));
        }
        assert!(limiter.is_full());
        assert!(limiter.try_acquire().is_err());
        assert!(limiter.try_acquire().is_err(), "a rejection does not change the in-flight count");
        permits.pop();
        assert!(limiter.try_acquire().is_ok());
        assert_eq!(limiter.take_rejected(), 2);
        drop(permits);
        assert_eq!(limiter.in_flight_requests.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn batch_sub_requests_wait_for_capacity() {
        let limiter = ConcurrencyLimiter::new(1);
        let mut first = limiter.try_acquire().expect("admitted");
        let additional = first.acquire_more(MIN_CONCURRENCY_LIMIT).await;
        additional.expect("sub-requests admitted");
        assert!(limiter.is_full());
        let mut second = RequestPermit {
            limiter: &limiter,
            request_slots: 0,
            bytes: 0,
            reservation: MemoryReservation::default(),
        };
        let mut acquire_future = std::pin::pin!(second.acquire_more(5));
        tokio::select! {
            biased;
            _ = &mut acquire_future => panic!("admitted although the limiter is full"),
            () = std::future::ready(()) => {}
        }
        drop(first);
        acquire_future.await.expect("admitted after release");
        assert_eq!(limiter.in_flight_requests.load(Ordering::Relaxed), 5);
    }

    #[test]
    fn concurrency_limit_scales_with_cores_within_bounds() {
        assert_eq!(ConcurrencyLimiter::new(1).max_requests, MIN_CONCURRENCY_LIMIT);
        assert_eq!(ConcurrencyLimiter::new(4).max_requests, 4 * ITEM_REQUESTS_PER_CORE);
        assert_eq!(ConcurrencyLimiter::new(1000).max_requests, MAX_CONCURRENCY_LIMIT);
    }

    #[test]
    fn byte_limit_is_enforced_and_released() {
        let limiter = ConcurrencyLimiter::new(3);
        let mut first = limiter.try_acquire().expect("admitted");
        first.reserve_body(MAX_IN_FLIGHT_BYTES - 10).expect("admitted");
        let mut second = limiter.try_acquire().expect("admitted");
        assert!(second.reserve_body(11).is_err());
        drop(second);
        let mut third = limiter.try_acquire().expect("admitted");
        third.reserve_body(10).expect("fits exactly");
        assert!(limiter.try_acquire().is_err(), "no byte is left");
        drop((first, third));
        assert_eq!(limiter.in_flight_bytes.load(Ordering::Relaxed), 0);
        // An idle limiter admits an oversized body, which could otherwise never be served.
        let mut only_request = limiter.try_acquire().expect("admitted");
        only_request.reserve_body(2 * MAX_IN_FLIGHT_BYTES).expect("it is alone");
    }

    #[test]
    fn one_oversized_response_does_not_block_other_requests() {
        let limiter = ConcurrencyLimiter::new(3);
        let body = Bytes::from(vec![0; MAX_IN_FLIGHT_BYTES as usize + 1]);
        let _first = limiter.track_bytes(body.clone());
        assert!(!limiter.is_full());
        let _second = limiter.track_bytes(body);
        assert!(limiter.is_full());
    }

    #[test]
    fn response_bytes_are_tracked_until_dropped() {
        let limiter = ConcurrencyLimiter::new(3);
        let small = limiter.track_bytes(Bytes::from(vec![1; SMALL_RESPONSE_BYTES as usize]));
        assert_eq!(limiter.in_flight_bytes.load(Ordering::Relaxed), 0);
        let large = limiter.track_bytes(Bytes::from(vec![2; MAX_IN_FLIGHT_BYTES as usize]));
        assert_eq!((small[0], large[0]), (1, 2));
        let copy = large.slice(1..2);
        drop(large);
        assert!(limiter.try_acquire().is_err());
        drop(copy);
        assert!(limiter.try_acquire().is_ok());
    }
}
