//! Serves one WebSocket: handles the client's messages in order, and sends those of its outbox.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::SplitStream;
use futures_util::{Sink, SinkExt, StreamExt};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use kinfold_api::access::rate_limits::usage;
use kinfold_protocol::effect::SyncCall;
use tokio::time::{Instant, interval_at, sleep, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::document::EMPTY_UPDATE;
use crate::frames::{self, ClientMessage, SyncKind};
use crate::keystroke::is_keystroke;
use crate::outbox::{Close, CloseCause, Outbox};
use crate::presence::Source;
use crate::rooms::Membership;
use crate::token::Access;

/// The usual size of the read and write buffers. It fits a keystroke, and keeps idle sockets small.
const BUFFER_BYTES: usize = 1 << 10;
/// Maximum size of an outgoing frame. The write buffer grows to the largest frame and never shrinks,
/// so each socket would otherwise keep the memory of a whole document.
const MAX_FRAGMENT_BYTES: usize = 3 << 10;
/// The allowance for the framing of an update that is as large as a whole document.
const FRAMING_BYTES: usize = 16;
/// Maximum size of a presence message. It bounds the work per message under the room's lock.
const MAX_PRESENCE_BYTES: usize = 64 << 10;
/// `y-websocket` reconnects after 30 seconds without a message, and proxies are similar.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// How long a client may be silent, although it gets a ping with each keepalive.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);
/// How long a client gets to confirm a close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Serves a client until either side closes the connection.
pub async fn serve(upgrade: OnUpgrade, membership: Membership, max_update_bytes: u64) {
    let Ok(connection) = upgrade.await else { return };
    let max_bytes = (max_update_bytes as usize + FRAMING_BYTES).max(MAX_PRESENCE_BYTES);
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .write_buffer_size(BUFFER_BYTES)
        .max_frame_size(Some(max_bytes))
        .max_message_size(Some(max_bytes));
    let socket = Socket::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config));
    let (mut sink, mut stream) = socket.await.split();
    let outbox = &membership.client.outbox;
    let write = async {
        // Keep reading after a failed write, because the client's last edits may be unread.
        let _result = write_messages(&mut sink, outbox).await;
        pending().await
    };
    let close_deadline = async {
        outbox.closed().await;
        sleep(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        () = read_messages(&mut stream, &membership) => {}
        () = write => {}
        () = close_deadline => {}
    }
}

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
async fn read_messages(stream: &mut SplitStream<Socket>, membership: &Membership) {
    let outbox = &membership.client.outbox;
    while let Ok(Some(message)) = timeout(IDLE_TIMEOUT, stream.next()).await {
        let result = match message {
            Ok(_) if outbox.close_cause().is_some_and(|cause| !cause.accepts_updates()) => Ok(()),
            Ok(Message::Binary(message)) => handle_message(membership, &message).await,
            Ok(Message::Text(_)) => {
                Err(Close::new(CloseCause::Malformed, "messages must be binary"))
            }
            Ok(_) => Ok(()),
            Err(Error::Capacity(error)) => {
                let reason = format!("{error}; the limit is the table's max_value_bytes");
                outbox.close(Close::new(CloseCause::TooLarge, reason));
                // Nothing more can be read, so give the close frame time to arrive.
                pending().await
            }
            Err(_) => return,
        };
        if let Err(close) = result {
            outbox.close(close);
        }
    }
}

async fn handle_message(membership: &Membership, message: &[u8]) -> Result<(), Close> {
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
            room.update_presence(Source::Socket(client.id), entries)
        }
        Some(ClientMessage::QueryPresence) => room.send_presence(client),
        Some(ClientMessage::Sync(SyncKind::Request, state_vector)) => {
            room.request_sync(client, state_vector)
        }
        Some(ClientMessage::Sync(..)) if client.grant.access == Access::Read => {}
        // The box keeps idle sockets small.
        Some(ClientMessage::Sync(kind, update)) => {
            Box::pin(handle_update(membership, kind, update)).await?
        }
    }
    Ok(())
}

async fn handle_update(
    Membership { room, client }: &Membership,
    kind: SyncKind,
    update: Bytes,
) -> Result<(), Close> {
    let document = &room.document;
    if kind == SyncKind::Response || !is_keystroke(&update) {
        let normalized =
            document.call(SyncCall::Combine { operations: vec![update.clone()] }).await;
        let normalized = normalized.map_err(|problem| Close::for_message(&problem))?;
        if normalized == EMPTY_UPDATE || normalized == room.state().known_update {
            return Ok(());
        }
    }
    let table = document.writable_table()?;
    client.grant.rate_limits.admit(&document.node, usage::for_write(update.len()))?;
    if !room.accept(client, &update, table.definition.max_value_bytes) {
        // No client may build on an update that the table will reject, so store this one first.
        let snapshot = Box::pin(document.write(vec![update.clone()])).await?;
        let mut state = room.state();
        state.stored_bytes = snapshot.view.map_or(0, |view| view.len());
        room.relay(state, client, &update);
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
