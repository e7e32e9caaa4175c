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

use super::STALL_TIMEOUT_MS;

/// Writes and flushes all of `bytes`. The error includes the number of bytes that may have been
/// sent.
pub(super) async fn write(
    io: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> Result<(), (usize, io::Error)> {
    write_with_stall_timeout(Duration::from_millis(STALL_TIMEOUT_MS), io, bytes).await
}

async fn write_with_stall_timeout(
    stall_timeout: Duration,
    io: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> Result<(), (usize, io::Error)> {
    let mut offset = 0;
    // Fast path: the kernel usually accepts all bytes immediately, so no timer is needed.
    let mut write_poll =
        poll_fn(|context| Poll::Ready(poll_write_remaining(io, bytes, &mut offset, context))).await;
    while write_poll.is_pending() {
        let previous_offset = offset;
        let progress =
            poll_fn(|context| match poll_write_remaining(io, bytes, &mut offset, context) {
                Poll::Pending if offset == previous_offset => Poll::Pending,
                result => Poll::Ready(result),
            });
        write_poll = timeout(stall_timeout, progress)
            .await
            .unwrap_or_else(|_| Poll::Ready(Err(ErrorKind::TimedOut.into())));
    }
    match write_poll {
        Poll::Ready(Err(error)) => Err((offset, error)),
        _ => Ok(()),
    }
}

/// Writes and flushes as many of the remaining bytes as possible without blocking.
fn poll_write_remaining(
    io: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
    offset: &mut usize,
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    let mut io = Pin::new(io);
    while *offset < bytes.len() {
        match ready!(io.as_mut().poll_write(context, &bytes[*offset..]))? {
            0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
            written_bytes => *offset += written_bytes,
        }
    }
    io.poll_flush(context)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, BufWriter};

    use super::*;

    #[tokio::test]
    async fn write_flushes_buffered_stream() {
        let (writer, mut reader) = tokio::io::duplex(4);
        // Like a TLS stream, `BufWriter` accepts more bytes than the underlying pipe can hold.
        let mut writer = BufWriter::with_capacity(64, writer);
        let mut received_bytes = [0; 16];
        let (write_result, read_result) =
            tokio::join!(write(&mut writer, &[7; 16]), reader.read_exact(&mut received_bytes));
        write_result.expect("write succeeds");
        read_result.expect("read succeeds");
        assert_eq!(received_bytes, [7; 16]);
        assert!(writer.buffer().is_empty(), "buffer was not flushed");
    }

    #[tokio::test]
    async fn stalled_write_times_out() {
        let stall_timeout = Duration::from_millis(20);
        let (mut writer, _reader) = tokio::io::duplex(4);
        let error = write_with_stall_timeout(stall_timeout, &mut writer, &[7; 16]).await;
        let (sent_bytes, error) = error.expect_err("the pipe is full");
        assert_eq!((sent_bytes, error.kind()), (4, ErrorKind::TimedOut));
        let (writer, _reader) = tokio::io::duplex(4);
        let mut writer = BufWriter::with_capacity(64, writer);
        let error = write_with_stall_timeout(stall_timeout, &mut writer, &[7; 16]).await;
        let (sent_bytes, error) = error.expect_err("the pipe is full");
        // Any buffered byte may have been sent, so none of the messages may be reported as
        // undelivered.
        assert_eq!((sent_bytes, error.kind()), (16, ErrorKind::TimedOut));
    }
}
