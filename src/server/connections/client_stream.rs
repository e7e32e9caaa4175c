//! A wrapper for client sockets that adds read backpressure and a write timeout.
//!
//! Guarantees: while the node is at its request limit, the next request stays unread, for at most
//! [`limiter::MAX_ADMISSION_WAIT`]. If the client reads none of its response for
//! [`MAX_WRITE_STALL`], the write fails and the connection closes. Requests that were queued during
//! a [process pause](super::pause_detector) are flagged as stale. The connection's read buffer stays
//! small, or else counts against the node's memory.

use std::cell::RefCell;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use kinfold_api::held_bytes::{Hold, Purpose};
use kinfold_api::limiter::{self, ConcurrencyLimiter};
use kinfold_api::stale_requests::ProcessPaused;
use kinfold_net::ReceiveAge;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::sync::futures::OwnedNotified;
use tokio::time::{Instant, Sleep};

use super::pause_detector::{PauseDetector, PauseTracker};

/// How long a write may make no progress before the connection is closed. Data in the socket
/// buffers counts as written, so clients on slow links are not affected.
pub const MAX_WRITE_STALL: Duration = Duration::from_secs(20);

/// Responses up to this size are copied into one buffer, because that is cheaper than a vectored
/// write.
const MAX_COALESCED_BYTES: usize = 2048;

/// The most that one read returns. hyper doubles its buffer whenever a read fills it, and keeps that
/// size while the connection is idle. This stops it at 16 KiB.
const MAX_READ_BYTES: usize = (16 << 10) - 1;

thread_local! {
    /// Scratch buffer for coalescing the slices of a small response.
    static COALESCE_BUFFER: RefCell<Vec<u8>> = RefCell::new(Vec::with_capacity(MAX_COALESCED_BYTES));
}

/// Calls `write` with `slices` as one contiguous buffer. Returns `None` if that would copy more
/// than `MAX_COALESCED_BYTES`.
fn coalesce<T>(slices: &[IoSlice<'_>], write: impl FnOnce(&[u8]) -> T) -> Option<T> {
    if let [only_slice] = slices {
        return Some(write(only_slice));
    }
    if slices.iter().map(|slice| slice.len()).sum::<usize>() > MAX_COALESCED_BYTES {
        return None;
    }
    COALESCE_BUFFER.with_borrow_mut(|buffer| {
        buffer.clear();
        slices.iter().for_each(|slice| buffer.extend_from_slice(slice));
        Some(write(buffer))
    })
}

/// Per-connection flags shared between the socket wrapper and the request handler.
#[derive(Default)]
pub(super) struct ConnectionState {
    /// Whether a request is being handled. Bytes read during that time belong to its body.
    pub(super) has_active_request: AtomicBool,
    /// The number of bytes that have arrived since the end of the last request's body, which hyper buffers
    /// until the next headers end. Negative while that body is read or discarded.
    pub(super) head_bytes: AtomicI64,
    /// Whether the connection comes from a peer node. Peer messages carry their own age, so they
    /// skip the check for requests queued during a process pause.
    pub(super) is_peer: AtomicBool,
    /// Whether the request being read was queued in the socket during a process pause.
    pub(super) request_is_stale: AtomicBool,
}

/// Applies backpressure to one connection: delays reading the next request until the node is below
/// its concurrent request limit or `max_wait` has elapsed.
pub(super) struct ReadGate {
    concurrency_limiter: Arc<ConcurrencyLimiter>,
    pause_detector: Arc<PauseDetector>,
    pause_tracker: PauseTracker,
    pub(super) state: Arc<ConnectionState>,
    /// Completes when the concurrency limiter has a free permit. `Some` only while the connection
    /// waits for a permit.
    permit_available: Option<Pin<Box<OwnedNotified>>>,
    wait_deadline: Option<Pin<Box<Sleep>>>,
    max_wait: Duration,
    /// The size to which large headers have grown hyper's buffer, and its share of the node's memory.
    buffer_bytes: u64,
    buffer: Hold,
}

impl ReadGate {
    pub(super) fn new(
        concurrency_limiter: Arc<ConcurrencyLimiter>,
        pause_detector: Arc<PauseDetector>,
    ) -> Self {
        ReadGate {
            buffer_bytes: 2 * MAX_READ_BYTES as u64,
            buffer: concurrency_limiter.held_bytes.hold(Purpose::Other),
            concurrency_limiter,
            pause_detector,
            pause_tracker: PauseTracker::new(),
            state: Arc::default(),
            permit_available: None,
            wait_deadline: None,
            max_wait: limiter::MAX_ADMISSION_WAIT,
        }
    }

    /// Returns `Ready` when the connection may read: it has an active request, a permit is free, or
    /// the wait has timed out.
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while !self.state.has_active_request.load(Ordering::Relaxed)
            && self.concurrency_limiter.is_full()
        {
            let max_wait = self.max_wait;
            let wait_deadline =
                self.wait_deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(max_wait)));
            if wait_deadline.as_mut().poll(context).is_ready() {
                break;
            }
            let concurrency_limiter = &self.concurrency_limiter;
            let permit_available = self
                .permit_available
                .get_or_insert_with(|| Box::pin(concurrency_limiter.wait_for_capacity()));
            ready!(permit_available.as_mut().poll(context));
            self.permit_available = None;
        }
        if let Some(mut permit_available) = self.permit_available.take() {
            // Consume any pending permit notification. Dropping the notification unread would wake
            // the next waiter, which would find the permit already taken.
            let _consumed = permit_available.as_mut().poll(context);
        }
        Poll::Ready(())
    }

    /// Counts the buffer for large headers. Fails if the node has no memory for it.
    fn count_head(&mut self, read_bytes: usize) -> io::Result<()> {
        let before = self.state.head_bytes.fetch_add(read_bytes as i64, Ordering::Relaxed);
        let head_bytes = u64::try_from(before + read_bytes as i64).unwrap_or(0);
        if head_bytes > self.buffer_bytes {
            self.buffer_bytes = head_bytes.next_power_of_two();
            let result = self.buffer.resize(self.buffer_bytes);
            result.map_err(|problem| io::Error::other(problem.detail()))?;
        }
        Ok(())
    }

    /// Flags the request as stale if the bytes just read were queued during a process pause. Fails
    /// if that request is already being handled.
    fn check_staleness(&mut self, stream: &impl ReceiveAge) -> io::Result<()> {
        if self.state.is_peer.load(Ordering::Relaxed)
            || !self.pause_tracker.was_queued_during_pause(&self.pause_detector, stream)
        {
            return Ok(());
        }
        if self.state.has_active_request.load(Ordering::Relaxed) {
            // The handler has already started on this request, so abort it by failing the read.
            return Err(io::Error::new(io::ErrorKind::TimedOut, ProcessPaused));
        }
        self.state.request_is_stale.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Ends the connection's wait for a concurrency permit after a read attempt. `was_pending` is
    /// true if the socket had no data.
    fn after_read(&mut self, was_pending: bool) {
        if self.wait_deadline.take().is_some() && was_pending {
            // Pass the free concurrency permit to the next waiting connection, because this
            // connection has no request to read.
            self.concurrency_limiter.wake_waiter();
        }
    }
}

/// A client socket with optional read backpressure. Writes fail if they make no progress for
/// [`MAX_WRITE_STALL`].
pub(super) struct ClientStream<S> {
    stream: S,
    read_gate: Option<ReadGate>,
    /// Timer that runs while a write is blocked.
    stall_timer: Option<Pin<Box<Sleep>>>,
    max_stall: Duration,
}

impl<S> ClientStream<S> {
    /// Wraps `stream` without read backpressure.
    pub(super) fn new(stream: S) -> Self {
        ClientStream { stream, read_gate: None, stall_timer: None, max_stall: MAX_WRITE_STALL }
    }

    /// Enables read backpressure through `read_gate`.
    pub(super) fn with_read_gate(mut self, read_gate: ReadGate) -> Self {
        self.read_gate = Some(read_gate);
        self
    }

    /// Returns the result of a write, or a timeout error if writes have been blocked for
    /// `max_stall`.
    fn check_write_stall<T>(
        &mut self,
        context: &mut Context<'_>,
        write_poll: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if write_poll.is_ready() {
            self.stall_timer = None;
            return write_poll;
        }
        let max_stall = self.max_stall;
        let stall_timer = self.stall_timer.get_or_insert_with(|| {
            let deadline = Instant::now() + max_stall;
            Box::pin(tokio::time::sleep_until(deadline))
        });
        ready!(stall_timer.as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the client is not reading its response",
        )))
    }
}

impl<S: AsyncRead + ReceiveAge + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let Some(read_gate) = &mut this.read_gate else {
            return Pin::new(&mut this.stream).poll_read(context, buffer);
        };
        ready!(read_gate.poll_ready(context));
        let filled_len_before = buffer.filled().len();
        let is_upgraded = read_gate.state.is_peer.load(Ordering::Relaxed);
        let stream = &mut this.stream;
        let read_poll = if is_upgraded || buffer.remaining() <= MAX_READ_BYTES {
            Pin::new(stream).poll_read(context, buffer)
        } else {
            Pin::new(&mut stream.take(MAX_READ_BYTES as u64)).poll_read(context, buffer)
        };
        read_gate.after_read(read_poll.is_pending());
        let read_bytes = buffer.filled().len() - filled_len_before;
        if read_bytes > 0 {
            if !is_upgraded {
                read_gate.count_head(read_bytes)?;
            }
            read_gate.check_staleness(&this.stream)?;
        }
        read_poll
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let write_poll = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.check_write_stall(context, write_poll)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flush_poll = Pin::new(&mut self.stream).poll_flush(context);
        self.check_write_stall(context, flush_poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut stream = Pin::new(&mut self.stream);
        let write_poll =
            coalesce(bytes, |coalesced| stream.as_mut().poll_write(context, coalesced));
        let write_poll = write_poll.unwrap_or_else(|| stream.poll_write_vectored(context, bytes));
        self.check_write_stall(context, write_poll)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// A test stream that always reports zero time in the socket queue.
    struct ZeroDelayStream(tokio::io::DuplexStream);

    impl ReceiveAge for ZeroDelayStream {
        fn last_receive_age_ms(&self) -> Option<u64> {
            Some(0)
        }
    }

    impl AsyncRead for ZeroDelayStream {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(context, buffer)
        }
    }

    #[tokio::test]
    async fn read_waits_for_permit_or_timeout() {
        let concurrency_limiter = Arc::new(ConcurrencyLimiter::new(1));
        let gated_stream = |max_wait_ms| {
            let (server, client) = tokio::io::duplex(64);
            let read_gate = ReadGate {
                max_wait: Duration::from_millis(max_wait_ms),
                ..ReadGate::new(concurrency_limiter.clone(), Arc::new(PauseDetector::new()))
            };
            let state = read_gate.state.clone();
            (ClientStream::new(ZeroDelayStream(server)).with_read_gate(read_gate), client, state)
        };
        let mut permits = Vec::new();
        while !concurrency_limiter.is_full() {
            permits.push(concurrency_limiter.try_acquire().expect("a permit"));
        }
        let mut byte = [0; 1];
        let (mut server, mut client, state) = gated_stream(600_000);
        client.write_all(b"ab").await.expect("write");
        let reader = tokio::spawn(async move {
            server.read_exact(&mut [0; 1]).await.expect("read");
            server
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
        // Waiters are woken in LIFO order, so this idle connection is offered the permit first.
        let (mut idle_stream, _idle_client, _) = gated_stream(600_000);
        let idle_reader = tokio::spawn(async move { idle_stream.read(&mut [0; 1]).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(!reader.is_finished(), "read without a free permit");
        drop(permits.pop());
        let mut server = reader.await.expect("the idle connection passes the permit on");
        permits.push(concurrency_limiter.try_acquire().expect("a permit"));
        assert!(concurrency_limiter.is_full());
        // The body of an active request is read without waiting for a permit.
        state.has_active_request.store(true, Ordering::Relaxed);
        server.read_exact(&mut byte).await.expect("read");
        assert_eq!(&byte, b"b");
        // After `max_wait`, the connection reads even if no permit is free.
        let (mut server, mut client, _) = gated_stream(20);
        client.write_all(b"c").await.expect("write");
        server.read_exact(&mut byte).await.expect("read");
        assert_eq!(&byte, b"c");
        idle_reader.abort();
    }

    #[test]
    fn small_responses_are_coalesced() {
        let coalesce_to_vec = |slices: &[&[u8]]| {
            let slices: Vec<IoSlice> = slices.iter().map(|slice| IoSlice::new(slice)).collect();
            coalesce(&slices, <[u8]>::to_vec)
        };
        let short_response = coalesce_to_vec(&[b"head", b"", b"body"]);
        assert_eq!(short_response.as_deref(), Some(&b"headbody"[..]));
        let max_size_slice = [7; MAX_COALESCED_BYTES];
        assert_eq!(coalesce_to_vec(&[&max_size_slice, b""]).as_deref(), Some(&max_size_slice[..]));
        assert_eq!(coalesce_to_vec(&[b"h", &max_size_slice]), None);
        assert_eq!(coalesce_to_vec(&[&max_size_slice, b"", b"t"]), None);
        // A single slice needs no copy, so it is written directly even if it exceeds
        // `MAX_COALESCED_BYTES`.
        let oversized_slice = [7; MAX_COALESCED_BYTES + 1];
        assert_eq!(coalesce_to_vec(&[&oversized_slice]).as_deref(), Some(&oversized_slice[..]));
    }

    #[tokio::test]
    async fn write_times_out_when_client_stops_reading() {
        let (server, mut client) = tokio::io::duplex(64);
        let mut server =
            ClientStream { max_stall: Duration::from_millis(20), ..ClientStream::new(server) };
        // The first write fills the buffer. The second completes once the client reads.
        server.write_all(&[1; 64]).await.expect("the write fits the buffer");
        let reader = tokio::spawn(async move {
            let mut received = [0; 128];
            client.read_exact(&mut received).await.expect("read");
            client
        });
        server.write_all(&[2; 64]).await.expect("the client is reading");
        let client = reader.await.expect("the reader finishes");
        let error = server.write_all(&[3; 128]).await.expect_err("the client is not reading");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(client);
    }
}
