//! A bounded queue that passes requests to the store's threads.
//!
//! Guarantees: every accepted item is delivered exactly once and in order, even after the queue is
//! closed. Pushing never blocks. Both the item count and the total size are bounded, but an empty
//! queue accepts an item of any size, so that oversized requests can still run.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// A FIFO queue bounded by item count and total size.
pub struct Queue<T> {
    inner: Mutex<Inner<T>>,
    ready: Condvar,
    max_items: usize,
    max_bytes: usize,
}

struct Inner<T> {
    items: VecDeque<(T, usize)>,
    bytes: usize,
    /// Number of blocked consumers. If it is zero, a push skips the wake-up system call.
    idle: usize,
    closed: bool,
}

/// The reason that a push was rejected. Contains the rejected item.
pub enum Refused<T> {
    Full(T),
    Closed(T),
}

impl<T> Queue<T> {
    /// Creates a queue that holds at most `max_items` items and `max_bytes` bytes.
    pub fn new(max_items: usize, max_bytes: usize) -> Self {
        Queue {
            inner: Mutex::new(Inner { items: VecDeque::new(), bytes: 0, idle: 0, closed: false }),
            ready: Condvar::new(),
            max_items,
            max_bytes,
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner<T>> {
        self.inner.lock().expect("no code panics under this lock")
    }

    /// Enqueues an item whose approximate size is `bytes`. Fails if the queue is full or closed.
    pub fn push(&self, item: T, bytes: usize) -> Result<(), Refused<T>> {
        let mut inner = self.inner();
        if inner.closed {
            return Err(Refused::Closed(item));
        }
        let too_long = inner.items.len() >= self.max_items;
        let too_large = inner.bytes.saturating_add(bytes) > self.max_bytes;
        if too_long || (too_large && !inner.items.is_empty()) {
            return Err(Refused::Full(item));
        }
        inner.bytes += bytes;
        inner.items.push_back((item, bytes));
        let wake = inner.idle > 0;
        drop(inner);
        if wake {
            self.ready.notify_one();
        }
        Ok(())
    }

    /// Blocks until the queue is non-empty, then appends up to `max_count` items to `batch`.
    /// Returns false if the queue is closed and empty.
    pub fn take(&self, most: usize, into: &mut VecDeque<T>) -> bool {
        let mut inner = self.inner();
        while inner.items.is_empty() {
            if inner.closed {
                return false;
            }
            inner.idle += 1;
            inner = self.ready.wait(inner).expect("no code panics under this lock");
            inner.idle -= 1;
        }
        let count = inner.items.len().min(most);
        let mut bytes = 0;
        into.extend(inner.items.drain(..count).map(|(item, size)| {
            bytes += size;
            item
        }));
        inner.bytes -= bytes;
        true
    }

    /// Waits up to `timeout` for items, then appends up to `max_count` of them to `batch`. Returns
    /// false if none arrived.
    pub fn take_within(&self, patience: Duration, most: usize, into: &mut VecDeque<T>) -> bool {
        let mut inner = self.inner();
        if inner.items.is_empty() && !inner.closed {
            inner.idle += 1;
            let waited = self.ready.wait_timeout(inner, patience);
            inner = waited.expect("no code panics under this lock").0;
            inner.idle -= 1;
        }
        let has_items = !inner.items.is_empty();
        drop(inner);
        has_items && self.take(most, into)
    }

    /// Returns the number of queued items.
    pub fn len(&self) -> usize {
        self.inner().items.len()
    }

    /// Rejects further pushes. Items that are already queued are still delivered.
    pub fn close(&self) {
        self.inner().closed = true;
        self.ready.notify_all();
    }

    /// Closes the queue and returns the queued items. Used when the consumer thread has failed.
    pub fn abandon(&self) -> VecDeque<(T, usize)> {
        let mut inner = self.inner();
        inner.closed = true;
        inner.bytes = 0;
        std::mem::take(&mut inner.items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_hold_and_one_large_thing_always_fits() {
        let queue = Queue::new(2, 10);
        assert!(queue.push('a', 11).is_ok());
        assert!(matches!(queue.push('b', 1), Err(Refused::Full('b'))));
        let mut taken = VecDeque::new();
        assert!(queue.take(9, &mut taken));
        assert!(queue.push('c', 5).is_ok());
        assert!(queue.push('d', 5).is_ok());
        assert!(matches!(queue.push('e', 0), Err(Refused::Full('e'))));
        queue.close();
        assert!(matches!(queue.push('f', 0), Err(Refused::Closed('f'))));
        assert!(queue.take(1, &mut taken));
        assert!(queue.take(1, &mut taken));
        assert!(!queue.take(1, &mut taken));
        assert_eq!(taken, ['a', 'c', 'd']);
    }
}
