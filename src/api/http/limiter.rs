//! Admission control: limits the number of item requests that a node works on, and what they read.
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
//! - A request has no slot while it waits for its client, for a change or for memory. What it keeps
//!   meanwhile counts in [`HeldBytes`].
//! - A request is rejected before it has any effect.
//! - A slot covers the read of one value. Requests that read several at once also need
//!   [read slots](RequestPermit::reserve_reads), so they never crowd out single requests. Pages have
//!   [slots of their own](RequestPermit::reserve_page). Known large items wait for a separate budget.
//! - Reads of tables whose last value was large first wait for a turn, so small reads never queue behind
//!   them.
//! - Backups, restores and background scans have their own limiter
//!   ([`ConcurrencyLimiter::for_background`]), so they do not compete with clients for permits.
//!
//! The limit is deliberately low. On an overloaded node, more concurrency adds latency but no
//! throughput, and once latency exceeds the client timeout all work is wasted. At a few thousand
//! requests per second, 256 requests are 100 ms of work.
//!
//! An admitted request may still time out. Requests forwarded by peers are limited separately by
//! the protocol state machine, which also rejects them before they start.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::TableId;
use tokio::sync::futures::OwnedNotified;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::body::RequestBody;
use crate::held_bytes::{HeldBytes, MEDIUM_BYTES};
use crate::large_items::{LargeItemBudget, MemoryReservation, max_memory_wait};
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
pub const MAX_BACKGROUND_REQUESTS: u64 = 32;
/// The read slots that batches and transactions share.
pub const READ_SLOTS: usize = 256;
/// How many values a request may read at once with a read slot each.
pub const FEW_READS: usize = 8;
/// How many values share a read slot if a request reads more than [`FEW_READS`] at once.
pub const READS_PER_SLOT: usize = 2;
/// How many values batches may read at once without read slots: four full chunks. Nothing waits for them.
pub const SPARE_READS: usize = 400;
/// The slots that pages share.
pub const PAGE_SLOTS: usize = 256;
/// The least number of slots that a page takes. It ends at 4 MiB.
pub const PAGE_READS: usize = 4;
/// How many items of a page's limit share a slot. Long pages take more CPU time, so fewer run at once.
const ITEMS_PER_PAGE_SLOT: usize = 64;
/// The slots of a page of 1,000 items, or of a count.
const MAX_SLOTS_PER_PAGE: usize = 16;
/// The turns for reading large values. Each value takes milliseconds of a serving thread and of a link to a
/// peer, so more at once would only delay small requests.
pub const LARGE_READ_TURNS: usize = 16;
/// For how many tables the size of the last value is known. Tables that share an entry evict each other.
const MAX_SIZED_TABLES: usize = 256;

/// How long a connection defers reading its next request during overload. A rejection costs a
/// quarter as much as serving a request, so rejecting immediately would consume most of the node's
/// capacity. Most client timeouts are longer than this.
pub const MAX_ADMISSION_WAIT: Duration = Duration::from_secs(1);

/// Returns how many item requests a node with this many cores runs at once.
pub fn request_slots(cores: usize) -> u64 {
    (ITEM_REQUESTS_PER_CORE * cores as u64).clamp(MIN_CONCURRENCY_LIMIT, MAX_CONCURRENCY_LIMIT)
}

/// Whether a value is larger than [`MEDIUM_BYTES`].
#[derive(Clone, Copy)]
enum ValueSize {
    Small = 1,
    Large = 2,
}

impl ValueSize {
    /// Packs this size and most bits of a table's id into one word.
    fn entry_for(self, table: TableId) -> u64 {
        table.0 << 2 | self as u64
    }
}

/// Limits the number of in-flight requests on a node, and the memory for what they read.
pub struct ConcurrencyLimiter {
    /// The separate memory budget for admitted requests that read large items.
    large_item_budget: LargeItemBudget,
    /// The memory that clients keep occupied. All limiters of a node share it.
    pub held_bytes: Arc<HeldBytes>,
    read_slots: Semaphore,
    spare_reads: Semaphore,
    page_slots: Semaphore,
    large_read_turns: Semaphore,
    /// The [`ValueSize::entry_for`] of the last value that was read from each table, or 0.
    last_values: [AtomicU64; MAX_SIZED_TABLES],
    capacity_freed: Arc<Notify>,
    max_requests: u64,
    in_flight_requests: AtomicU64,
}

/// The capacity held by an admitted request. It is released on drop, including when the client
/// disconnects.
pub struct RequestPermit<'a> {
    limiter: &'a ConcurrencyLimiter,
    request_slots: AtomicU64,
    /// The memory that the request has reserved for a large item.
    pub reservation: MemoryReservation,
}

/// Allows a request to read several values at once, until it is dropped.
#[derive(Debug)]
pub struct ReadReservation<'a> {
    _turns: Option<SemaphorePermit<'a>>,
    _slots: SemaphorePermit<'a>,
}

impl Drop for RequestPermit<'_> {
    fn drop(&mut self) {
        self.suspend();
    }
}

impl ConcurrencyLimiter {
    /// Creates a limiter sized for `cores` CPU cores.
    pub fn new(cores: usize) -> Self {
        ConcurrencyLimiter {
            large_item_budget: LargeItemBudget::default(),
            held_bytes: Arc::default(),
            read_slots: Semaphore::new(READ_SLOTS),
            spare_reads: Semaphore::new(SPARE_READS),
            page_slots: Semaphore::new(PAGE_SLOTS),
            large_read_turns: Semaphore::new(LARGE_READ_TURNS),
            last_values: [const { AtomicU64::new(0) }; MAX_SIZED_TABLES],
            capacity_freed: Arc::default(),
            max_requests: request_slots(cores),
            in_flight_requests: AtomicU64::new(0),
        }
    }

    /// Creates the same node's limiter for backups, restores and background scans.
    pub fn for_background(&self) -> Self {
        let (max_requests, held_bytes) = (MAX_BACKGROUND_REQUESTS, self.held_bytes.clone());
        ConcurrencyLimiter { max_requests, held_bytes, ..ConcurrencyLimiter::new(1) }
    }

    /// Returns true if a new request would probably be rejected.
    pub fn is_full(&self) -> bool {
        self.in_flight_requests.load(Ordering::Relaxed) >= self.max_requests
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

    fn was_last_value(&self, table: TableId, size: ValueSize) -> bool {
        self.last_value_entry(table).load(Ordering::Relaxed) == size.entry_for(table)
    }

    fn has_large_values(&self, table: TableId) -> bool {
        self.was_last_value(table, ValueSize::Large)
    }

    fn last_value_entry(&self, table: TableId) -> &AtomicU64 {
        &self.last_values[table.0 as usize % MAX_SIZED_TABLES]
    }

    /// Acquires a permit for one request. Fails with `overloaded` if a limit is reached.
    pub fn try_acquire(&self) -> Result<RequestPermit<'_>, Problem> {
        let in_flight = self.in_flight_requests.fetch_add(1, Ordering::Relaxed);
        let permit = RequestPermit {
            limiter: self,
            request_slots: AtomicU64::new(1),
            reservation: MemoryReservation::default(),
        };
        if in_flight >= self.max_requests {
            return Err(Problem::new(
                ErrorCode::Overloaded,
                "this node is at its limit of concurrent requests; retry shortly or on another \
                 node",
            ));
        }
        Ok(permit)
    }
}

impl<'a> RequestPermit<'a> {
    /// Reads a request's body, without a slot unless it has already arrived.
    pub async fn read_body(
        &self,
        body: &mut RequestBody,
        limit_bytes: u64,
    ) -> Result<Bytes, Problem> {
        let mut read = pin!(body.read(limit_bytes));
        if let Poll::Ready(result) =
            poll_fn(|context| Poll::Ready(read.as_mut().poll(context))).await
        {
            return result;
        }
        let slots = self.suspend();
        let bytes = read.await?;
        self.acquire_more(slots).await.map(|()| bytes)
    }

    /// Records the size of a value that the request has read from a table, or 0 for an absent item.
    pub fn record_value(&self, table: TableId, bytes: usize) {
        let size = if bytes as u64 > MEDIUM_BYTES { ValueSize::Large } else { ValueSize::Small };
        if !self.limiter.was_last_value(table, size) {
            self.limiter.last_value_entry(table).store(size.entry_for(table), Ordering::Relaxed);
        }
    }

    /// Waits until the request may read one value for each element of `tables`, and deducts the wait from
    /// `timeout_ms`. Drop the result once they are serialized, and before reserving more.
    pub async fn reserve_reads(
        &self,
        tables: &[TableId],
        timeout_ms: &mut u64,
    ) -> Result<ReadReservation<'a>, Problem> {
        let large_count =
            tables.iter().filter(|table| self.limiter.has_large_values(**table)).count();
        let turns = large_count.min(FEW_READS);
        let slots = tables.len().min(FEW_READS).max(tables.len().div_ceil(READS_PER_SLOT));
        self.reserve_after_turns(turns, (&self.limiter.read_slots, slots), timeout_ms).await
    }

    /// Like [`Self::reserve_reads`], but never waits or makes others wait. Returns `None` if the node has no
    /// room for these values now, or unless each table's last value was small.
    pub fn try_reserve_spare_reads(&self, tables: &[TableId]) -> Option<ReadReservation<'a>> {
        if !tables.iter().all(|table| self.limiter.was_last_value(*table, ValueSize::Small)) {
            return None;
        }
        let reads = self.limiter.spare_reads.try_acquire_many(tables.len() as u32).ok()?;
        Some(ReadReservation { _turns: None, _slots: reads })
    }

    /// Like [`Self::reserve_reads`], for a page of up to `limit` items.
    pub async fn reserve_page(
        &self,
        table: TableId,
        limit: usize,
        timeout_ms: &mut u64,
    ) -> Result<ReadReservation<'a>, Problem> {
        let turns = if self.limiter.has_large_values(table) { PAGE_READS } else { 0 };
        let slots = limit.div_ceil(ITEMS_PER_PAGE_SLOT).clamp(PAGE_READS, MAX_SLOTS_PER_PAGE);
        self.reserve_after_turns(turns, (&self.limiter.page_slots, slots), timeout_ms).await
    }

    async fn reserve_after_turns(
        &self,
        turns: usize,
        (pool, slots): (&'a Semaphore, usize),
        timeout_ms: &mut u64,
    ) -> Result<ReadReservation<'a>, Problem> {
        let turns = self.reserve(&self.limiter.large_read_turns, turns as u32, timeout_ms).await?;
        let slots = self.reserve(pool, slots as u32, timeout_ms).await?;
        Ok(ReadReservation { _turns: Some(turns), _slots: slots })
    }

    /// Like [`Self::reserve_reads`], for a single get or a feed, which need no read slot. Returns `None` unless
    /// the table's last value was large.
    pub async fn wait_for_turn(
        &self,
        table: TableId,
        timeout_ms: &mut u64,
    ) -> Result<Option<SemaphorePermit<'a>>, Problem> {
        if !self.limiter.has_large_values(table) {
            return Ok(None);
        }
        // Box this rare path, so that it does not enlarge the future of every request.
        Box::pin(self.reserve(&self.limiter.large_read_turns, 1, timeout_ms)).await.map(Some)
    }

    async fn reserve(
        &self,
        semaphore: &'a Semaphore,
        slots: u32,
        timeout_ms: &mut u64,
    ) -> Result<SemaphorePermit<'a>, Problem> {
        if let Ok(reservation) = semaphore.try_acquire_many(slots) {
            return Ok(reservation);
        }
        let (stopwatch, max_wait) = (Stopwatch::start(), max_memory_wait(*timeout_ms));
        let Ok(Ok(reservation)) = self.wait(timeout(max_wait, semaphore.acquire_many(slots))).await
        else {
            return Err(Problem::new(
                ErrorCode::Overloaded,
                "this node is at its limit of concurrent batches, pages or large values; \
                 nothing was done; retry shortly or on another node",
            ));
        };
        *timeout_ms = timeout_ms.saturating_sub(stopwatch.elapsed_ms());
        Ok(reservation)
    }

    /// Waits for memory without a slot. That memory bounds how many requests resume.
    async fn wait<T>(&self, reservation: impl Future<Output = T>) -> T {
        let slots = self.suspend();
        let result = reservation.await;
        self.limiter.in_flight_requests.fetch_add(slots, Ordering::Relaxed);
        self.request_slots.fetch_add(slots, Ordering::Relaxed);
        result
    }

    /// Waits to reserve memory for a large item before it is read.
    pub async fn reserve_large_item(
        &mut self,
        size_bytes: u64,
        timeout_ms: &mut u64,
    ) -> Result<(), Problem> {
        // Release any previous reservation first, to avoid deadlock between waiting requests.
        self.reservation = MemoryReservation::default();
        if size_bytes == 0 {
            return Ok(());
        }
        let reservation =
            self.wait(self.limiter.large_item_budget.reserve(size_bytes, timeout_ms)).await;
        self.reservation = reservation?;
        Ok(())
    }

    /// Acquires permits for `additional` sub-requests, such as those of a batch. Succeeds while any
    /// capacity is left, and otherwise waits for up to [`MAX_ADMISSION_WAIT`].
    pub async fn acquire_more(&self, additional: u64) -> Result<(), Problem> {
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
            return Err(Problem::new(
                ErrorCode::Overloaded,
                "this node is at its limit of concurrent requests; nothing was done; retry \
                 shortly or on another node",
            ));
        }
        self.request_slots.fetch_add(additional, Ordering::Relaxed);
        Ok(())
    }

    /// Releases the request's slots while it is idle, such as during a long poll, and returns their number.
    pub fn suspend(&self) -> u64 {
        let slots = self.request_slots.swap(0, Ordering::Relaxed);
        self.limiter.in_flight_requests.fetch_sub(slots, Ordering::Relaxed);
        self.limiter.wake_waiter();
        slots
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
        drop(permits);
        assert_eq!(limiter.in_flight_requests.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn batch_sub_requests_wait_for_capacity() {
        let limiter = ConcurrencyLimiter::new(1);
        let first = limiter.try_acquire().expect("admitted");
        let additional = first.acquire_more(MIN_CONCURRENCY_LIMIT).await;
        additional.expect("sub-requests admitted");
        assert!(limiter.is_full());
        let second = RequestPermit {
            limiter: &limiter,
            request_slots: AtomicU64::new(0),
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

    #[tokio::test(start_paused = true)]
    async fn request_waits_for_reads_without_a_slot_and_not_past_its_timeout() {
        let limiter = ConcurrencyLimiter::new(1);
        let [first, second] = [(); 2].map(|()| limiter.try_acquire().expect("admitted"));
        let reads = first
            .reserve_reads(&[TableId(1); READ_SLOTS * READS_PER_SLOT], &mut 100)
            .await
            .expect("idle");
        let rejection =
            second.reserve_reads(&[TableId(1)], &mut 100).await.expect_err("all slots are in use");
        assert_eq!(rejection.code(), ErrorCode::Overloaded);

        let slots = || limiter.in_flight_requests.load(Ordering::Relaxed);
        let (mut timeout_ms, release) = (100, async { (slots(), drop(reads)) });
        let (result, (waiting_slots, ())) =
            tokio::join!(second.reserve_reads(&[TableId(1)], &mut timeout_ms), release);
        assert!(result.is_ok());
        assert_eq!((waiting_slots, slots()), (1, 2));
    }
}
