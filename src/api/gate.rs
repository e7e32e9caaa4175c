//! The gate limits how many item requests a node has in hand, and how many bytes.
//!
//! Connections do not read their next request while the node has as many in hand as it may: unread
//! requests cost nothing, since the system keeps them. A request that has waited for [`MAX_WAIT`]
//! is read all the same, and its client told to come again. Room goes to the connections that came
//! last ([`Gate::wait`]): by the time that the turn of the first ones would come, most of their
//! clients have stopped waiting.
//!
//! Promises: at most [`ITEM_REQUESTS_PER_CORE`] item requests for each core are carried out at once
//! ([`MIN_ITEM_REQUESTS`] on the smallest machine, [`MAX_ITEM_REQUESTS`] on the largest); bodies
//! that are being read or worked on, and answers that have not left yet, hold at most
//! [`MAX_ITEM_BYTES`] together, and the answers of the requests that were let in before that was
//! reached; a client that is not let in is told so before its body is read and before anything is
//! done for it. While nothing else is in hand, one request of any size is let in. Items with many
//! versions wait for their turn: see room.rs.
//!
//! Backups, restores and lists that read a whole table in the background have a gate of their own
//! ([`Gate::of_upkeep`]), so that neither they nor clients take the other's room.
//!
//! The number is small for a reason: a node that gets more requests than it can handle does not
//! finish more of them by having more in hand, it only answers each one later. Once answers come
//! later than clients wait, all work is in vain. 256 requests at a few thousand a second are a
//! tenth of a second of work.
//!
//! Not promised: that a request that is let in is answered in time. The machine bounds the work
//! that other nodes forward (`MAX_REQUESTS` and `MAX_REQUEST_BYTES` there), and also refuses it
//! before it is begun.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;
use tokio::time::timeout;

use super::problem::{Code, Problem};
use super::room::{Room, Rooms};

/// How many item requests are carried out at once, for each core; the next one is told at once that
/// the node is overloaded. A core does a few thousand a second, so these are less than a tenth of a
/// second of work: enough to fill a commit with the requests that came while the last one was
/// synced.
pub const ITEM_REQUESTS_PER_CORE: u64 = 128;
/// The fewest item requests that may be carried out at once: a slow disk holds them up whatever the
/// cores could do, and so do answers that wait to leave among thousands of refusals.
pub const MIN_ITEM_REQUESTS: u64 = 256;
/// The most item requests that are carried out at once.
pub const MAX_ITEM_REQUESTS: u64 = 1024;
/// How many requests of background work are carried out at once: some backups, with two requests
/// each at every node, and people who search in the console.
const UPKEEP_REQUESTS: u64 = 32;
/// How many bytes of bodies and answers are held at once: four values of the
/// largest size that a table may take, 64 of the usual limit.
pub const MAX_ITEM_BYTES: u64 = 64 << 20;
/// Answers up to this size are not counted: they take less than the connection's own buffers.
const SMALL_ANSWER_BYTES: u64 = 4 << 10;

/// How long a connection leaves its next request unread when there is no room. A refused request
/// costs a quarter of one that is carried out, so a node that refused all of them at once would do
/// little else; and most clients wait for longer than this.
pub const MAX_WAIT: Duration = Duration::from_secs(1);

/// The gate of one node.
pub struct Gate {
    /// Room for the heavy items of requests that were let in.
    pub rooms: Rooms,
    room: Arc<Notify>,
    max_requests: u64,
    requests: AtomicU64,
    bytes: Arc<AtomicU64>,
    refused: AtomicU64,
}

/// A request that was let in. Dropping this gives its room back, also when the client has gone.
pub struct Pass<'a> {
    gate: &'a Gate,
    requests: u64,
    bytes: u64,
    /// The room that it has for a heavy item.
    pub room: Room,
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        self.gate.requests.fetch_sub(self.requests, Ordering::Relaxed);
        self.gate.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.gate.tell_of_room();
    }
}

/// An answer whose bytes count until hyper drops them.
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
    /// The gate of a node with this many cores.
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

    /// The gate for background work: backups, restores, and lists in the background.
    pub fn of_upkeep() -> Self {
        Gate { max_requests: UPKEEP_REQUESTS, ..Gate::new(1) }
    }

    /// Whether the next request would probably be refused.
    pub fn is_full(&self) -> bool {
        self.requests.load(Ordering::Relaxed) >= self.max_requests
            || self.bytes.load(Ordering::Relaxed) >= MAX_ITEM_BYTES
    }

    /// A future that ends when there may be room. The last caller is woken first.
    pub fn wait(&self) -> OwnedNotified {
        self.room.clone().notified_owned()
    }

    /// Wakes one connection that waits, if there is one. A connection that is woken and has no
    /// request calls this in turn.
    pub fn tell_of_room(&self) {
        self.room.notify_last();
    }

    /// Lets a request in, or refuses it for lack of room.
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

    /// Counts a request that was refused before it came to the gate.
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

    /// Returns and resets the number of requests that found no room.
    pub fn take_refused(&self) -> u64 {
        self.refused.swap(0, Ordering::Relaxed)
    }

    /// Whether an answer of this size counts.
    pub fn counts(bytes: u64) -> bool {
        bytes > SMALL_ANSWER_BYTES
    }

    /// Counts an answer's bytes, unless it has room of its own.
    pub fn hold_in(&self, bytes: Bytes, room: Room) -> Bytes {
        match room.is_none() {
            true => self.hold(bytes),
            false => room.house(bytes),
        }
    }

    /// Counts an answer's bytes for as long as they exist.
    pub fn hold(&self, bytes: Bytes) -> Bytes {
        if !Self::counts(bytes.len() as u64) {
            return bytes;
        }
        self.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Bytes::from_owner(Held { bytes, count: self.bytes.clone(), room: self.room.clone() })
    }
}

impl Pass<'_> {
    /// Waits for room for an item of this size, before it is read.
    pub async fn admit_heavy(&mut self, weight: u64, timeout_ms: &mut u64) -> Result<(), Problem> {
        // A request that waits must not hold room.
        self.room = Room::default();
        let room = self.gate.rooms.wait(weight, timeout_ms).await;
        if room.is_err() {
            self.gate.count_refused();
        }
        self.room = room?;
        Ok(())
    }

    /// Makes room for this many further requests, which came inside the one that was let in. Like
    /// that one they find room while any is left, and otherwise wait for it as connections do.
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

    /// Gives the room of a request back while that waits for something else than this node's work.
    pub fn rest(&mut self) {
        self.gate.requests.fetch_sub(self.requests, Ordering::Relaxed);
        self.requests = 0;
        self.gate.tell_of_room();
    }

    /// The request goes on. It was let in before, so it finds room in any case.
    pub fn go_on(&mut self) {
        self.gate.requests.fetch_add(1, Ordering::Relaxed);
        self.requests += 1;
    }

    /// Makes room for a body of this size, before it is read.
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
        // Such a body would never fit otherwise.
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
