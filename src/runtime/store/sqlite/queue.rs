//! A bounded queue that passes requests to the store's threads.
//!
//! Guarantees: every accepted item is delivered exactly once and in order, even after the queue is
//! closed. Pushing never blocks. Both the item count and the total size are bounded. One item that
//! exceeds the size limit by itself is accepted in addition, so that it neither starves nor displaces
//! others.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// A FIFO queue bounded by item count and total size.
pub struct Queue<T> {
    inner: Mutex<QueueState<T>>,
    not_empty: Condvar,
    max_items: usize,
    max_bytes: usize,
}

struct QueueState<T> {
    items: VecDeque<(T, usize)>,
    /// The total size of the items, except for an oversized one.
    queued_bytes: usize,
    has_oversized_item: bool,
    /// Number of blocked consumers. If it is zero, a push skips the wake-up system call.
    waiting_consumers: usize,
    is_closed: bool,
}

/// The reason that a push was rejected. Contains the rejected item.
pub enum PushError<T> {
    Full(T),
    Closed(T),
}

impl<T> Queue<T> {
    /// Creates a queue that holds at most `max_items` items and `max_bytes` bytes.
    pub fn new(max_items: usize, max_bytes: usize) -> Self {
        Queue {
            inner: Mutex::new(QueueState {
                items: VecDeque::new(),
                queued_bytes: 0,
                has_oversized_item: false,
                waiting_consumers: 0,
                is_closed: false,
            }),
            not_empty: Condvar::new(),
            max_items,
            max_bytes,
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, QueueState<T>> {
        self.inner.lock().expect("no code panics under this lock")
    }

    /// Enqueues an item whose approximate size is `bytes`. Fails if the queue is full or closed.
    pub fn push(&self, item: T, bytes: usize) -> Result<(), PushError<T>> {
        let mut inner = self.lock_state();
        if inner.is_closed {
            return Err(PushError::Closed(item));
        }
        let exceeds_item_limit = inner.items.len() >= self.max_items;
        let is_oversized = bytes > self.max_bytes;
        let exceeds_byte_limit = if is_oversized {
            inner.has_oversized_item
        } else {
            inner.queued_bytes.saturating_add(bytes) > self.max_bytes
        };
        if exceeds_item_limit || exceeds_byte_limit {
            return Err(PushError::Full(item));
        }
        if is_oversized {
            inner.has_oversized_item = true;
        } else {
            inner.queued_bytes += bytes;
        }
        inner.items.push_back((item, bytes));
        let has_waiters = inner.waiting_consumers > 0;
        drop(inner);
        if has_waiters {
            self.not_empty.notify_one();
        }
        Ok(())
    }

    /// Blocks until the queue is non-empty, then appends up to `max_count` items to `batch`.
    /// Returns false if the queue is closed and empty.
    pub fn pop_batch(&self, max_count: usize, batch: &mut VecDeque<T>) -> bool {
        let mut inner = self.lock_state();
        while inner.items.is_empty() {
            if inner.is_closed {
                return false;
            }
            inner.waiting_consumers += 1;
            inner = self.not_empty.wait(inner).expect("no code panics under this lock");
            inner.waiting_consumers -= 1;
        }
        let count = inner.items.len().min(max_count);
        let QueueState { items, queued_bytes, has_oversized_item, .. } = &mut *inner;
        batch.extend(items.drain(..count).map(|(item, size)| {
            if size > self.max_bytes {
                *has_oversized_item = false;
            } else {
                *queued_bytes -= size;
            }
            item
        }));
        true
    }

    /// Waits up to `timeout` for items, then appends up to `max_count` of them to `batch`. Returns
    /// false if none arrived.
    pub fn pop_batch_timeout(
        &self,
        timeout: Duration,
        max_count: usize,
        batch: &mut VecDeque<T>,
    ) -> bool {
        let mut inner = self.lock_state();
        if inner.items.is_empty() && !inner.is_closed {
            inner.waiting_consumers += 1;
            let wait_result = self.not_empty.wait_timeout(inner, timeout);
            inner = wait_result.expect("no code panics under this lock").0;
            inner.waiting_consumers -= 1;
        }
        let has_items = !inner.items.is_empty();
        drop(inner);
        has_items && self.pop_batch(max_count, batch)
    }

    /// Returns the number of queued items.
    pub fn len(&self) -> usize {
        self.lock_state().items.len()
    }

    /// Returns whether more items are queued than consumers are waiting.
    pub fn lacks_consumers(&self) -> bool {
        let inner = self.lock_state();
        inner.items.len() > inner.waiting_consumers
    }

    /// Returns whether the queue rejects pushes.
    pub fn is_closed(&self) -> bool {
        self.lock_state().is_closed
    }

    /// Rejects further pushes. Items that are already queued are still delivered.
    pub fn close(&self) {
        self.lock_state().is_closed = true;
        self.not_empty.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_item_neither_starves_nor_displaces_others() {
        let queue = Queue::new(9, 10);
        for _ in 0..2 {
            let accepted = [5, 11, 11, 5, 1].map(|bytes| queue.push((), bytes).is_ok());
            assert_eq!(accepted, [true, true, false, true, false]);
            assert!(queue.pop_batch(9, &mut VecDeque::new()));
        }
    }

    #[test]
    fn enforces_limits_but_accepts_one_oversized_item() {
        let queue = Queue::new(2, 10);
        assert!(queue.push('a', 11).is_ok());
        assert!(matches!(queue.push('b', 11), Err(PushError::Full('b'))));
        let mut popped_items = VecDeque::new();
        assert!(queue.pop_batch(9, &mut popped_items));
        assert!(queue.push('c', 5).is_ok());
        assert!(queue.push('d', 5).is_ok());
        assert!(matches!(queue.push('e', 0), Err(PushError::Full('e'))));
        queue.close();
        assert!(matches!(queue.push('f', 0), Err(PushError::Closed('f'))));
        assert!(queue.pop_batch(1, &mut popped_items));
        assert!(queue.pop_batch(1, &mut popped_items));
        assert!(!queue.pop_batch(1, &mut popped_items));
        assert_eq!(popped_items, ['a', 'c', 'd']);
    }
}
