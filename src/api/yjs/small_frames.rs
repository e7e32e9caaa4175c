//! Counts the part of a message that has arrived, which the WebSocket library buffers out of sight.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use kinfold_api::held_bytes::{HeldBytes, Hold, Purpose};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::lock;

/// The bytes that a socket has read since its last message.
#[derive(Clone)]
pub struct PartialMessage(Arc<Mutex<(u64, Hold)>>);

impl PartialMessage {
    /// Stops counting those bytes.
    pub fn complete(&self) {
        let (bytes, hold) = &mut *lock(&self.0);
        *bytes = 0;
        hold.resize(0).expect("a buffer can always shrink");
    }
}

/// A connection whose reads count against the node's memory, and fail with `OutOfMemory` at its limit.
pub struct CountedReads<S> {
    stream: S,
    message: PartialMessage,
}

impl<S> CountedReads<S> {
    pub fn new(stream: S, held_bytes: &Arc<HeldBytes>) -> (Self, PartialMessage) {
        let message = PartialMessage(Arc::new(Mutex::new((0, held_bytes.hold(Purpose::Other)))));
        (CountedReads { stream, message: message.clone() }, message)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CountedReads<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let (bytes, hold) = &mut *lock(&self.message.0);
        *bytes += (buffer.filled().len() - filled_before) as u64;
        Poll::Ready(hold.resize(*bytes).map_err(|_| io::ErrorKind::OutOfMemory.into()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CountedReads<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
