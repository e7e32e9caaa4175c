//! The messages that wait to be sent to one client, and the reason to disconnect it.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kinfold_api::held_bytes::{HeldBytes, Purpose};
use kinfold_api::problem::{ErrorCode, Problem};
use tokio::sync::{Notify, watch};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use crate::lock;

/// The backlog at which a client counts as too slow. It excludes the large messages below.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// How many messages of the largest queued size are exempt. A room can send the whole document three
/// times at once: as a relayed edit, as the writes of others, and as a sync response.
const MAX_LARGE_MESSAGES: usize = 3;
/// The memory of a queued message without its content.
const MESSAGE_BYTES: usize = 64;
/// The limit of RFC 6455 on the reason in a close frame.
const MAX_REASON_BYTES: usize = 123;

/// Why a node closes a socket. `y-websocket` reconnects unless the code is 44xx.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CloseCause {
    Malformed = 1007,
    Rejected = 1008,
    TooLarge = 1009,
    Shutdown = 1012,
    Unavailable = 1013,
    TooSlow = 4008,
    Deleted = 4404,
}

impl CloseCause {
    /// Returns the label in metrics.
    pub fn label(self) -> &'static str {
        match self {
            CloseCause::Malformed => "malformed",
            CloseCause::Rejected => "rejected",
            CloseCause::TooLarge => "too_large",
            CloseCause::Shutdown => "shutdown",
            CloseCause::Unavailable => "unavailable",
            CloseCause::TooSlow => "too_slow",
            CloseCause::Deleted => "deleted",
        }
    }

    /// Returns whether updates that the client has already sent are still accepted.
    pub fn accepts_updates(self) -> bool {
        matches!(self, CloseCause::Shutdown | CloseCause::TooSlow)
    }
}

/// The cause of a disconnect, and its explanation for the client.
#[derive(Clone, Debug)]
pub struct Close {
    pub cause: CloseCause,
    pub reason: String,
}

impl Close {
    pub fn new(cause: CloseCause, reason: impl Display) -> Self {
        let mut reason = reason.to_string();
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        Close { cause, reason }
    }

    /// Returns the disconnect of a client on whose message the module has failed.
    pub fn for_message(problem: &Problem) -> Self {
        match problem.code() {
            ErrorCode::BadOperation => Close::new(CloseCause::Malformed, problem.detail()),
            _ => problem.into(),
        }
    }

    /// Returns the WebSocket frame.
    pub fn frame(&self) -> CloseFrame {
        CloseFrame { code: (self.cause as u16).into(), reason: self.reason.as_str().into() }
    }
}

impl From<&Problem> for Close {
    fn from(problem: &Problem) -> Self {
        let (status, code, _) = problem.code().status_code_title();
        let cause = match problem.code() {
            ErrorCode::NoSuchTable => CloseCause::Deleted,
            // The module has already checked the update, so only the size limit rejects its write.
            ErrorCode::TooLarge | ErrorCode::BadOperation => CloseCause::TooLarge,
            ErrorCode::ReconcileFailed => CloseCause::Rejected,
            _ if status.is_server_error() => CloseCause::Unavailable,
            _ => CloseCause::Rejected,
        };
        Close::new(cause, format_args!("{code}: {}", problem.detail()))
    }
}

impl From<Problem> for Close {
    fn from(problem: Problem) -> Self {
        Close::from(&problem)
    }
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<Bytes>,
    bytes: usize,
    largest_bytes: usize,
}

/// The sending side of a socket. No method waits for the client.
#[derive(Default)]
pub struct Outbox {
    held_bytes: Arc<HeldBytes>,
    queue: Mutex<Queue>,
    has_messages: Notify,
    close: watch::Sender<Option<Close>>,
}

impl Outbox {
    pub fn new(held_bytes: &Arc<HeldBytes>) -> Self {
        Outbox { held_bytes: held_bytes.clone(), ..Outbox::default() }
    }

    /// Queues a message, or disconnects the client if it has fallen too far behind, or the node has no memory.
    pub fn send(&self, message: &Bytes) {
        let Queue { messages, bytes, largest_bytes } = &mut *lock(&self.queue);
        if *bytes > MAX_QUEUED_BYTES + MAX_LARGE_MESSAGES * *largest_bytes {
            return self
                .close(Close::new(CloseCause::TooSlow, "the client does not read fast enough"));
        }
        let message = match self.held_bytes.attach(message.clone(), Purpose::Other) {
            Ok(message) => message,
            Err(problem) => return self.close(problem.into()),
        };
        *bytes += MESSAGE_BYTES + message.len();
        *largest_bytes = message.len().max(*largest_bytes);
        messages.push_back(message);
        self.has_messages.notify_one();
    }

    /// Waits for messages, and removes all of them.
    pub async fn take(&self) -> VecDeque<Bytes> {
        self.has_messages.notified().await;
        std::mem::take(&mut *lock(&self.queue)).messages
    }

    /// Starts to disconnect the client. Only the first call has an effect.
    pub fn close(&self, close: Close) {
        self.close.send_if_modified(|current| {
            let is_first = current.is_none();
            current.get_or_insert(close);
            is_first
        });
    }

    /// Returns why the client is being disconnected, if it is.
    pub fn close_cause(&self) -> Option<CloseCause> {
        self.close.borrow().as_ref().map(|close| close.cause)
    }

    /// Waits until the client is to be disconnected.
    pub async fn closed(&self) -> Close {
        let mut receiver = self.close.subscribe();
        let close = receiver.wait_for(Option::is_some).await.ok().and_then(|close| close.clone());
        close.expect("this outbox is the sender")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn client_is_disconnected_only_if_its_backlog_exceeds_the_bound() {
        let (outbox, large) = (Outbox::default(), Bytes::from(vec![0; 2 * MAX_QUEUED_BYTES]));
        outbox.send(&large);
        assert_eq!(outbox.take().await.len(), 1);
        (0..=MAX_LARGE_MESSAGES).for_each(|_| outbox.send(&large));
        assert_eq!(outbox.close_cause(), None);
        outbox.send(&Bytes::new());
        assert_eq!(outbox.closed().await.cause, CloseCause::TooSlow);
        assert_eq!(outbox.take().await.len(), MAX_LARGE_MESSAGES + 1);
    }
}
