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

use super::problem::{Code, Problem};
use super::room::{Room, Rooms};

/// Maximum concurrent item requests per core. A core serves a few thousand per second, so this is
/// under 100 ms of work, and enough to fill a group commit during the previous fsync.
pub const ITEM_REQUESTS_PER_CORE: u64 = 128;
/// Lower bound on the concurrency limit. Even with few cores, requests spend time waiting for a
/// slow disk, or for their responses to be sent among thousands of rejections.
pub const MIN_ITEM_REQUESTS: u64 = 256;
/// Upper bound on the concurrency limit, regardless of the core count.
pub const MAX_ITEM_REQUESTS: u64 = 1024;
/// Maximum concurrent background requests: enough for several backups, at two requests per node
/// each, plus searches in the console.
const UPKEEP_REQUESTS: u64 = 32;
/// Memory limit for in-flight request and response bodies: 4 values of the maximum size, or 64 at
/// the default size limit.
pub const MAX_ITEM_BYTES: u64 = 64 << 20;
/// Responses up to this size are not tracked, because they are smaller than the connection's own
/// buffers.
const SMALL_ANSWER_BYTES: u64 = 4 << 10;

/// How long a connection defers reading its next request during overload. A rejection costs a
/// quarter as much as serving a request, so rejecting immediately would consume most of the node's
/// capacity. Most client timeouts are longer than this.
pub const MAX_WAIT: Duration = Duration::from_secs(1);

/// Limits the number of in-flight requests on a node and the bytes that they hold.
pub struct Gate {
    /// The separate memory budget for admitted requests that read large items.
    pub rooms: Rooms,
    room: Arc<Notify>,
    max_requests: u64,
    requests: AtomicU64,
    bytes: Arc<AtomicU64>,
    refused: AtomicU64,
}

/// The capacity held by an admitted request. It is released on drop, including when the client
/// disconnects.
pub struct Pass<'a> {
    gate: &'a Gate,
    requests: u64,
    bytes: u64,
    /// The memory that the request has reserved for a large item.
    pub room: Room,
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        self.gate.requests.fetch_sub(self.requests, Ordering::Relaxed);
        self.gate.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.gate.tell_of_room();
    }
}

/// A response body that counts against the byte limit until hyper drops it.
struct Held {
    bytes: Bytes,
    count: Arc<AtomicU64>,
    room: Arc<Notify>,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.count.fetch_sub(self.bytes.len() as u64, Ordering::Relaxed);
        self.room.notify_last();
    }
}

impl Gate {
    /// Creates a limiter sized for `cores` CPU cores.
    pub fn new(cores: usize) -> Self {
        Gate {
            rooms: Rooms::default(),
            room: Arc::default(),
            max_requests: (ITEM_REQUESTS_PER_CORE * cores as u64)
                .clamp(MIN_ITEM_REQUESTS, MAX_ITEM_REQUESTS),
            requests: AtomicU64::new(0),
            bytes: Arc::default(),
            refused: AtomicU64::new(0),
        }
    }

    /// Creates the limiter for backups, restores and background scans.
    pub fn of_upkeep() -> Self {
        Gate { max_requests: UPKEEP_REQUESTS, ..Gate::new(1) }
    }

    /// Returns true if a new request would probably be rejected.
    pub fn is_full(&self) -> bool {
        self.requests.load(Ordering::Relaxed) >= self.max_requests
            || self.bytes.load(Ordering::Relaxed) >= MAX_ITEM_BYTES
    }

    /// Returns a future that completes when capacity may be available. Waiters are woken in LIFO
    /// order.
    pub fn wait(&self) -> OwnedNotified {
        self.room.clone().notified_owned()
    }

    /// Wakes the most recent waiter, if any. A woken connection that has no request must call this
    /// to pass the wakeup on.
    pub fn tell_of_room(&self) {
        self.room.notify_last();
    }

    /// Acquires a permit for one request. Fails with `overloaded` if a limit is reached.
    pub fn enter(&self) -> Result<Pass<'_>, Problem> {
        let before = self.requests.fetch_add(1, Ordering::Relaxed);
        let pass = Pass { gate: self, requests: 1, bytes: 0, room: Room::default() };
        if before >= self.max_requests {
            return Err(self.refuse(
                "this node carries out as many requests as it can; try again after a moment, or \
                 at another node",
            ));
        }
        if self.bytes.load(Ordering::Relaxed) >= MAX_ITEM_BYTES {
            return Err(self.refuse_bytes());
        }
        Ok(pass)
    }

    /// Counts an overload rejection, including one made before calling the limiter.
    pub fn count_refused(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    fn refuse(&self, detail: &str) -> Problem {
        self.count_refused();
        Problem::new(Code::Overloaded, detail)
    }

    fn refuse_bytes(&self) -> Problem {
        self.refuse(
            "this node has as many bytes of values in hand as it can hold; nothing was done; try \
             again after a moment, or at another node",
        )
    }

    /// Returns and resets the number of overload rejections.
    pub fn take_refused(&self) -> u64 {
        self.refused.swap(0, Ordering::Relaxed)
    }

    /// Returns true if a response of this size counts against the byte limit.
    pub fn counts(bytes: u64) -> bool {
        bytes > SMALL_ANSWER_BYTES
    }

    /// Attaches `reservation` to a response body, or counts the body against the byte limit if the
    /// reservation is empty.
    pub fn hold_in(&self, bytes: Bytes, room: Room) -> Bytes {
        match room.is_none() {
            true => self.hold(bytes),
            false => room.house(bytes),
        }
    }

    /// Counts a response body against the byte limit until it is dropped.
    pub fn hold(&self, bytes: Bytes) -> Bytes {
        if !Self::counts(bytes.len() as u64) {
            return bytes;
        }
        self.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Bytes::from_owner(Held { bytes, count: self.bytes.clone(), room: self.room.clone() })
    }
}

impl Pass<'_> {
    /// Waits to reserve memory for a large item before it is read.
    pub async fn admit_heavy(&mut self, weight: u64, timeout_ms: &mut u64) -> Result<(), Problem> {
        // Release any previous reservation first, to avoid deadlock between waiting requests.
        self.room = Room::default();
        let room = self.gate.rooms.wait(weight, timeout_ms).await;
        if room.is_err() {
            self.gate.count_refused();
        }
        self.room = room?;
        Ok(())
    }

    /// Acquires permits for `additional` sub-requests, such as those of a batch. Succeeds while any
    /// capacity is left, and otherwise waits for up to [`MAX_ADMISSION_WAIT`].
    pub async fn admit_requests(&mut self, more: u64) -> Result<(), Problem> {
        let gate = self.gate;
        let finds_room = || {
            let before = gate.requests.fetch_add(more, Ordering::Relaxed);
            let found = before <= gate.max_requests;
            if !found {
                gate.requests.fetch_sub(more, Ordering::Relaxed);
            }
            found
        };
        let waiting = async {
            loop {
                let room = gate.wait();
                if finds_room() {
                    return;
                }
                room.await;
            }
        };
        if timeout(MAX_WAIT, waiting).await.is_err() {
            return Err(gate.refuse(
                "this node carries out as many requests as it can; nothing was done; try again \
                 after a moment, or at another node",
            ));
        }
        self.requests += more;
        Ok(())
    }

    /// Releases the request's concurrency slots while it is idle, such as during a long poll.
    pub fn rest(&mut self) {
        self.gate.requests.fetch_sub(self.requests, Ordering::Relaxed);
        self.requests = 0;
        self.gate.tell_of_room();
    }

    /// Reacquires a slot after [`Self::suspend`]. Ignores the limit, because the request was
    /// already admitted.
    pub fn go_on(&mut self) {
        self.gate.requests.fetch_add(1, Ordering::Relaxed);
        self.requests += 1;
    }

    /// Reserves memory for a request body before it is read.
    pub fn admit_body(&mut self, bytes: u64) -> Result<(), Problem> {
        let before = self.gate.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
        if before > 0 && before + bytes > MAX_ITEM_BYTES {
            return Err(self.gate.refuse_bytes());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_in_and_out() {
        let gate = Gate::new(3);
        let mut inside = Vec::new();
        for _ in 0..3 * ITEM_REQUESTS_PER_CORE {
            assert!(!gate.is_full());
            inside.push(gate.enter().expect("room"));
        }
        assert!(gate.is_full());
        assert!(gate.enter().is_err());
        assert!(gate.enter().is_err(), "who was refused takes no room");
        inside.pop();
        assert!(gate.enter().is_ok());
        assert_eq!(gate.take_refused(), 2);
        drop(inside);
        assert_eq!(gate.requests.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn requests_within_one_are_counted_and_wait_for_room() {
        let gate = Gate::new(1);
        let mut first = gate.enter().expect("room");
        let more = first.admit_requests(MIN_ITEM_REQUESTS).await;
        more.expect("it was let in");
        assert!(gate.is_full());
        let mut second = Pass { gate: &gate, requests: 0, bytes: 0, room: Room::default() };
        let mut waiting = std::pin::pin!(second.admit_requests(5));
        tokio::select! {
            biased;
            _ = &mut waiting => panic!("there is no room"),
            () = std::future::ready(()) => {}
        }
        drop(first);
        waiting.await.expect("there is room");
        assert_eq!(gate.requests.load(Ordering::Relaxed), 5);
    }

    #[test]
    fn machines_of_all_sizes_have_room() {
        assert_eq!(Gate::new(1).max_requests, MIN_ITEM_REQUESTS);
        assert_eq!(Gate::new(4).max_requests, 4 * ITEM_REQUESTS_PER_CORE);
        assert_eq!(Gate::new(1000).max_requests, MAX_ITEM_REQUESTS);
    }

    #[test]
    fn bytes_are_counted_in_and_out() {
        let gate = Gate::new(3);
        let mut first = gate.enter().expect("room");
        first.admit_body(MAX_ITEM_BYTES - 10).expect("room");
        let mut second = gate.enter().expect("room");
        assert!(second.admit_body(11).is_err());
        drop(second);
        let mut third = gate.enter().expect("room");
        third.admit_body(10).expect("just room");
        assert!(gate.enter().is_err(), "no byte is left");
        drop((first, third));
        assert_eq!(gate.bytes.load(Ordering::Relaxed), 0);
        // An idle limiter admits an oversized body, which could otherwise never be served.
        let mut alone = gate.enter().expect("room");
        alone.admit_body(2 * MAX_ITEM_BYTES).expect("it is alone");
    }

    #[test]
    fn answers_count_until_they_are_gone() {
        let gate = Gate::new(3);
        let small = gate.hold(Bytes::from(vec![1; SMALL_ANSWER_BYTES as usize]));
        assert_eq!(gate.bytes.load(Ordering::Relaxed), 0);
        let large = gate.hold(Bytes::from(vec![2; MAX_ITEM_BYTES as usize]));
        assert_eq!((small[0], large[0]), (1, 2));
        let copy = large.slice(1..2);
        drop(large);
        assert!(gate.enter().is_err());
        drop(copy);
        assert!(gate.enter().is_ok());
    }
}
