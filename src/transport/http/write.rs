//! Socket writes with stall detection, for both inbound and outbound peer connections.
//!
//! Guarantees: every write is flushed, because a TLS stream buffers data while its socket is full
//! and would otherwise hold it until the next write. A write fails if it makes no progress for
//! [`STALL_TIMEOUT_MS`].

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio::time::timeout;

use super::STALL_MS;

/// Writes and flushes all of `bytes`. The error includes the number of bytes that may have been
/// sent.
pub(super) async fn write(
    io: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> Result<(), (usize, io::Error)> {
    write_within(Duration::from_millis(STALL_MS), io, bytes).await
}

async fn write_within(
    stall: Duration,
    io: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> Result<(), (usize, io::Error)> {
    let mut done = 0;
    // Fast path: the kernel usually accepts all bytes immediately, so no timer is needed.
    let mut step = poll_fn(|context| Poll::Ready(poll_rest(io, bytes, &mut done, context))).await;
    while step.is_pending() {
        let before = done;
        let moving = poll_fn(|context| match poll_rest(io, bytes, &mut done, context) {
            Poll::Pending if done == before => Poll::Pending,
            moved => Poll::Ready(moved),
        });
        step = timeout(stall, moving)
            .await
            .unwrap_or_else(|_| Poll::Ready(Err(ErrorKind::TimedOut.into())));
    }
    match step {
        Poll::Ready(Err(error)) => Err((done, error)),
        _ => Ok(()),
    }
}

/// Writes and flushes as many of the remaining bytes as possible without blocking.
fn poll_rest(
    io: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
    done: &mut usize,
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    let mut io = Pin::new(io);
    while *done < bytes.len() {
        match ready!(io.as_mut().poll_write(context, &bytes[*done..]))? {
            0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
            written => *done += written,
        }
    }
    io.poll_flush(context)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, BufWriter};

    use super::*;

    #[tokio::test]
    async fn what_a_stream_keeps_to_itself_leaves_with_the_write() {
        let (near, mut far) = tokio::io::duplex(4);
        // Like a TLS stream, `BufWriter` accepts more bytes than the underlying pipe can hold.
        let mut near = BufWriter::with_capacity(64, near);
        let mut taken = [0; 16];
        let (written, read) = tokio::join!(write(&mut near, &[7; 16]), far.read_exact(&mut taken));
        written.expect("it is taken");
        read.expect("it comes");
        assert_eq!(taken, [7; 16]);
        assert!(near.buffer().is_empty(), "something stayed behind");
    }

    #[tokio::test]
    async fn what_nobody_takes_is_given_up() {
        let stall = Duration::from_millis(20);
        let (mut near, _far) = tokio::io::duplex(4);
        let error = write_within(stall, &mut near, &[7; 16]).await;
        let (left, error) = error.expect_err("there is no room");
        assert_eq!((left, error.kind()), (4, ErrorKind::TimedOut));
        let (near, _far) = tokio::io::duplex(4);
        let mut near = BufWriter::with_capacity(64, near);
        let error = write_within(stall, &mut near, &[7; 16]).await;
        let (left, error) = error.expect_err("there is no room");
        // Any buffered byte may have been sent, so none of the messages may be reported as
        // undelivered.
        assert_eq!((left, error.kind()), (16, ErrorKind::TimedOut));
    }
}
