//! A wrapper for client sockets that adds read backpressure and a write timeout.
//!
//! Guarantees: while the node is at its request limit, the next request stays unread, for at most
//! [`limiter::MAX_ADMISSION_WAIT`]. If the client reads none of its response for
//! [`MAX_WRITE_STALL`], the write fails and the connection closes. Requests that were queued during
//! a [process pause](super::pause_detector) are flagged as stale.

use std::cell::RefCell;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::futures::OwnedNotified;
use tokio::time::{Instant, Sleep};

use kinfold_net::Dated;

use super::pulse::{Felt, Pulse};
use crate::api::gate::{self, Gate};

/// How long a write may make no progress before the connection is closed. Data in the socket
/// buffers counts as written, so clients on slow links are not affected.
pub const MAX_STALL: Duration = Duration::from_secs(20);

/// Responses up to this size are copied into one buffer, because that is cheaper than a vectored
/// write.
const SHORT_BYTES: usize = 2048;

thread_local! {
    /// Scratch buffer for coalescing the slices of a small response.
    static JOINED: RefCell<Vec<u8>> = RefCell::new(Vec::with_capacity(SHORT_BYTES));
}

/// Calls `write` with `slices` as one contiguous buffer. Returns `None` if that would copy more
/// than `MAX_COALESCED_BYTES`.
fn join<T>(pieces: &[IoSlice<'_>], write: impl FnOnce(&[u8]) -> T) -> Option<T> {
    if let [whole] = pieces {
        return Some(write(whole));
    }
    if pieces.iter().map(|piece| piece.len()).sum::<usize>() > SHORT_BYTES {
        return None;
    }
    JOINED.with_borrow_mut(|joined| {
        joined.clear();
        pieces.iter().for_each(|piece| joined.extend_from_slice(piece));
        Some(write(joined))
    })
}

/// Per-connection flags shared between the socket wrapper and the request handler.
#[derive(Default)]
pub(super) struct Hand {
    /// Whether a request is being handled. Bytes read during that time belong to its body.
    pub(super) is_busy: AtomicBool,
    /// Whether this is a peer connection. Peers are exempt from the staleness check, because their
    /// messages carry their own age.
    pub(super) is_peers: AtomicBool,
    /// Whether the request being read was queued in the socket during a process pause.
    pub(super) has_waited: AtomicBool,
}

/// Applies backpressure to one connection: delays reading its next request until a permit is
/// available or `max_wait` has elapsed.
pub(super) struct Door {
    gate: Arc<Gate>,
    pulse: Arc<Pulse>,
    felt: Felt,
    pub(super) hand: Arc<Hand>,
    /// Notifies the connection of a free permit. Set while the connection waits, as is
    /// `wait_deadline`, which is only cleared by the next read.
    room: Option<Pin<Box<OwnedNotified>>>,
    patience: Option<Pin<Box<Sleep>>>,
    max_wait: Duration,
}

impl Door {
    pub(super) fn new(gate: Arc<Gate>, pulse: Arc<Pulse>) -> Self {
        Door {
            gate,
            pulse,
            felt: Felt::new(),
            hand: Arc::default(),
            room: None,
            patience: None,
            max_wait: gate::MAX_WAIT,
        }
    }

    /// Returns `Ready` when the connection may read: it has an active request, a permit is free, or
    /// the wait has timed out.
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while !self.hand.is_busy.load(Ordering::Relaxed) && self.gate.is_full() {
            let max_wait = self.max_wait;
            let patience =
                self.patience.get_or_insert_with(|| Box::pin(tokio::time::sleep(max_wait)));
            if patience.as_mut().poll(context).is_ready() {
                break;
            }
            let gate = &self.gate;
            let room = self.room.get_or_insert_with(|| Box::pin(gate.wait()));
            ready!(room.as_mut().poll(context));
            self.room = None;
        }
        if let Some(mut room) = self.room.take() {
            // Consume any pending notification. Dropping it would wake the next waiter, which would
            // find the permit already taken.
            let _taken = room.as_mut().poll(context);
        }
        Poll::Ready(())
    }

    /// Flags the request as stale if the bytes just read were queued during a process pause. Fails
    /// if that request is already being handled.
    fn note_age(&mut self, stream: &impl Dated) -> io::Result<()> {
        if self.hand.is_peers.load(Ordering::Relaxed) || !self.felt.has_waited(&self.pulse, stream)
        {
            return Ok(());
        }
        if self.hand.is_busy.load(Ordering::Relaxed) {
            // The handler has already started on this request, so abort it by failing the read.
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the process stood still while this request came",
            ));
        }
        self.hand.has_waited.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Clears the wait deadline after a read attempt. `was_pending` is true if no data was
    /// available.
    fn note_read(&mut self, has_nothing: bool) {
        if self.patience.take().is_some() && has_nothing {
            // This connection is idle and does not need the permit, so wake the next waiter.
            self.gate.tell_of_room();
        }
    }
}

/// A client socket with optional read backpressure. Writes fail if they make no progress for
/// [`MAX_WRITE_STALL`].
pub(super) struct Impatient<S> {
    stream: S,
    door: Option<Door>,
    /// Timer that runs while a write is blocked.
    stall: Option<Pin<Box<Sleep>>>,
    max_stall: Duration,
}

impl<S> Impatient<S> {
    /// Wraps `stream` without read backpressure.
    pub(super) fn new(stream: S) -> Self {
        Impatient { stream, door: None, stall: None, max_stall: MAX_STALL }
    }

    /// Enables read backpressure through `read_gate`.
    pub(super) fn with(mut self, door: Door) -> Self {
        self.door = Some(door);
        self
    }

    /// Returns the result of a write, or a timeout error if writes have been blocked for
    /// `max_stall`.
    fn watch<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stall = None;
            return written;
        }
        let max_stall = self.max_stall;
        let stall = self.stall.get_or_insert_with(|| {
            let deadline = Instant::now() + max_stall;
            Box::pin(tokio::time::sleep_until(deadline))
        });
        ready!(stall.as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the client takes nothing of what it is sent",
        )))
    }
}

impl<S: AsyncRead + Dated + Unpin> AsyncRead for Impatient<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let Some(door) = &mut this.door else {
            return Pin::new(&mut this.stream).poll_read(context, buffer);
        };
        ready!(door.poll_open(context));
        let filled = buffer.filled().len();
        let read = Pin::new(&mut this.stream).poll_read(context, buffer);
        door.note_read(read.is_pending());
        if buffer.filled().len() > filled {
            door.note_age(&this.stream)?;
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Impatient<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.watch(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.watch(context, flushed)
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
        let written = join(bytes, |joined| stream.as_mut().poll_write(context, joined));
        let written = written.unwrap_or_else(|| stream.poll_write_vectored(context, bytes));
        self.watch(context, written)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// A test stream that always reports zero time in the socket queue.
    struct Undated(tokio::io::DuplexStream);

    impl Dated for Undated {
        fn waited_ms(&self) -> Option<u64> {
            Some(0)
        }
    }

    impl AsyncRead for Undated {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(context, buffer)
        }
    }

    #[tokio::test]
    async fn requests_stay_unread_until_there_is_room_or_patience_ends() {
        let gate = Arc::new(Gate::new(1));
        let polite = |max_wait_ms| {
            let (near, far) = tokio::io::duplex(64);
            let door = Door {
                max_wait: Duration::from_millis(max_wait_ms),
                ..Door::new(gate.clone(), Arc::new(Pulse::new()))
            };
            let hand = door.hand.clone();
            (Impatient::new(Undated(near)).with(door), far, hand)
        };
        let mut passes = Vec::new();
        while !gate.is_full() {
            passes.push(gate.enter().expect("room"));
        }
        let mut byte = [0; 1];
        let (mut near, mut far, hand) = polite(600_000);
        far.write_all(b"ab").await.expect("taken");
        let reading = tokio::spawn(async move {
            near.read_exact(&mut [0; 1]).await.expect("read");
            near
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
        // Waiters are woken in LIFO order, so this idle connection is offered the permit first.
        let (mut idle, _silent, _) = polite(600_000);
        let idling = tokio::spawn(async move { idle.read(&mut [0; 1]).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(!reading.is_finished(), "read with no room");
        drop(passes.pop());
        let mut near = reading.await.expect("it is passed on");
        passes.push(gate.enter().expect("room"));
        assert!(gate.is_full());
        // The body of an active request is read without waiting for a permit.
        hand.is_busy.store(true, Ordering::Relaxed);
        near.read_exact(&mut byte).await.expect("read");
        assert_eq!(&byte, b"b");
        // After `max_wait`, the connection reads even if no permit is free.
        let (mut near, mut far, _) = polite(20);
        far.write_all(b"c").await.expect("taken");
        near.read_exact(&mut byte).await.expect("read");
        assert_eq!(&byte, b"c");
        idling.abort();
    }

    #[test]
    fn short_answers_are_one_piece() {
        let joined = |pieces: &[&[u8]]| {
            let pieces: Vec<IoSlice> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
            join(&pieces, <[u8]>::to_vec)
        };
        let short = joined(&[b"head", b"", b"body"]);
        assert_eq!(short.as_deref(), Some(&b"headbody"[..]));
        let long = [7; SHORT_BYTES];
        assert_eq!(joined(&[&long, b""]).as_deref(), Some(&long[..]));
        assert_eq!(joined(&[b"h", &long]), None);
        assert_eq!(joined(&[&long, b"", b"t"]), None);
        // A single slice is passed through, whatever its size.
        let longer = [7; SHORT_BYTES + 1];
        assert_eq!(joined(&[&longer]).as_deref(), Some(&longer[..]));
    }

    #[tokio::test]
    async fn who_takes_nothing_is_given_up() {
        let (near, mut far) = tokio::io::duplex(64);
        let mut near = Impatient { max_stall: Duration::from_millis(20), ..Impatient::new(near) };
        // The first write fills the buffer. The second completes once the client reads.
        near.write_all(&[1; 64]).await.expect("it fits");
        let taking = tokio::spawn(async move {
            let mut taken = [0; 128];
            far.read_exact(&mut taken).await.expect("it comes");
            far
        });
        near.write_all(&[2; 64]).await.expect("it is taken");
        let far = taking.await.expect("taken");
        let error = near.write_all(&[3; 128]).await.expect_err("nobody takes it");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(far);
    }
}
