//! Counts the buffers that a node holds for its clients: bodies as they arrive, and responses until they
//! are sent. A client decides how long that takes, so nothing waits for this memory.
//!
//! Guarantees: buffers are limited by size class, so large ones never cause the rejection of a smaller
//! one. A buffer that several clients share counts once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use bytes::Bytes;

use crate::problem::{ErrorCode, Problem};

/// Buffers up to this size are not counted. A connection has only a few, and its own are larger.
pub const SMALL_BYTES: u64 = 4 << 10;
/// The maximum size of a medium buffer.
pub(crate) const MEDIUM_BYTES: u64 = 64 << 10;
/// The limit on medium buffers: four for each concurrent request of a small node.
pub const MAX_MEDIUM_BYTES: u64 = 64 << 20;
/// The limit on large buffers, which fits twelve values of the maximum size.
pub const MAX_LARGE_BYTES: u64 = 192 << 20;
/// How far the response to a write may exceed a limit, because rejecting it does not undo the write.
pub const WRITE_MARGIN_BYTES: u64 = 64 << 20;
/// The most that one buffer counts as. An item of any size thus fits, but only one at a time.
const MAX_COUNTED_BYTES: u64 = MAX_LARGE_BYTES / 2 + 1;
/// A body counts this many times, for the copies that are parsed from it and sent to replicas.
const BODY_COPIES: u64 = 3;

/// What a buffer is held for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// The body of a request.
    Body,
    /// The response to a request that may have had an effect.
    WriteResponse,
    /// Anything that a client can retry.
    Other,
}

/// The memory that one node holds for its clients.
#[derive(Debug, Default)]
pub struct HeldBytes {
    medium: AtomicU64,
    large: AtomicU64,
    /// The attached buffers, by address and length.
    buffers: Mutex<BTreeMap<(usize, usize), Weak<HeldBuffer>>>,
}

/// Counts one buffer, whose size can change, until it is dropped.
#[derive(Debug)]
pub struct Hold {
    held: Arc<HeldBytes>,
    purpose: Purpose,
    bytes: u64,
}

#[derive(Debug)]
struct HeldBuffer {
    bytes: Bytes,
    hold: Hold,
}

struct SharedBuffer(Arc<HeldBuffer>);

impl AsRef<[u8]> for SharedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

fn identity(bytes: &Bytes) -> (usize, usize) {
    (bytes.as_ptr().addr(), bytes.len())
}

impl HeldBytes {
    /// Starts to count a buffer that is still empty.
    pub fn hold(self: &Arc<Self>, purpose: Purpose) -> Hold {
        Hold { held: self.clone(), purpose, bytes: 0 }
    }

    /// Counts `bytes` until the result and its slices are dropped. Fails with `overloaded` at the limit.
    pub fn attach(self: &Arc<Self>, bytes: Bytes, purpose: Purpose) -> Result<Bytes, Problem> {
        if bytes.len() as u64 <= SMALL_BYTES {
            return Ok(bytes);
        }
        let mut buffers = self.buffers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(buffer) = buffers.get(&identity(&bytes)).and_then(Weak::upgrade) {
            return Ok(Bytes::from_owner(SharedBuffer(buffer)));
        }
        let mut hold = self.hold(purpose);
        hold.resize(bytes.len() as u64)?;
        let buffer = Arc::new(HeldBuffer { bytes, hold });
        buffers.insert(identity(&buffer.bytes), Arc::downgrade(&buffer));
        Ok(Bytes::from_owner(SharedBuffer(buffer)))
    }
}

impl Hold {
    /// Sets the buffer's size. Fails with `overloaded`, and changes nothing, if it grows past the limit.
    pub fn resize(&mut self, bytes: u64) -> Result<(), Problem> {
        if bytes > self.bytes {
            self.check_room(bytes)?;
        }
        if let Some((total, _)) = self.class(self.bytes) {
            total.fetch_sub(self.counted(self.bytes), Ordering::Relaxed);
        }
        if let Some((total, _)) = self.class(bytes) {
            total.fetch_add(self.counted(bytes), Ordering::Relaxed);
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Fails with `overloaded` unless the buffer could grow to this size now. Concurrent calls can
    /// exceed the limit by one buffer for each serving thread.
    pub fn check_room(&self, bytes: u64) -> Result<(), Problem> {
        let Some((total, limit)) = self.class(bytes) else { return Ok(()) };
        let is_same_class = self.class(self.bytes).is_some_and(|(_, own)| own == limit);
        let own_bytes = if is_same_class { self.counted(self.bytes) } else { 0 };
        let margin = if self.purpose == Purpose::WriteResponse { WRITE_MARGIN_BYTES } else { 0 };
        if total.load(Ordering::Relaxed) - own_bytes + self.counted(bytes) <= limit + margin {
            return Ok(());
        }
        Err(Problem::new(
            ErrorCode::Overloaded,
            "this node is at its memory limit for requests and responses of this size; retry shortly \
             or on another node",
        ))
    }

    /// Returns the total and the limit of the buffers of this size, unless they are not counted.
    fn class(&self, bytes: u64) -> Option<(&AtomicU64, u64)> {
        if bytes > MEDIUM_BYTES {
            Some((&self.held.large, MAX_LARGE_BYTES))
        } else {
            (bytes > SMALL_BYTES).then_some((&self.held.medium, MAX_MEDIUM_BYTES))
        }
    }

    fn counted(&self, bytes: u64) -> u64 {
        let copies = if self.purpose == Purpose::Body { BODY_COPIES } else { 1 };
        bytes.saturating_mul(copies).min(MAX_COUNTED_BYTES)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.resize(0).expect("a buffer can always shrink");
    }
}

impl Drop for HeldBuffer {
    fn drop(&mut self) {
        let mut buffers = self.hold.held.buffers.lock().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have attached the same buffer again.
        if buffers.get(&identity(&self.bytes)).is_some_and(|buffer| buffer.strong_count() == 0) {
            buffers.remove(&identity(&self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Holds buffers of this size until one is rejected.
    fn fill(held: &Arc<HeldBytes>, purpose: Purpose, bytes: u64) -> Vec<Hold> {
        let holds = iter::repeat_with(|| held.hold(purpose));
        holds.map_while(|mut hold| hold.resize(bytes).ok().map(|()| hold)).collect()
    }

    #[test]
    fn each_size_class_has_its_own_limit() {
        let held = Arc::default();
        let large = fill(&held, Purpose::Other, MIB);
        let medium = fill(&held, Purpose::Other, MEDIUM_BYTES);
        let writes = fill(&held, Purpose::WriteResponse, MIB);
        assert_eq!([large.len(), medium.len(), writes.len()], [192, 1024, 64]);
        held.hold(Purpose::Body).resize(SMALL_BYTES).expect("a small buffer always fits");
        drop((large, medium, writes));
        assert_eq!(fill(&held, Purpose::Body, MIB).len(), 64);
    }

    #[test]
    fn buffer_of_any_size_fits_but_only_once() {
        let held = Arc::default();
        let huge = fill(&held, Purpose::Other, 1 << 40);
        assert_eq!((huge.len(), fill(&held, Purpose::Other, MIB).len()), (1, 95));
    }

    #[test]
    fn growing_buffer_moves_to_the_next_class_or_keeps_its_size() {
        let held = Arc::<HeldBytes>::default();
        let (mut growing, mut large) =
            (held.hold(Purpose::Other), fill(&held, Purpose::Other, MIB));
        growing.resize(MEDIUM_BYTES).expect("it is not large");
        growing.resize(MIB).expect_err("the large class is full");
        large.pop();
        for bytes in [MIB / 2, MIB] {
            growing.resize(bytes).expect("its own size does not count twice");
        }
        assert_eq!(held.medium.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn shared_buffer_counts_once_until_its_last_slice_is_dropped() {
        let (held, value) = (Arc::<HeldBytes>::default(), Bytes::from(vec![7; MIB as usize]));
        let attach = |_| held.attach(value.clone(), Purpose::Other).expect("it fits");
        let slice = Vec::from_iter((0..1_000).map(attach))[999].slice(1..2);
        assert_eq!((slice[0], held.large.load(Ordering::Relaxed)), (7, MIB));
        drop(slice);
        assert_eq!(held.large.load(Ordering::Relaxed), 0);
        assert!(held.buffers.lock().expect("not poisoned").is_empty());
    }
}
