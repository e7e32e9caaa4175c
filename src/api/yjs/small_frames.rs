//! Bounds the memory of a client's messages before the WebSocket library sees them.
//!
//! The library buffers a partial message out of sight, and keeps a read buffer of the size of its
//! largest frame until the socket closes. So this reader counts each message as it arrives, and splits
//! its frames, which RFC 6455 (section 5.4) allows an intermediary to do.

use std::io::{self, Cursor};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, try_unfold};
use kinfold_api::held_bytes::{HeldBytes, Hold, Purpose};
use tokio::io::{AsyncRead, AsyncReadExt, BufReader, ReadBuf};
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};

/// The maximum payload of a frame. It is a multiple of four, so each fragment has its frame's mask.
const MAX_PAYLOAD_BYTES: u64 = 4 << 10;
/// The size of the read buffer, which fits a keystroke.
const BUFFER_BYTES: usize = 256;

/// Reads a client's frames as small ones. Fails with `OutOfMemory` at the node's limit.
pub struct SmallFrames {
    frames: BoxStream<'static, io::Result<Bytes>>,
    unread: Bytes,
}

struct Splitter<R> {
    reader: BufReader<R>,
    max_message_bytes: u64,
    /// The header and length of the part of a frame that has not been read yet.
    remainder: Option<(FrameHeader, u64)>,
    /// How much of the current message has been read.
    message_bytes: u64,
    hold: Hold,
}

impl SmallFrames {
    /// A frame above `max_message_bytes` keeps its header, so that the library rejects it at once.
    pub fn new(
        reader: impl AsyncRead + Unpin + Send + 'static,
        held_bytes: &Arc<HeldBytes>,
        max_message_bytes: u64,
    ) -> Self {
        let splitter = Splitter {
            reader: BufReader::with_capacity(BUFFER_BYTES, reader),
            max_message_bytes,
            remainder: None,
            message_bytes: 0,
            hold: held_bytes.hold(Purpose::Other),
        };
        let frames = try_unfold(splitter, |mut splitter| async move {
            Ok(Some((splitter.next_frame().await?, splitter)))
        });
        SmallFrames { frames: frames.fuse().boxed(), unread: Bytes::new() }
    }
}

impl<R: AsyncRead + Unpin> Splitter<R> {
    async fn next_frame(&mut self) -> io::Result<Bytes> {
        if self.message_bytes > 0 {
            // Tokio would allow 128 reads per turn, so thousands of large messages would delay each
            // step of another request by seconds.
            tokio::task::yield_now().await;
        }
        let (mut header, mut length) = match self.remainder.take() {
            Some(remainder) => remainder,
            None => self.read_header().await?,
        };
        let is_too_large = length > self.max_message_bytes;
        if length > MAX_PAYLOAD_BYTES && !is_too_large {
            let next = FrameHeader { opcode: OpCode::Data(Data::Continue), ..header.clone() };
            self.remainder = Some((next, length - MAX_PAYLOAD_BYTES));
            (header.is_final, length) = (false, MAX_PAYLOAD_BYTES);
        }
        let mut frame = Vec::new();
        header.format(length, &mut frame).map_err(io::Error::other)?;
        if is_too_large {
            return Ok(frame.into());
        }
        let header_bytes = frame.len();
        frame.resize(header_bytes + length as usize, 0);
        self.reader.read_exact(&mut frame[header_bytes..]).await?;
        if let OpCode::Data(_) = header.opcode {
            self.message_bytes = if header.is_final { 0 } else { self.message_bytes + length };
            self.hold.resize(self.message_bytes).map_err(|_| io::ErrorKind::OutOfMemory)?;
        }
        Ok(frame.into())
    }

    /// Returns the next header, which has at most 14 bytes, and the length of its payload.
    async fn read_header(&mut self) -> io::Result<(FrameHeader, u64)> {
        let mut bytes = Vec::new();
        loop {
            bytes.push(self.reader.read_u8().await?);
            let parsed = FrameHeader::parse(&mut Cursor::new(&bytes));
            if let Some(header) = parsed.map_err(io::Error::other)? {
                return Ok(header);
            }
        }
    }
}

impl AsyncRead for SmallFrames {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            self.unread =
                ready!(self.frames.poll_next_unpin(context)).transpose()?.unwrap_or_default();
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::SinkExt;
    use kinfold_api::held_bytes::MAX_LARGE_BYTES;
    use tokio::io::{DuplexStream, Join, Sink, duplex, join, sink};
    use tokio_tungstenite::WebSocketStream;
    use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
    use tokio_tungstenite::tungstenite::{Error, Message};

    use super::*;

    const MAX_MESSAGE_BYTES: usize = 1 << 20;

    /// Returns a client, and a server that rejects large frames.
    async fn connect(
        held_bytes: &Arc<HeldBytes>,
    ) -> (WebSocketStream<DuplexStream>, WebSocketStream<Join<SmallFrames, Sink>>) {
        let (near, far) = duplex(4 * MAX_MESSAGE_BYTES);
        let frames = join(SmallFrames::new(far, held_bytes, MAX_MESSAGE_BYTES as u64), sink());
        let config = WebSocketConfig::default().max_frame_size(Some(MAX_PAYLOAD_BYTES as usize));
        (
            WebSocketStream::from_raw_socket(near, Role::Client, None).await,
            WebSocketStream::from_raw_socket(frames, Role::Server, Some(config)).await,
        )
    }

    fn message(length: usize) -> Message {
        Message::Binary(Bytes::from_iter((0..length).map(|index| (index % 251) as u8)))
    }

    #[tokio::test]
    async fn message_arrives_whole_in_small_frames_up_to_the_limit() {
        let (mut client, mut server) = connect(&Arc::default()).await;
        let payload = MAX_PAYLOAD_BYTES as usize;
        for length in [0, 1, payload, payload + 1, 2 * payload, MAX_MESSAGE_BYTES] {
            client.send(message(length)).await.expect("sent");
            assert_eq!(server.next().await.expect("open").expect("valid"), message(length));
        }
        client.send(message(MAX_MESSAGE_BYTES + 1)).await.expect("sent");
        assert!(matches!(server.next().await, Some(Err(Error::Capacity(_)))));
    }

    #[tokio::test]
    async fn large_message_lets_other_tasks_run_after_each_frame() {
        let (mut client, mut server) = connect(&Arc::default()).await;
        client.send(message(MAX_MESSAGE_BYTES)).await.expect("sent");
        let mut turns = 0;
        let received = std::future::poll_fn(|context| {
            turns += 1;
            server.poll_next_unpin(context)
        });
        assert_eq!(received.await.expect("open").expect("valid"), message(MAX_MESSAGE_BYTES));
        assert!(turns >= MAX_MESSAGE_BYTES as u64 / MAX_PAYLOAD_BYTES, "{turns}");
    }

    #[tokio::test]
    async fn large_message_needs_memory_only_while_it_arrives() {
        let held_bytes = Arc::default();
        let (mut client, mut server) = connect(&held_bytes).await;
        client.send(message(MAX_MESSAGE_BYTES)).await.expect("sent");
        server.next().await.expect("open").expect("there is memory");
        let mut holds = [(); 2].map(|()| held_bytes.hold(Purpose::Other));
        for hold in &mut holds {
            hold.resize(MAX_LARGE_BYTES / 2).expect("the idle socket holds nothing");
        }
        for length in [1, MAX_MESSAGE_BYTES] {
            client.send(message(length)).await.expect("sent");
        }
        assert_eq!(server.next().await.expect("open").expect("it is small"), message(1));
        let Some(Err(Error::Io(error))) = server.next().await else { panic!("it was accepted") };
        assert_eq!(error.kind(), io::ErrorKind::OutOfMemory);
    }
}
