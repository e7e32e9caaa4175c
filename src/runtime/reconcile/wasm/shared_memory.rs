//! Bounds the memory that module calls use beyond the first 16 MiB of each call.
//!
//! Calls take memory from a pool as they grow. If every call waited at an empty pool, none would
//! finish, so one call at a time may leave the pool and grow up to its own limit.
//!
//! Guarantees: the total is at most the pool's size plus the limit of one call. Waiting delays or
//! aborts a call, and never changes its result.

use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::host_memory::host_memory_bytes;

/// The size of the pool, or a sixteenth of the host's memory if that is less. It fits several merges of
/// items at the default size limit.
pub const POOL_BYTES: usize = 256 << 20;
/// The interval at which a waiting call checks for shutdown or cancellation.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The pool of all sandboxes in this process, including those of dry runs.
pub(super) static SHARED_MEMORY: LazyLock<SharedMemory> =
    LazyLock::new(|| SharedMemory::new(POOL_BYTES.min(host_memory_bytes() / 16)));

/// A pool of memory for module calls.
pub(super) struct SharedMemory {
    state: Mutex<State>,
    released: Condvar,
}

struct State {
    free_bytes: usize,
    has_unpooled_call: bool,
}

/// One call's share of the pool, released on drop.
pub(super) struct Reservation<'a> {
    pool: &'a SharedMemory,
    bytes: usize,
    is_unpooled: bool,
}

impl SharedMemory {
    const fn new(free_bytes: usize) -> Self {
        let state = Mutex::new(State { free_bytes, has_unpooled_call: false });
        SharedMemory { state, released: Condvar::new() }
    }

    /// Returns an empty reservation.
    pub fn reservation(&self) -> Reservation<'_> {
        Reservation { pool: self, bytes: 0, is_unpooled: false }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reservation<'_> {
    /// Blocks until `bytes` are reserved in total. Returns false as soon as `may_wait` does.
    pub fn grow_to(&mut self, bytes: usize, mut may_wait: impl FnMut() -> bool) -> bool {
        while !self.is_unpooled && self.bytes < bytes {
            let missing_bytes = bytes - self.bytes;
            let is_full =
                |state: &mut State| state.free_bytes < missing_bytes && state.has_unpooled_call;
            let mut state = self.pool.lock();
            if is_full(&mut state) {
                drop(state);
                if !may_wait() {
                    return false;
                }
                let state = self.pool.lock();
                drop(self.pool.released.wait_timeout_while(state, RECHECK_INTERVAL, is_full));
            } else if state.free_bytes >= missing_bytes {
                state.free_bytes -= missing_bytes;
                self.bytes = bytes;
            } else {
                (state.has_unpooled_call, self.is_unpooled) = (true, true);
                state.free_bytes += std::mem::take(&mut self.bytes);
                self.pool.released.notify_all();
            }
        }
        true
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 || self.is_unpooled {
            let mut state = self.pool.lock();
            state.free_bytes += self.bytes;
            state.has_unpooled_call &= !self.is_unpooled;
            self.pool.released.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_call_may_exceed_the_pool_and_the_others_wait() {
        let pool = SharedMemory::new(10);
        let [mut first, mut second, mut third] = [(); 3].map(|()| pool.reservation());
        assert!(first.grow_to(6, || false) && second.grow_to(4, || false));
        assert!(first.grow_to(1_000, || false));
        assert!(third.grow_to(6, || false), "the first call has returned its share");
        assert!(!second.grow_to(5, || false));

        let mut running = Some(first);
        assert!(second.grow_to(1_000, || running.take().is_some()), "the first call has ended");
        assert!(!third.grow_to(11, || false));

        drop((second, third));
        let state = pool.lock();
        assert_eq!((state.free_bytes, state.has_unpooled_call), (10, false));
    }
}
