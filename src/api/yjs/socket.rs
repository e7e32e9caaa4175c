//! Serves one WebSocket: handles the client's messages in order, and sends those of its outbox.

use std::future::pending;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::SplitStream;
use futures_util::{Sink, SinkExt, StreamExt};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use kinfold_api::held_bytes::{HeldBytes, Purpose};
use tokio::io::{Join, WriteHalf, join, split};
use tokio::time::{Instant, interval_at, sleep, timeout_at};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::frames::{self, ClientMessage, SyncKind};
use crate::keystroke::is_keystroke;
use crate::outbox::{Close, CloseCause, Outbox};
use crate::presence::Source;
use crate::rooms::Membership;
use crate::small_frames::SmallFrames;

/// The usual size of the read and write buffers. It fits a keystroke, and keeps idle sockets small.
const BUFFER_BYTES: usize = 1 << 10;
/// Maximum size of an outgoing frame. The write buffer grows to the largest frame and never shrinks,
/// so each socket would otherwise keep the memory of a whole document.
const MAX_FRAGMENT_BYTES: usize = 3 << 10;
/// How much larger than a document a message may be. A client's sync response includes the deleted
/// content that it keeps for undo, which the table discards.
const MAX_DELETED_BYTES: usize = 16 << 20;
/// Maximum size of a presence message. It bounds the work per message under the room's lock.
const MAX_PRESENCE_BYTES: usize = 64 << 10;
/// `y-websocket` reconnects after 30 seconds without a message, and proxies are similar.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// How long a client may be silent, although it gets a ping with each keepalive.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);
/// How long a new client gets to send a sync message, with which `y-websocket` starts.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client gets to confirm a close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a client whose updates are still accepted. It leaves time to store them at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

type Socket = WebSocketStream<Join<SmallFrames, WriteHalf<TokioIo<Upgraded>>>>;

/// Serves a client until either side closes the connection.
pub async fn serve(
    upgrade: OnUpgrade,
    membership: Membership,
    held_bytes: Arc<HeldBytes>,
    max_document_bytes: u64,
) {
    let Ok(connection) = upgrade.await else { return };
    let max_bytes = max_document_bytes as usize + MAX_DELETED_BYTES;
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .write_buffer_size(BUFFER_BYTES)
        .max_frame_size(Some(max_bytes))
        .max_message_size(Some(max_bytes));
    let (reader, writer) = split(TokioIo::new(connection));
    let connection = join(SmallFrames::new(reader, &held_bytes, max_bytes as u64), writer);
    let socket = Socket::from_raw_socket(connection, Role::Server, Some(config));
    let (mut sink, mut stream) = socket.await.split();
    let outbox = &membership.client.outbox;
    let read = async {
        read_messages(&mut stream, &membership, &held_bytes).await;
        Err::<(), _>(ConnectionEnded)
    };
    let write = async {
        // Keep reading after a failed write, because the client's last edits may be unread.
        let _result = write_messages(&mut sink, outbox).await;
        Ok(())
    };
    // `try_join!` polls each direction first in turn, so that a busy one cannot starve the other.
    let transfer = async { tokio::try_join!(read, write) };
    let close_deadline = async {
        let cause = outbox.closed().await.cause;
        sleep(if cause.accepts_updates() { DRAIN_TIMEOUT } else { CLOSE_TIMEOUT }).await;
        if cause == CloseCause::Shutdown {
            tracing::warn!(
                table = %membership.room.document.table_name,
                "a Yjs client did not confirm the shutdown; any edits that were still unread are not stored"
            );
        }
    };
    tokio::select! {
        biased;
        () = close_deadline => {}
        _ = transfer => {}
    }
}

/// Nothing more can be read from a socket, so writing to it stops too.
struct ConnectionEnded;

async fn write_messages(
    sink: &mut (impl Sink<Message, Error = Error> + Unpin),
    outbox: &Outbox,
) -> Result<(), Error> {
    let mut keepalive = interval_at(Instant::now() + KEEPALIVE_INTERVAL, KEEPALIVE_INTERVAL);
    let mut closed = std::pin::pin!(outbox.closed());
    loop {
        tokio::select! {
            biased;
            close = &mut closed => return sink.send(Message::Close(Some(close.frame()))).await,
            _ = keepalive.tick() => {
                sink.feed(Message::Binary(frames::presence(&[]))).await?;
                sink.feed(Message::Ping(Bytes::new())).await?;
            }
            messages = outbox.take() => {
                for frame in messages.into_iter().flat_map(fragments) {
                    sink.feed(Message::Frame(frame)).await?;
                }
            }
        }
        sink.flush().await?;
    }
}

/// Splits a binary message, which is never empty, into frames.
fn fragments(message: Bytes) -> impl Iterator<Item = Frame> {
    (0..message.len()).step_by(MAX_FRAGMENT_BYTES).map(move |start| {
        let end = message.len().min(start + MAX_FRAGMENT_BYTES);
        let kind = if start == 0 { Data::Binary } else { Data::Continue };
        Frame::message(message.slice(start..end), OpCode::Data(kind), end == message.len())
    })
}

/// Handles messages until the connection ends.
async fn read_messages(
    stream: &mut SplitStream<Socket>,
    membership: &Membership,
    held_bytes: &Arc<HeldBytes>,
) {
    let outbox = &membership.client.outbox;
    let mut sync_deadline = Some(Instant::now() + FIRST_SYNC_TIMEOUT);
    loop {
        let deadline = sync_deadline.unwrap_or_else(|| Instant::now() + IDLE_TIMEOUT);
        let message = match timeout_at(deadline, stream.next()).await {
            Ok(Some(message)) => message,
            Err(_) if sync_deadline.take().is_some() => {
                let reason = "no sync message has arrived; connect with the y-websocket provider";
                outbox.close(Close::new(CloseCause::Malformed, reason));
                continue;
            }
            _ => return,
        };
        sync_deadline
            .take_if(|_| matches!(&message, Ok(Message::Binary(bytes)) if frames::is_sync(bytes)));
        let result = match message {
            Ok(_) if outbox.close_cause().is_some_and(|cause| !cause.accepts_updates()) => Ok(()),
            Ok(Message::Binary(message)) => handle_message(membership, &message, held_bytes).await,
            Ok(Message::Text(_)) => {
                Err(Close::new(CloseCause::Malformed, "messages must be binary"))
            }
            Ok(_) => Ok(()),
            Err(Error::Capacity(error)) => {
                let reason = format!("{error}; the limit is max_value_bytes plus 16 MiB");
                outbox.close(Close::new(CloseCause::TooLarge, reason));
                // Nothing more can be read, so give the close frame time to arrive.
                pending().await
            }
            Err(Error::Io(error)) if error.kind() == ErrorKind::OutOfMemory => {
                let reason =
                    "overloaded: the node has no memory for a message of this size; reconnect";
                return outbox.close(Close::new(CloseCause::Unavailable, reason));
            }
            Err(_) => return,
        };
        if let Err(close) = result {
            outbox.close(close);
        }
    }
}

async fn handle_message(
    membership: &Membership,
    message: &[u8],
    held_bytes: &Arc<HeldBytes>,
) -> Result<(), Close> {
    let Membership { room, client } = membership;
    match frames::decode(message) {
        None => {
            return Err(Close::new(
                CloseCause::Malformed,
                "not a message of the y-websocket protocol",
            ));
        }
        Some(ClientMessage::Presence(_)) if message.len() > MAX_PRESENCE_BYTES => {
            return Err(Close::new(
                CloseCause::TooLarge,
                "the awareness message is larger than 64 KiB",
            ));
        }
        Some(ClientMessage::Presence(entries)) => {
            let source = Source::Socket(client.id);
            room.update_without_poll(|room, now| room.update_presence(source, entries, now));
        }
        Some(ClientMessage::QueryPresence) => {
            room.update_without_poll(|room, _| room.send_presence(client.id));
        }
        Some(ClientMessage::Sync(SyncKind::Request, state_vector)) => {
            let state_vector = held_bytes.attach(state_vector, Purpose::Other)?;
            room.update(|room, _| room.request_sync(client.id, state_vector));
        }
        Some(ClientMessage::Sync(kind, update)) => {
            let update = held_bytes.attach(update, Purpose::Other)?;
            let (is_valid, write_limit) = (is_keystroke(&update), room.document.write_limit());
            room.update(|room, now| {
                room.write_limit = write_limit;
                room.on_update(client.id, (kind, update), is_valid, now);
            });
            room.wait_for_capacity(client.id).await;
        }
        Some(ClientMessage::Unknown) => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_message_is_sent_in_small_frames_and_arrives_whole() {
        let (near, far) = tokio::io::duplex(1 << 20);
        let mut server = WebSocketStream::from_raw_socket(near, Role::Server, None).await;
        let config = WebSocketConfig::default().max_frame_size(Some(MAX_FRAGMENT_BYTES));
        let mut client = WebSocketStream::from_raw_socket(far, Role::Client, Some(config)).await;
        let outbox = Outbox::default();
        for length in [1, MAX_FRAGMENT_BYTES, MAX_FRAGMENT_BYTES + 1, 100 * MAX_FRAGMENT_BYTES] {
            let message = Bytes::from_iter((0..length).map(|index| (index % 251) as u8));
            outbox.send(&message);
            let received = tokio::select! {
                result = write_messages(&mut server, &outbox) => panic!("{result:?}"),
                received = client.next() => received.expect("a message").expect("small frames"),
            };
            assert_eq!(received, Message::Binary(message));
        }
    }
}
