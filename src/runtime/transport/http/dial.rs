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
use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::{ClusterId, NodeId};
use kinfold_protocol::effect::{Address, Input};
use kinfold_protocol::format::frame::{self, FrameError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::{debug, info, warn};

use super::connector::connect_to_peer;
use super::frame_age::TIMESTAMP_INTERVAL_MS;
use super::handshake::{self, HandshakeError};
use super::link::{Link, QueuedMessage};
use super::peer_auth::{self, AuthState, PeerAuthError, PeerRequestError};
use super::write::write;
use super::{
    DIAL_TIMEOUT_MS, DRAIN_TIMEOUT_MS, RECONNECT_BACKOFF_MS, STALL_TIMEOUT_MS, TransportState,
};

/// Timeout for connecting to a peer and completing the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(DIAL_TIMEOUT_MS);
/// Target size of one batched socket write. Large enough to drain the entire send queue, except in
/// the largest bursts.
const WRITE_BATCH_BYTES: usize = 1 << 20;
/// A write buffer that has grown beyond this capacity is freed after the write.
const MAX_RETAINED_BUFFER_BYTES: usize = 2 * WRITE_BATCH_BYTES;
/// Maximum capacity, in messages, that a write batch's vector keeps between writes. A larger vector
/// is freed.
const MAX_RETAINED_MESSAGE_SLOTS: usize = 1024;
/// Maximum body size read from a handshake rejection.
const MAX_REJECTION_BYTES: usize = 4096;
/// Size of the read buffer for the 8-byte messages with which a peer acknowledges received bytes.
/// Holds about a minute's worth.
const ACK_BUFFER_BYTES: usize = 1024;

/// An error while connecting to a peer.
#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error("no connection within {DIAL_TIMEOUT_MS} ms")]
    TimedOut,
    #[error("cannot connect: {0}")]
    Connect(#[from] std::io::Error),
    #[error("no HTTP upgrade: {0}")]
    Http(#[from] hyper::Error),
    #[error("the address is not a valid HTTP header value")]
    BadAddress,
    #[error("rejected with {status}: {detail}")]
    Rejected { status: StatusCode, detail: String },
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Proof(#[from] PeerAuthError),
}

impl From<PeerRequestError> for DialError {
    fn from(error: PeerRequestError) -> Self {
        match error {
            PeerRequestError::Http(error) => error.into(),
            PeerRequestError::Proof(error) => error.into(),
        }
    }
}

/// An outbound peer connection that has completed the handshake.
struct Connection {
    io: TokioIo<Upgraded>,
    peer: NodeId,
    /// The negotiated wire format version.
    wire_version: u32,
    is_plaintext: bool,
    /// The cluster id that this node sent in the handshake.
    cluster_at_handshake: Option<ClusterId>,
    /// The cluster secrets that this node held at the time of the handshake.
    auth_state: AuthState,
    /// Time since the handshake.
    since_handshake: Stopwatch,
    /// Whether a send timestamp has been written since the last periodic check for a stalled
    /// connection.
    has_sent_timestamp: bool,
    /// Total frame bytes written on this connection.
    written_bytes: u64,
    acked_bytes: u64,
    ack_buffer: BytesMut,
}

/// The reason for closing an outbound connection.
enum CloseReason {
    Broken,
    /// A new handshake is needed: this node joined a cluster or changed its secrets, or the cluster
    /// now requires TLS, or a newer wire version than was negotiated.
    StaleHandshake,
    Shutdown,
}

/// Runs the outbound connection to one peer: connects, writes queued messages, and backs off after
/// a failure. Returns on shutdown, or if the send queue is empty after a backoff.
pub(super) async fn run(shared: Arc<TransportState>, link: Arc<Link>) {
    loop {
        let dial_result = tokio::select! {
            biased;
            dial_result = timeout(HANDSHAKE_TIMEOUT, dial(&shared, link.address())) => {
                dial_result.unwrap_or(Err(DialError::TimedOut))
            }
            () = shared.wait_for_close() => return report_all_undelivered(&shared, &link),
        };
        match dial_result {
            Ok(connection) => match run_connection(&shared, &link, connection).await {
                CloseReason::Broken => {}
                CloseReason::StaleHandshake => continue,
                CloseReason::Shutdown => return report_all_undelivered(&shared, &link),
            },
            // Log a warning: a failed handshake with a reachable peer needs the operator's
            // attention.
            Err(
                error
                @ (DialError::Rejected { .. } | DialError::Handshake(_) | DialError::Proof(_)),
            ) => {
                let address = link.address();
                warn!(%address, %error, "handshake with peer failed");
            }
            // Debug level is enough: the failure detector logs when it marks an unreachable node as
            // down.
            Err(error) => debug!(address = %link.address(), %error, "peer is unreachable"),
        }
        back_off(&shared, &link).await;
        if shared.remove_link_if_idle(&link) {
            return;
        }
    }
}

fn report_all_undelivered(shared: &TransportState, link: &Link) {
    let mut messages = Vec::new();
    link.dequeue_batch(usize::MAX, &mut messages);
    for queued_message in messages {
        shared.report_undelivered(queued_message);
    }
}

async fn back_off(shared: &TransportState, link: &Link) {
    let mut backoff_timer = std::pin::pin!(sleep(Duration::from_millis(RECONNECT_BACKOFF_MS)));
    let mut peer_connected = std::pin::pin!(link.wait_for_peer());
    loop {
        report_all_undelivered(shared, link);
        tokio::select! {
            // Check first whether the peer has connected to this node. If so, end the backoff and
            // reconnect, so that responses to the peer are sent instead of reported as undelivered.
            biased;
            () = &mut peer_connected => return,
            () = &mut backoff_timer => return,
            () = shared.wait_for_close() => return,
            // Yield to let other tasks queue more messages, which are then reported as undelivered
            // in one batch.
            () = link.wait_for_message() => tokio::task::yield_now().await,
        }
    }
}

async fn dial(shared: &TransportState, address: &Address) -> Result<Connection, DialError> {
    let stream = connect_to_peer(shared.identity.tls.as_ref(), address, HANDSHAKE_TIMEOUT).await?;
    let channel_binding = stream.channel_binding();
    let cluster_at_handshake = shared.cluster();
    let auth_state = shared.identity.peer_auth.auth_state(None);
    let request = handshake::build_request::<Empty<Bytes>>(
        &shared.identity,
        &shared.supported_versions(),
        address,
    )
    .ok_or(DialError::BadAddress)?;
    let (mut sender, connection_driver) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let upgrade = async move {
        let auth = &shared.identity.peer_auth;
        let response =
            peer_auth::send_authenticated(auth, &mut sender, request, address, channel_binding)
                .await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(read_rejection(response).await);
        }
        let peer_info = handshake::parse_response(
            &shared.identity,
            &shared.supported_versions(),
            response.headers(),
        )?;
        Ok((peer_info, hyper::upgrade::on(response).await?))
    };
    let (upgrade_result, driver_result) = tokio::join!(upgrade, connection_driver.with_upgrades());
    let (peer_info, upgraded_connection) = upgrade_result?;
    driver_result?;
    let since_handshake = Stopwatch::start();
    let peer = NodeId::from_name(&peer_info.name);
    info!(%address, %peer, name = %peer_info.name, version = peer_info.wire_version, "connected to a peer");
    Ok(Connection {
        io: TokioIo::new(upgraded_connection),
        peer,
        wire_version: peer_info.wire_version,
        is_plaintext: channel_binding.is_none(),
        cluster_at_handshake,
        auth_state,
        since_handshake,
        has_sent_timestamp: false,
        written_bytes: 0,
        acked_bytes: 0,
        ack_buffer: BytesMut::with_capacity(ACK_BUFFER_BYTES),
    })
}

async fn read_rejection(response: hyper::Response<Incoming>) -> DialError {
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_REJECTION_BYTES);
    let body_bytes = match body.collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => {
            return DialError::Rejected { status, detail: error.to_string() };
        }
    };
    let problem: Option<serde_json::Value> = serde_json::from_slice(&body_bytes).ok();
    let detail = problem.as_ref().and_then(|problem| problem["detail"].as_str());
    DialError::Rejected {
        status,
        detail: detail.map_or_else(|| body_bytes.escape_ascii().to_string(), str::to_owned),
    }
}

async fn run_connection(
    shared: &TransportState,
    link: &Link,
    mut connection: Connection,
) -> CloseReason {
    let close_reason = write_loop(shared, link, &mut connection).await;
    let all_delivered = match &close_reason {
        Ok(CloseReason::Broken) => false,
        Ok(CloseReason::StaleHandshake | CloseReason::Shutdown) => {
            connection.close_gracefully().await
        }
        Err(error) => {
            info!(address = %link.address(), peer = %connection.peer, %error, "outbound peer connection failed");
            false
        }
    };
    if !all_delivered {
        let peer = connection.peer;
        (shared.deliver_inputs)(&mut vec![Input::Disconnected { peer }]);
    }
    close_reason.unwrap_or(CloseReason::Broken)
}

/// Writes queued messages until the connection fails or must be closed. Messages that were dequeued
/// but not written are reported as undelivered.
async fn write_loop(
    shared: &TransportState,
    link: &Link,
    connection: &mut Connection,
) -> std::io::Result<CloseReason> {
    let mut batch = WriteBatch::default();
    let mut shutdown_signal = std::pin::pin!(shared.wait_for_close());
    let mut stall_check = interval(Duration::from_millis(STALL_TIMEOUT_MS));
    stall_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The bytes written to the peer, and the bytes it had acknowledged, at the previous check for a
    // stalled connection.
    let mut last_check = (0, 0);
    let mut checks_without_timestamp = 0;
    loop {
        let min_version = shared.identity.min_format_version.load(Ordering::Relaxed);
        if connection.cluster_at_handshake != shared.cluster()
            || connection.wire_version < min_version
            || connection.is_plaintext && !shared.identity.allows_plaintext()
            || connection.auth_state.is_outdated(&shared.identity.peer_auth)
        {
            return Ok(CloseReason::StaleHandshake);
        }
        if write_batch(shared, link, connection, &mut batch).await? {
            continue;
        }
        // Process incoming acknowledgements first, so that the stall check sees the latest
        // acknowledged byte count.
        tokio::select! {
            biased;
            read = connection.io.read_buf(&mut connection.ack_buffer) => {
                if read? == 0 {
                    return Err(std::io::ErrorKind::UnexpectedEof.into());
                }
                connection.process_acks()?;
            }
            () = link.wait_for_message() => {}
            () = &mut shutdown_signal => {
                // Flush the send queue before closing. The loop terminates, because other tasks
                // queue messages more slowly than the loop writes them.
                while write_batch(shared, link, connection, &mut batch).await? {
                    if link.queue_size().0 == 0 {
                        break;
                    }
                }
                return Ok(CloseReason::Shutdown);
            }
            _ = stall_check.tick() => {
                let (written_bytes, acked_bytes) = last_check;
                if acked_bytes < written_bytes && connection.acked_bytes == acked_bytes {
                    return Err(std::io::ErrorKind::TimedOut.into());
                }
                checks_without_timestamp = if std::mem::take(&mut connection.has_sent_timestamp) {
                    0
                } else {
                    checks_without_timestamp + 1
                };
                if checks_without_timestamp >= TIMESTAMP_INTERVAL_MS / STALL_TIMEOUT_MS {
                    connection.append_timestamp(&mut batch.frames);
                    let write_result = write(&mut connection.io, &batch.frames).await;
                    connection.written_bytes += batch.frames.len() as u64;
                    batch.clear();
                    write_result.map_err(|(_, error)| error)?;
                }
                last_check = (connection.written_bytes, connection.acked_bytes);
            }
        }
    }
}

/// The messages sent in one socket write. Each connection reuses a single batch's buffers.
#[derive(Default)]
struct WriteBatch {
    messages: Vec<QueuedMessage>,
    /// The encoded frames of `messages`, concatenated.
    frames: BytesMut,
    /// The end offset of each message's frame in `frames`.
    frame_end_offsets: Vec<usize>,
}

impl WriteBatch {
    fn clear(&mut self) {
        self.messages.clear();
        self.frames.clear();
        self.frame_end_offsets.clear();
        if self.frames.capacity() > MAX_RETAINED_BUFFER_BYTES {
            self.frames = BytesMut::new();
        }
        if self.messages.capacity() > MAX_RETAINED_MESSAGE_SLOTS {
            self.messages = Vec::new();
            self.frame_end_offsets = Vec::new();
        }
    }
}

/// Writes one batch of queued messages, in a single system call if possible. Returns false if the
/// queue was empty.
async fn write_batch(
    shared: &TransportState,
    link: &Link,
    connection: &mut Connection,
    batch: &mut WriteBatch,
) -> std::io::Result<bool> {
    link.dequeue_batch(WRITE_BATCH_BYTES, &mut batch.messages);
    if batch.messages.is_empty() {
        return Ok(false);
    }
    let peer = connection.peer;
    let is_misdirected =
        |queued_message: &mut QueuedMessage| queued_message.to.is_some_and(|to| to != peer);
    let mut misdirected_count = 0_u32;
    for queued_message in batch.messages.extract_if(.., is_misdirected) {
        misdirected_count += 1;
        shared.report_undelivered(queued_message);
    }
    if misdirected_count > 0 {
        warn!(
            address = %link.address(), %peer, messages = misdirected_count,
            "messages not delivered: a different node is listening at the recipient's address"
        );
    }
    let mut has_timestamp = false;
    let mut index = 0;
    while let Some(queued_message) = batch.messages.get_mut(index) {
        if let Some(queue_timer) = &queued_message.queue_timer {
            queued_message.message.deduct_elapsed(queue_timer.elapsed_ms());
        }
        match queued_message.message.remaining_timeout_ms() {
            // Report the message as undelivered instead of sending it: the client's timeout has
            // already expired.
            Some(0) => {
                shared.report_undelivered(batch.messages.remove(index));
                continue;
            }
            Some(_) if !has_timestamp => {
                connection.append_timestamp(&mut batch.frames);
                has_timestamp = true;
            }
            _ => {}
        }
        match frame::encode(&queued_message.message, connection.wire_version, &mut batch.frames) {
            Ok(()) => {
                batch.frame_end_offsets.push(batch.frames.len());
                index += 1;
            }
            Err(error) => {
                log_encode_error(link, connection, &error);
                shared.reject(batch.messages.remove(index));
            }
        }
    }
    if let Err((written_bytes, error)) = write(&mut connection.io, &batch.frames).await {
        // Report every message whose frame was not fully written as undelivered. This is safe,
        // because the peer cannot process a partial frame.
        for (queued_message, frame_end_offset) in
            batch.messages.drain(..).zip(&batch.frame_end_offsets)
        {
            if *frame_end_offset > written_bytes {
                shared.report_undelivered(queued_message);
            }
        }
        return Err(error);
    }
    connection.written_bytes += batch.frames.len() as u64;
    batch.clear();
    Ok(true)
}

/// Logs why a message could not be encoded, and advises an upgrade if the peer is too old.
fn log_encode_error(link: &Link, connection: &Connection, error: &FrameError) {
    let (address, peer) = (link.address(), connection.peer);
    match error {
        FrameError::TooNew(_) => warn!(
            %address, %peer, version = connection.wire_version, %error,
            "peer's release does not support this message; upgrade the peer"
        ),
        _ => warn!(%address, %peer, %error, "failed to encode peer message"),
    }
}

impl Connection {
    /// Appends a timestamp that applies to the following frames, if the peer supports timestamps.
    fn append_timestamp(&mut self, frames: &mut BytesMut) {
        frame::encode_timestamp(self.since_handshake.elapsed_ms() as u32, frames);
        self.has_sent_timestamp = true;
    }

    fn process_acks(&mut self) -> std::io::Result<()> {
        while let Some(ack) = self.ack_buffer.first_chunk() {
            let acked_bytes = u64::from_be_bytes(*ack);
            self.ack_buffer.advance(size_of::<u64>());
            if acked_bytes < self.acked_bytes || acked_bytes > self.written_bytes {
                return Err(std::io::ErrorKind::InvalidData.into());
            }
            self.acked_bytes = acked_bytes;
        }
        // Reclaim the buffer space of the processed acknowledgements, without reallocating.
        self.ack_buffer.reserve(ACK_BUFFER_BYTES);
        Ok(())
    }

    /// Closes the connection without losing sent data: shuts down the write half, then reads until
    /// EOF, because closing a socket with unread input would reset the connection. Returns true if
    /// the peer read everything.
    async fn close_gracefully(&mut self) -> bool {
        let drain = async {
            self.io.shutdown().await?;
            let mut scratch = [0; ACK_BUFFER_BYTES];
            while self.io.read(&mut scratch).await? > 0 {}
            std::io::Result::Ok(())
        };
        match timeout(Duration::from_millis(DRAIN_TIMEOUT_MS), drain).await {
            Ok(Ok(())) => true,
            // With TLS, a peer that closes after reading everything causes `UnexpectedEof`.
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => true,
            Ok(Err(error)) => {
                debug!(peer = %self.peer, %error, "peer connection failed during shutdown");
                false
            }
            Err(_) => false,
        }
    }
}
