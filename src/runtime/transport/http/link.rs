//! The outbound message queue for one peer address.
//!
//! Guarantees: the queue is FIFO, holds at most [`MAX_QUEUED_MESSAGES`] messages and
//! [`MAX_QUEUED_BYTES`] bytes of frames, plus [`MAX_LARGE_QUEUED_BYTES`] of large frames. It
//! accepts no messages once closed.

use std::collections::VecDeque;
use std::sync::Mutex;

use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::NodeId;
use kinfold_protocol::effect::Address;
use kinfold_protocol::format::frame::{HEADER_BYTES, MAX_FRAME_BYTES};
use kinfold_protocol::message::Message;
use tokio::sync::Notify;

use super::{MAX_QUEUED_BYTES, MAX_QUEUED_MESSAGES, lock};

/// Capacity for large frames: one of the maximum size. They are counted separately, so that they
/// neither displace other messages nor wait for an empty queue.
const MAX_LARGE_QUEUED_BYTES: usize = HEADER_BYTES + MAX_FRAME_BYTES;

/// An outbound message waiting to be written to a peer.
#[derive(Debug)]
pub(super) struct QueuedMessage {
    /// The intended recipient, or `None` for whichever node listens at the address.
    pub to: Option<NodeId>,
    pub message: Message,
    /// The size of the encoded frame.
    pub frame_bytes: usize,
    /// Measures the time spent in the queue. Set only if the message carries a client timeout.
    pub queue_timer: Option<Stopwatch>,
}

/// The result of adding a message to a link's queue.
pub(super) enum EnqueueResult {
    Queued,
    Full(QueuedMessage),
    /// The link's task has exited. The caller must look up or create a new link.
    Closed(QueuedMessage),
}

#[derive(Default)]
struct SendQueue {
    messages: VecDeque<QueuedMessage>,
    queued_bytes: usize,
    large_queued_bytes: usize,
    is_closed: bool,
}

impl SendQueue {
    /// Returns the byte count that includes frames of this size, and its limit.
    fn budget_for(&mut self, frame_bytes: usize) -> (&mut usize, usize) {
        if frame_bytes > MAX_QUEUED_BYTES / 2 {
            (&mut self.large_queued_bytes, MAX_LARGE_QUEUED_BYTES)
        } else {
            (&mut self.queued_bytes, MAX_QUEUED_BYTES)
        }
    }
}

pub(super) struct Link {
    address: Address,
    queue: Mutex<SendQueue>,
    non_empty_signal: Notify,
    /// Notified when the peer at `address` opens a connection to this node.
    peer_connected: Notify,
}

impl Link {
    pub fn new(address: Address) -> Self {
        Link {
            address,
            queue: Mutex::default(),
            non_empty_signal: Notify::new(),
            peer_connected: Notify::new(),
        }
    }

    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Returns the number of queued messages and their total size in bytes.
    pub fn queue_size(&self) -> (usize, usize) {
        let queue = lock(&self.queue);
        (queue.messages.len(), queue.queued_bytes + queue.large_queued_bytes)
    }

    pub fn enqueue(&self, queued_message: QueuedMessage) -> EnqueueResult {
        let mut queue = lock(&self.queue);
        if queue.is_closed {
            return EnqueueResult::Closed(queued_message);
        }
        let message_count = queue.messages.len();
        let (used_bytes, max_bytes) = queue.budget_for(queued_message.frame_bytes);
        if message_count >= MAX_QUEUED_MESSAGES
            || *used_bytes + queued_message.frame_bytes > max_bytes
        {
            return EnqueueResult::Full(queued_message);
        }
        *used_bytes += queued_message.frame_bytes;
        queue.messages.push_back(queued_message);
        let was_empty = queue.messages.len() == 1;
        drop(queue);
        // Wake the writer task only for the first message: if the queue was not empty, the task has
        // already been woken.
        if was_empty {
            self.non_empty_signal.notify_one();
        }
        EnqueueResult::Queued
    }

    /// Moves the oldest messages into `batch` until it has `target_bytes` of frames or the queue is
    /// empty.
    pub fn dequeue_batch(&self, target_bytes: usize, batch: &mut Vec<QueuedMessage>) {
        let mut queue = lock(&self.queue);
        let mut dequeued_bytes = 0;
        while dequeued_bytes < target_bytes {
            let Some(queued_message) = queue.messages.pop_front() else {
                break;
            };
            dequeued_bytes += queued_message.frame_bytes;
            let (used_bytes, _) = queue.budget_for(queued_message.frame_bytes);
            *used_bytes -= queued_message.frame_bytes;
            batch.push(queued_message);
        }
    }

    /// Waits until the queue has become non-empty since the last call. May wake spuriously.
    pub async fn wait_for_message(&self) {
        self.non_empty_signal.notified().await;
    }

    /// Signals that the peer is up, so that the link's task ends its backoff and reconnects
    /// immediately.
    pub fn notify_peer_connected(&self) {
        // Wake only current waiters, without storing a permit: the notification matters only to a
        // task that is now in reconnect backoff.
        self.peer_connected.notify_waiters();
    }

    /// Waits until [`Link::notify_peer_connected`] is called.
    pub async fn wait_for_peer(&self) {
        self.peer_connected.notified().await;
    }

    /// Closes the queue permanently if it is empty. Returns whether it is now closed.
    pub fn close_if_empty(&self) -> bool {
        let mut queue = lock(&self.queue);
        queue.is_closed = queue.messages.is_empty();
        queue.is_closed
    }
}

#[cfg(test)]
mod tests {
    use kinfold_protocol::message::MessageId;

    use super::*;

    #[test]
    fn large_frames_have_a_separate_limit() {
        let link = Link::new("a:1".into());
        let enqueue = |frame_bytes| {
            let message = Message::Probe { id: MessageId(1) };
            let message = QueuedMessage { to: None, message, frame_bytes, queue_timer: None };
            matches!(link.enqueue(message), EnqueueResult::Queued)
        };
        let half = MAX_QUEUED_BYTES / 2;
        let sizes = [half, MAX_LARGE_QUEUED_BYTES, half + 1, half, 1];
        assert_eq!(sizes.map(enqueue), [true, true, false, true, false]);
        link.dequeue_batch(usize::MAX, &mut Vec::new());
        assert_eq!(link.queue_size(), (0, 0));
    }
}
