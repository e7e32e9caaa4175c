//! The outbound message queue for one peer address.
//!
//! Guarantees: the queue is FIFO, holds at most [`MAX_QUEUED_MESSAGES`] messages and
//! [`MAX_QUEUED_BYTES`] bytes of frames, and accepts no messages once closed.

use std::collections::VecDeque;
use std::sync::Mutex;

use tokio::sync::Notify;

use crate::clock::Stopwatch;
use crate::protocol::effect::Address;
use crate::protocol::id::NodeId;
use crate::protocol::message::Message;

use super::{MAX_QUEUED_BYTES, MAX_QUEUED_MESSAGES, lock};

/// An outbound message waiting to be written to a peer.
#[derive(Debug)]
pub(super) struct Letter {
    /// The intended recipient, or `None` for whichever node listens at the address.
    pub to: Option<NodeId>,
    pub message: Message,
    /// The size of the encoded frame.
    pub bytes: usize,
    /// Measures the time spent in the queue. Set only if the message carries a client timeout.
    pub posted: Option<Stopwatch>,
}

/// The result of adding a message to a link's queue.
pub(super) enum Posted {
    Queued,
    Full(Letter),
    /// The link's task has exited. The caller must look up or create a new link.
    Ended(Letter),
}

#[derive(Default)]
struct Queue {
    letters: VecDeque<Letter>,
    bytes: usize,
    ended: bool,
}

pub(super) struct Link {
    address: Address,
    queue: Mutex<Queue>,
    wake: Notify,
    /// Notified when the peer at `address` opens a connection to this node.
    met: Notify,
}

impl Link {
    pub fn new(address: Address) -> Self {
        Link { address, queue: Mutex::default(), wake: Notify::new(), met: Notify::new() }
    }

    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Returns the number of queued messages and their total size in bytes.
    pub fn waiting(&self) -> (usize, usize) {
        let queue = lock(&self.queue);
        (queue.letters.len(), queue.bytes)
    }

    pub fn post(&self, letter: Letter) -> Posted {
        let mut queue = lock(&self.queue);
        if queue.ended {
            return Posted::Ended(letter);
        }
        if queue.letters.len() >= MAX_QUEUED_MESSAGES
            || queue.bytes + letter.bytes > MAX_QUEUED_BYTES
        {
            return Posted::Full(letter);
        }
        queue.bytes += letter.bytes;
        queue.letters.push_back(letter);
        let is_first = queue.letters.len() == 1;
        drop(queue);
        // If the queue was not empty, the writer task has already been woken.
        if is_first {
            self.wake.notify_one();
        }
        Posted::Queued
    }

    /// Moves the oldest messages into `batch` until it has `target_bytes` of frames or the queue is
    /// empty.
    pub fn take(&self, bytes: usize, into: &mut Vec<Letter>) {
        let mut queue = lock(&self.queue);
        let mut taken = 0;
        while taken < bytes {
            let Some(letter) = queue.letters.pop_front() else {
                break;
            };
            taken += letter.bytes;
            into.push(letter);
        }
        queue.bytes -= taken;
    }

    /// Waits until the queue has become non-empty since the last call. May wake spuriously.
    pub async fn filled(&self) {
        self.wake.notified().await;
    }

    /// Signals that the peer is up, so that the link's task ends its backoff and reconnects
    /// immediately.
    pub fn meet(&self) {
        // Store no permit: the notification matters only to a task that is backing off now.
        self.met.notify_waiters();
    }

    /// Waits until [`Link::notify_peer_connected`] is called.
    pub async fn met(&self) {
        self.met.notified().await;
    }

    /// Closes the queue permanently if it is empty. Returns whether it is now closed.
    pub fn end_if_empty(&self) -> bool {
        let mut queue = lock(&self.queue);
        queue.ended = queue.letters.is_empty();
        queue.ended
    }
}
