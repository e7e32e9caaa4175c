//! A bounded queue that passes requests to the store's threads.
//!
//! Guarantees: every accepted item is delivered exactly once and in order, even after the queue is
//! closed. Pushing never blocks. Both the item count and the total size are bounded. One item that
//! exceeds the size limit by itself is accepted in addition, so that it neither starves nor displaces
//! others.

use std::collections::VecDeque;
use std::time::Duration;

use super::scheduling::Monitor;

/// A FIFO queue bounded by item count and total size.
pub struct Queue<T> {
    inner: Monitor<QueueState<T>>,
    max_items: usize,
    max_bytes: usize,
}

struct QueueState<T> {
    items: VecDeque<(T, usize)>,
    /// The total size of the items, except for an oversized one.
    queued_bytes: usize,
    has_oversized_item: bool,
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
            inner: Monitor::new(QueueState {
                items: VecDeque::new(),
                queued_bytes: 0,
                has_oversized_item: false,
                is_closed: false,
            }),
            max_items,
            max_bytes,
        }
    }

    /// Enqueues an item whose approximate size is `bytes`. Fails if the queue is full or closed.
    pub fn push(&self, item: T, bytes: usize) -> Result<(), PushError<T>> {
        let mut inner = self.inner.lock();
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
        drop(inner);
        self.inner.notify_one();
        Ok(())
    }

    /// Waits until the queue is non-empty, then appends up to `max_count` items to `batch`. Returns
    /// false if the queue is closed and empty, or if the timeout has passed.
    pub async fn pop_batch(
        &self,
        timeout: Option<Duration>,
        max_count: usize,
        batch: &mut VecDeque<T>,
    ) -> bool {
        let mut inner =
            self.inner.lock_when(timeout, |inner| !inner.items.is_empty() || inner.is_closed).await;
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
        count > 0
    }

    /// Returns the number of queued items.
    pub fn len(&self) -> usize {
        self.inner.lock().items.len()
    }

    /// Returns whether more items are queued than consumers are waiting.
    pub fn lacks_consumers(&self) -> bool {
        let inner = self.inner.lock();
        inner.items.len() > self.inner.waiter_count()
    }

    /// Returns whether the queue rejects pushes.
    pub fn is_closed(&self) -> bool {
        self.inner.lock().is_closed
    }

    /// Rejects further pushes. Items that are already queued are still delivered.
    pub fn close(&self) {
        self.inner.lock().is_closed = true;
        self.inner.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::scheduling::block_on;

    #[test]
    fn oversized_item_neither_starves_nor_displaces_others() {
        let queue = Queue::new(9, 10);
        for _ in 0..2 {
            let accepted = [5, 11, 11, 5, 1].map(|bytes| queue.push((), bytes).is_ok());
            assert_eq!(accepted, [true, true, false, true, false]);
            assert!(block_on(queue.pop_batch(None, 9, &mut VecDeque::new())));
        }
    }

    #[test]
    fn enforces_limits_but_accepts_one_oversized_item() {
        let queue = Queue::new(2, 10);
        assert!(queue.push('a', 11).is_ok());
        assert!(matches!(queue.push('b', 11), Err(PushError::Full('b'))));
        let mut popped_items = VecDeque::new();
        assert!(block_on(queue.pop_batch(None, 9, &mut popped_items)));
        assert!(queue.push('c', 5).is_ok());
        assert!(queue.push('d', 5).is_ok());
        assert!(matches!(queue.push('e', 0), Err(PushError::Full('e'))));
        queue.close();
        assert!(matches!(queue.push('f', 0), Err(PushError::Closed('f'))));
        assert!(block_on(queue.pop_batch(None, 1, &mut popped_items)));
        assert!(block_on(queue.pop_batch(None, 1, &mut popped_items)));
        assert!(!block_on(queue.pop_batch(None, 1, &mut popped_items)));
        assert_eq!(popped_items, ['a', 'c', 'd']);
    }
}
