//! The task of an outbound link: connects to the peer, writes queued messages, and reports those
//! that it cannot write as undelivered.
//!
//! After a connection failure, the task reports all messages as undelivered for
//! [`RECONNECT_BACKOFF_MS`], or until the peer connects to this node. It then exits if the queue is
//! empty, and reconnects otherwise. Idle connections stay open.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::{debug, info, warn};

use crate::clock::Stopwatch;
use crate::format::frame::{self, FrameError};
use crate::protocol::effect::{Address, Input};
use crate::protocol::id::{ClusterId, NodeId};

use super::age::STAMP_EVERY_MS;
use super::handshake::{self, HandshakeError};
use super::link::{Letter, Link};
use super::proof::{self, AskError, ProofError, Trust};
use super::reach::reach;
use super::write::write;
use super::{BACKOFF_MS, DIAL_TIMEOUT_MS, DRAIN_MS, STALL_MS, Shared};

/// Timeout for connecting to a peer and completing the handshake.
const PATIENCE: Duration = Duration::from_millis(DIAL_TIMEOUT_MS);
/// Target size of one batched write. It covers the entire queue except in the largest bursts.
const WRITE_BYTES: usize = 1 << 20;
/// A write buffer that has grown beyond this capacity is freed after the write.
const KEEP_BYTES: usize = 2 * WRITE_BYTES;
/// A batch's message vector is freed after the write if its capacity exceeds this.
const KEEP_LETTERS: usize = 1024;
/// Maximum body size read from a handshake rejection.
const MAX_REFUSAL_BYTES: usize = 4096;
/// Holds about a minute of 8-byte acknowledgements.
const RECEIPTS_BYTES: usize = 1024;

/// An error while connecting to a peer.
#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error("no connection within {DIAL_TIMEOUT_MS} ms")]
    TimedOut,
    #[error("cannot connect: {0}")]
    Connect(#[from] std::io::Error),
    #[error("no HTTP upgrade: {0}")]
    Http(#[from] hyper::Error),
    #[error("the address cannot stand in an HTTP header")]
    BadAddress,
    #[error("refused with {status}: {detail}")]
    Refused { status: StatusCode, detail: String },
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Proof(#[from] ProofError),
}

impl From<AskError> for DialError {
    fn from(error: AskError) -> Self {
        match error {
            AskError::Http(error) => error.into(),
            AskError::Proof(error) => error.into(),
        }
    }
}

/// An outbound peer connection that has completed the handshake.
struct Connection {
    io: TokioIo<Upgraded>,
    peer: NodeId,
    /// The negotiated wire format version.
    version: u32,
    /// The cluster id that this node sent in the handshake.
    met_as: Option<ClusterId>,
    /// The cluster secrets that this node held at the time of the handshake.
    trust: Trust,
    /// Time since the handshake; `None` if the peer does not support frame timestamps.
    agreed: Option<Stopwatch>,
    /// Whether a timestamp has been written since the last stall check.
    has_stamped: bool,
    /// Total frame bytes written on this connection.
    written: u64,
    receipted: u64,
    receipts: BytesMut,
}

/// The reason for closing an outbound connection.
enum End {
    Broken,
    /// A new handshake is needed: this node joined a cluster or changed its secrets, or the cluster
    /// now requires a newer wire version than was negotiated.
    Outdated,
    Closing,
}

/// Runs a link's loop of connecting, writing and backing off. Returns on shutdown, or if the queue
/// is empty after a backoff.
pub(super) async fn run(shared: Arc<Shared>, link: Arc<Link>) {
    loop {
        let dialed = tokio::select! {
            dialed = timeout(PATIENCE, dial(&shared, link.address())) => {
                dialed.unwrap_or(Err(DialError::TimedOut))
            }
            () = shared.closing() => return give_back_all(&shared, &link),
        };
        match dialed {
            Ok(connection) => match talk(&shared, &link, connection).await {
                End::Broken => {}
                End::Outdated => continue,
                End::Closing => return give_back_all(&shared, &link),
            },
            // The peer is reachable but the handshake failed, which needs the operator's attention.
            Err(
                error @ (DialError::Refused { .. } | DialError::Handshake(_) | DialError::Proof(_)),
            ) => {
                let address = link.address();
                if shared.told.is_due(&format!("{address} {error}")) {
                    warn!(%address, %error, "a peer and this node will not talk");
                }
            }
            // Debug level is enough: the failure detector logs when it marks an unreachable node as
            // down.
            Err(error) => debug!(address = %link.address(), %error, "a peer cannot be reached"),
        }
        back_off(&shared, &link).await;
        if shared.end_if_empty(&link) {
            return;
        }
    }
}

fn give_back_all(shared: &Shared, link: &Link) {
    let mut letters = Vec::new();
    link.take(usize::MAX, &mut letters);
    for letter in letters {
        shared.give_back(letter);
    }
}

async fn back_off(shared: &Shared, link: &Link) {
    let mut over = std::pin::pin!(sleep(Duration::from_millis(BACKOFF_MS)));
    let mut met = std::pin::pin!(link.met());
    loop {
        give_back_all(shared, link);
        tokio::select! {
            // A peer that has just connected expects responses, which are queued after this
            // notification. Check it first, so that the task reconnects instead of failing those
            // responses.
            biased;
            () = &mut met => return,
            () = &mut over => return,
            () = shared.closing() => return,
            // Yield, so that messages that other tasks are about to queue are failed in the same
            // batch.
            () = link.filled() => tokio::task::yield_now().await,
        }
    }
}

async fn dial(shared: &Shared, address: &Address) -> Result<Connection, DialError> {
    let stream = reach(shared.identity.tls.as_ref(), address, PATIENCE).await?;
    let binding = stream.binding();
    let met_as = shared.cluster();
    let trust = shared.identity.closure.trust(None);
    let request = handshake::request::<Empty<Bytes>>(&shared.identity, &shared.versions(), address)
        .ok_or(DialError::BadAddress)?;
    let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async move {
        let closure = &shared.identity.closure;
        let response = proof::ask(closure, &mut sender, request, address, binding).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(refusal(response).await);
        }
        let answer =
            handshake::read_answer(&shared.identity, &shared.versions(), response.headers())?;
        Ok((answer, hyper::upgrade::on(response).await?))
    };
    let (exchanged, driven) = tokio::join!(exchange, driver.with_upgrades());
    let (answer, upgraded) = exchanged?;
    driven?;
    let agreed = answer.reads_stamps.then(Stopwatch::start);
    let peer = NodeId::of(&answer.name);
    info!(%address, %peer, name = %answer.name, version = answer.version, "connected to a peer");
    Ok(Connection {
        io: TokioIo::new(upgraded),
        peer,
        version: answer.version,
        met_as,
        trust,
        agreed,
        has_stamped: false,
        written: 0,
        receipted: 0,
        receipts: BytesMut::with_capacity(RECEIPTS_BYTES),
    })
}

async fn refusal(response: hyper::Response<Incoming>) -> DialError {
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_REFUSAL_BYTES);
    let text = match body.collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => {
            return DialError::Refused { status, detail: error.to_string() };
        }
    };
    let problem: Option<serde_json::Value> = serde_json::from_slice(&text).ok();
    let detail = problem.as_ref().and_then(|problem| problem["detail"].as_str());
    DialError::Refused {
        status,
        detail: detail.map_or_else(|| text.escape_ascii().to_string(), str::to_owned),
    }
}

async fn talk(shared: &Shared, link: &Link, mut connection: Connection) -> End {
    let end = talk_on(shared, link, &mut connection).await;
    let all_arrived = match &end {
        Ok(End::Broken) => false,
        Ok(End::Outdated | End::Closing) => connection.finish().await,
        Err(error) => {
            info!(address = %link.address(), peer = %connection.peer, %error, "a connection broke");
            false
        }
    };
    if !all_arrived {
        let peer = connection.peer;
        (shared.deliver)(&mut vec![Input::Disconnected { peer }]);
    }
    end.unwrap_or(End::Broken)
}

/// Writes queued messages until the connection fails or must be closed. Messages that were dequeued
/// but not written are reported as undelivered.
async fn talk_on(
    shared: &Shared,
    link: &Link,
    connection: &mut Connection,
) -> std::io::Result<End> {
    let mut batch = Batch::default();
    let mut closing = std::pin::pin!(shared.closing());
    let mut stall_check = interval(Duration::from_millis(STALL_MS));
    stall_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Bytes written and bytes acknowledged as of the last stall check.
    let mut last_check = (0, 0);
    let mut unstamped_checks = 0;
    loop {
        let oldest = shared.identity.oldest.load(Ordering::Relaxed);
        if connection.met_as != shared.cluster()
            || connection.version < oldest
            || connection.trust.is_outdated(&shared.identity.closure)
        {
            return Ok(End::Outdated);
        }
        if write_batch(shared, link, connection, &mut batch).await? {
            continue;
        }
        // Process acknowledgements before the stall check, which depends on them.
        tokio::select! {
            biased;
            read = connection.io.read_buf(&mut connection.receipts) => {
                if read? == 0 {
                    return Err(std::io::ErrorKind::UnexpectedEof.into());
                }
                connection.read_receipts()?;
            }
            () = link.filled() => {}
            () = &mut closing => {
                // This loop terminates: other tasks may still queue messages, but more slowly than
                // it writes them.
                while write_batch(shared, link, connection, &mut batch).await? {
                    if link.waiting().0 == 0 {
                        break;
                    }
                }
                return Ok(End::Closing);
            }
            _ = stall_check.tick() => {
                let (written, receipted) = last_check;
                if receipted < written && connection.receipted == receipted {
                    return Err(std::io::ErrorKind::TimedOut.into());
                }
                unstamped_checks = match std::mem::take(&mut connection.has_stamped) {
                    true => 0,
                    false => unstamped_checks + 1,
                };
                if unstamped_checks >= STAMP_EVERY_MS / STALL_MS {
                    connection.stamp(&mut batch.frames);
                    let stamped = write(&mut connection.io, &batch.frames).await;
                    connection.written += batch.frames.len() as u64;
                    batch.clear();
                    stamped.map_err(|(_, error)| error)?;
                }
                last_check = (connection.written, connection.receipted);
            }
        }
    }
}

/// The messages sent in one socket write. Each connection reuses a single batch's buffers.
#[derive(Default)]
struct Batch {
    letters: Vec<Letter>,
    /// The encoded frames of `messages`, concatenated.
    frames: BytesMut,
    /// The end offset of each message's frame in `frames`.
    ends: Vec<usize>,
}

impl Batch {
    fn clear(&mut self) {
        self.letters.clear();
        self.frames.clear();
        self.ends.clear();
        if self.frames.capacity() > KEEP_BYTES {
            self.frames = BytesMut::new();
        }
        if self.letters.capacity() > KEEP_LETTERS {
            self.letters = Vec::new();
            self.ends = Vec::new();
        }
    }
}

/// Writes one batch of queued messages, in a single system call if possible. Returns false if the
/// queue was empty.
async fn write_batch(
    shared: &Shared,
    link: &Link,
    connection: &mut Connection,
    batch: &mut Batch,
) -> std::io::Result<bool> {
    link.take(WRITE_BYTES, &mut batch.letters);
    if batch.letters.is_empty() {
        return Ok(false);
    }
    let peer = connection.peer;
    let is_misdirected = |letter: &mut Letter| letter.to.is_some_and(|to| to != peer);
    let mut misdirected = 0_u32;
    for letter in batch.letters.extract_if(.., is_misdirected) {
        misdirected += 1;
        shared.give_back(letter);
    }
    if misdirected > 0 {
        warn!(
            address = %link.address(), %peer, messages = misdirected,
            "another node listens where messages were to go"
        );
    }
    let mut is_stamped = false;
    let mut at = 0;
    while let Some(letter) = batch.letters.get_mut(at) {
        if let Some(posted) = &letter.posted {
            letter.message.spend(posted.elapsed_ms());
        }
        match letter.message.time_left_ms() {
            // The client's timeout has already expired.
            Some(0) => {
                shared.give_back(batch.letters.remove(at));
                continue;
            }
            Some(_) if !is_stamped => {
                connection.stamp(&mut batch.frames);
                is_stamped = true;
            }
            _ => {}
        }
        match frame::encode(&letter.message, connection.version, &mut batch.frames) {
            Ok(()) => {
                batch.ends.push(batch.frames.len());
                at += 1;
            }
            Err(error) => {
                tell_of_unsaid(link, connection, &error);
                shared.refuse(batch.letters.remove(at));
            }
        }
    }
    if let Err((written, error)) = write(&mut connection.io, &batch.frames).await {
        // The peer cannot process a partially written frame, so it is safe to report it as
        // undelivered.
        for (letter, end) in batch.letters.drain(..).zip(&batch.ends) {
            if *end > written {
                shared.give_back(letter);
            }
        }
        return Err(error);
    }
    connection.written += batch.frames.len() as u64;
    batch.clear();
    Ok(true)
}

/// Logs why a message could not be encoded, and advises an upgrade if the peer is too old.
fn tell_of_unsaid(link: &Link, connection: &Connection, error: &FrameError) {
    let (address, peer) = (link.address(), connection.peer);
    match error {
        FrameError::TooNew(_) => warn!(
            %address, %peer, version = connection.version, %error,
            "a peer of an older release cannot be told something; upgrade it"
        ),
        _ => warn!(%address, %peer, %error, "a message cannot be sent"),
    }
}

impl Connection {
    /// Appends a timestamp that applies to the following frames, if the peer supports timestamps.
    fn stamp(&mut self, frames: &mut BytesMut) {
        if let Some(agreed) = &self.agreed {
            frame::stamp(agreed.elapsed_ms() as u32, frames);
        }
        self.has_stamped = true;
    }

    fn read_receipts(&mut self) -> std::io::Result<()> {
        while let Some(receipt) = self.receipts.first_chunk() {
            let receipted = u64::from_be_bytes(*receipt);
            self.receipts.advance(size_of::<u64>());
            if receipted < self.receipted || receipted > self.written {
                return Err(std::io::ErrorKind::InvalidData.into());
            }
            self.receipted = receipted;
        }
        // Reclaims the consumed space without reallocating.
        self.receipts.reserve(RECEIPTS_BYTES);
        Ok(())
    }

    /// Shuts down the write half and drains the read half, because closing a socket with unread
    /// acknowledgements would reset it and lose data. Returns true if the peer read everything.
    async fn finish(&mut self) -> bool {
        let finishing = async {
            self.io.shutdown().await?;
            let mut rest = [0; RECEIPTS_BYTES];
            while self.io.read(&mut rest).await? > 0 {}
            std::io::Result::Ok(())
        };
        match timeout(Duration::from_millis(DRAIN_MS), finishing).await {
            Ok(Ok(())) => true,
            // With TLS, a peer that closes after reading everything causes `UnexpectedEof`.
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => true,
            Ok(Err(error)) => {
                debug!(peer = %self.peer, %error, "a connection broke while it was closed");
                false
            }
            Err(_) => false,
        }
    }
}
