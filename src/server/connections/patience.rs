//! The stream of one client's connection, and how long the client is given.
//!
//! Promises: nothing of a next request is read while the gate has no room, for [`gate::MAX_WAIT`]
//! at most; a client that takes nothing of its answer for [`MAX_STALL`] gets an error of the
//! stream, which ends its connection; requests that waited while the process [stood
//! still](super::pulse) are told from those that came since.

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

/// How long a client may take nothing of what it is sent. Answers that the system's buffers hold do
/// not count, so that a client at the far end of a slow line is not affected.
pub const MAX_STALL: Duration = Duration::from_secs(20);

/// Up to which length an answer is handed to the system in one piece: copying that much costs less
/// than having the system handle two pieces.
const SHORT_BYTES: usize = 2048;

thread_local! {
    /// The buffer in which the pieces of a short answer are joined.
    static JOINED: RefCell<Vec<u8>> = RefCell::new(Vec::with_capacity(SHORT_BYTES));
}

/// Joins the pieces and calls `write` with them, unless they are longer than a short answer.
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

/// The state of a connection.
#[derive(Default)]
pub(super) struct Hand {
    /// Whether a request is being answered: bytes that are read then belong to it.
    pub(super) is_busy: AtomicBool,
    /// Whether the connection is a peer's. Peers say themselves how old their messages are.
    pub(super) is_peers: AtomicBool,
    /// Whether the request that is being read waited while the process stood still.
    pub(super) has_waited: AtomicBool,
}

/// Where a connection waits before it reads its next request: until there is room, or until it has
/// waited for long enough.
pub(super) struct Door {
    gate: Arc<Gate>,
    pulse: Arc<Pulse>,
    felt: Felt,
    pub(super) hand: Arc<Hand>,
    /// Both are set while the connection waits for room: the notice of room, and the end of its
    /// patience, which lasts until something was read.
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

    /// Ready when the next bytes may be read.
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
            // A notice of room that is dropped unread would go to the next connection that waits,
            // which would find the room taken.
            let _taken = room.as_mut().poll(context);
        }
        Poll::Ready(())
    }

    /// Called after a read: notes whether the bytes waited while the process stood still.
    fn note_age(&mut self, stream: &impl Dated) -> io::Result<()> {
        if self.hand.is_peers.load(Ordering::Relaxed) || !self.felt.has_waited(&self.pulse, stream)
        {
            return Ok(());
        }
        if self.hand.is_busy.load(Ordering::Relaxed) {
            // These bytes are the rest of a request that was begun.
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the process stood still while this request came",
            ));
        }
        self.hand.has_waited.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Called after the door let the connection read. `has_nothing` says that nothing was there.
    fn note_read(&mut self, has_nothing: bool) {
        if self.patience.take().is_some() && has_nothing {
            // The connection does not need the room, so the next one gets it.
            self.gate.tell_of_room();
        }
    }
}

/// A connection that reads when its door is open, if it has one, and fails when nothing can be
/// written for [`MAX_STALL`].
pub(super) struct Impatient<S> {
    stream: S,
    door: Option<Door>,
    /// Runs while a write waits.
    stall: Option<Pin<Box<Sleep>>>,
    max_stall: Duration,
}

impl<S> Impatient<S> {
    /// A connection without a door.
    pub(super) fn new(stream: S) -> Self {
        Impatient { stream, door: None, stall: None, max_stall: MAX_STALL }
    }

    /// Has the connection wait at this door.
    pub(super) fn with(mut self, door: Door) -> Self {
        self.door = Some(door);
        self
    }

    /// Passes on the result of a write, unless the write has waited for too long.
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

    /// A connection whose bytes never waited.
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
        // The connection that has nothing to ask came last, so the room is offered to it first.
        let (mut idle, _silent, _) = polite(600_000);
        let idling = tokio::spawn(async move { idle.read(&mut [0; 1]).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(!reading.is_finished(), "read with no room");
        drop(passes.pop());
        let mut near = reading.await.expect("it is passed on");
        passes.push(gate.enter().expect("room"));
        assert!(gate.is_full());
        // Bytes that belong to a request in hand are read at once.
        hand.is_busy.store(true, Ordering::Relaxed);
        near.read_exact(&mut byte).await.expect("read");
        assert_eq!(&byte, b"b");
        // No connection waits forever.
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
        // A single piece needs no joining.
        let longer = [7; SHORT_BYTES + 1];
        assert_eq!(joined(&[&longer]).as_deref(), Some(&longer[..]));
    }

    #[tokio::test]
    async fn who_takes_nothing_is_given_up() {
        let (near, mut far) = tokio::io::duplex(64);
        let mut near = Impatient { max_stall: Duration::from_millis(20), ..Impatient::new(near) };
        // The buffer takes what fits, and the rest once the reader takes some.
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
