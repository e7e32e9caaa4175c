//! Accepts inbound peer connections and reads their messages.
//!
//! Each connection has two tasks. The reader task wakes only for incoming bytes. The other task
//! writes acknowledgements, and stops the reader when the transport shuts down.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::{ClusterId, NodeId};
use kinfold_protocol::effect::{Address, Input};
use kinfold_protocol::format::frame::{Decoder, FrameError};
use kinfold_protocol::format::{self, release_name};
use kinfold_protocol::message::{HandshakeIdentity, Message};
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinError;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{debug, info, warn};

use super::frame_age::FrameAgeEstimator;
use super::handshake::{self, HandshakeError, HandshakeRequest};
use super::peer_auth::{AuthState, ConnectionAuth};
use super::write::write;
use super::{ACK_INTERVAL_MS, DIAL_TIMEOUT_MS, TransportState, lock};

/// An error that terminates an inbound peer connection.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("connection closed in the middle of a frame")]
    TruncatedFrame,
    #[error("this node has left the peer's cluster, or joined a different one after the handshake")]
    ClusterMismatch,
    #[error("the peer authenticated with a secret that is no longer in this node's secret_file")]
    SecretRevoked,
}

pub(super) fn accept<B>(
    shared: &Arc<TransportState>,
    mut request: Request<B>,
) -> Response<Full<Bytes>> {
    if let Err(response) = shared.identity.authenticate_peer(&request) {
        return *response;
    }
    match accept_upgrade(shared, &mut request) {
        Ok(version) => handshake::upgrade_response(&shared.identity, version),
        Err(error) => {
            warn!(%error, "rejected peer connection");
            error.to_response()
        }
    }
}

fn accept_upgrade<B>(
    shared: &Arc<TransportState>,
    request: &mut Request<B>,
) -> Result<u32, HandshakeError> {
    let handshake_request = handshake::parse_request(request.headers())?;
    let version = handshake::negotiate_version(
        &shared.identity,
        &shared.supported_versions(),
        &handshake_request,
    )?;
    let permit = shared.incoming_connection_permits.clone().try_acquire_owned();
    let permit = permit.map_err(|_| HandshakeError::TooManyPeers)?;
    let connection_auth = request.extensions().get::<Arc<ConnectionAuth>>();
    let auth_state = shared
        .identity
        .peer_auth
        .auth_state(connection_auth.map(|connection_auth| &**connection_auth));
    let upgrade = hyper::upgrade::on(request);
    info!(
        node = %handshake_request.node(), name = %handshake_request.name, address = %handshake_request.address, version,
        "accepted peer connection"
    );
    let peer = InboundPeer::register(shared.clone(), &handshake_request, permit);
    if shared.spawn(serve_peer_connection(peer, handshake_request, version, auth_state, upgrade)) {
        Ok(version)
    } else {
        Err(HandshakeError::ShuttingDown)
    }
}

/// A peer with an open inbound connection. Its name and address stay registered until this value is
/// dropped.
struct InboundPeer {
    shared: Arc<TransportState>,
    node: NodeId,
    connection_id: u64,
    /// Time since this node accepted the handshake. Compared with the peer's send timestamps to
    /// estimate message delay. Starts before the peer's timer, so the delay is not underestimated.
    since_handshake: Stopwatch,
    _permit: OwnedSemaphorePermit,
}

impl InboundPeer {
    fn register(
        shared: Arc<TransportState>,
        handshake_request: &HandshakeRequest,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        let node = handshake_request.node();
        let connection_id = shared.next_connection_id.fetch_add(1, Ordering::Relaxed);
        let peer_identity = HandshakeIdentity {
            node,
            name: handshake_request.name.clone(),
            address: handshake_request.address.clone(),
            cluster: handshake_request.cluster,
        };
        lock(&shared.connected_peers).insert(node, (connection_id, peer_identity));
        let links = shared.links.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(link) = links.get(&handshake_request.address) {
            link.notify_peer_connected();
        }
        drop(links);
        InboundPeer {
            shared,
            node,
            connection_id,
            since_handshake: Stopwatch::start(),
            _permit: permit,
        }
    }
}

impl Drop for InboundPeer {
    fn drop(&mut self) {
        let mut connected_peers = lock(&self.shared.connected_peers);
        // Unregister the peer only if the entry belongs to this connection. If the peer has
        // reconnected, the entry belongs to the new connection.
        if connected_peers
            .get(&self.node)
            .is_some_and(|(connection_id, _)| *connection_id == self.connection_id)
        {
            connected_peers.remove(&self.node);
        }
    }
}

async fn serve_peer_connection(
    peer: InboundPeer,
    handshake_request: HandshakeRequest,
    wire_version: u32,
    auth_state: AuthState,
    upgrade: OnUpgrade,
) {
    let node = peer.node;
    let upgraded = tokio::select! {
        biased;
        upgraded = timeout(Duration::from_millis(DIAL_TIMEOUT_MS), upgrade) => upgraded,
        () = peer.shared.wait_for_close() => return,
    };
    let upgraded = match upgraded {
        Ok(Ok(upgraded)) => upgraded,
        Ok(Err(error)) => return warn!(%node, %error, "peer connection upgrade failed"),
        Err(_) => return warn!(%node, "peer connection upgrade timed out"),
    };
    let (read_half, write_half) = tokio::io::split(TokioIo::new(upgraded));
    let reader = MessageReader {
        shared: peer.shared.clone(),
        node,
        address: handshake_request.address,
        peer_cluster: handshake_request.cluster,
        wire_version,
        auth_state,
        read_half,
        received_bytes: Arc::default(),
        since_handshake: peer.since_handshake,
    };
    let received_bytes = reader.received_bytes.clone();
    let mut reader_task = peer.shared.runtime.spawn(reader.run());
    let ack_result = tokio::select! {
        biased;
        read_result = &mut reader_task => return log_disconnect(node, read_result),
        error = write_acks(write_half, &received_bytes) => Err(error.into()),
        () = peer.shared.wait_for_close() => Ok(()),
    };
    // Stop the reader first, so that no message is delivered after the peer is unregistered.
    reader_task.abort();
    match reader_task.await {
        Err(error) if error.is_cancelled() => log_disconnect(node, Ok(ack_result)),
        read_result => log_disconnect(node, read_result),
    }
}

fn log_disconnect(node: NodeId, read_result: Result<Result<(), ReadError>, JoinError>) {
    match read_result {
        Ok(Ok(())) => debug!(%node, "inbound peer connection closed"),
        Ok(Err(ReadError::Io(error))) => info!(%node, %error, "inbound peer connection failed"),
        Ok(Err(error)) => warn!(%node, %error, "closing inbound peer connection"),
        Err(error) => warn!(%node, %error, "reader task of a peer connection failed"),
    }
}

/// Decodes the messages of one inbound connection and delivers them to the node.
struct MessageReader {
    shared: Arc<TransportState>,
    node: NodeId,
    /// The peer's listen address.
    address: Address,
    /// The cluster id that the peer sent in the handshake.
    peer_cluster: Option<ClusterId>,
    /// The negotiated wire format version.
    wire_version: u32,
    auth_state: AuthState,
    read_half: ReadHalf<TokioIo<Upgraded>>,
    /// Total bytes received on this connection.
    received_bytes: Arc<AtomicU64>,
    since_handshake: Stopwatch,
}

impl MessageReader {
    /// Reads and delivers messages until the connection closes.
    async fn run(mut self) -> Result<(), ReadError> {
        let mut decoder = Decoder::new(self.wire_version);
        let mut age_estimator = FrameAgeEstimator::default();
        // The peer's latest send timestamp, in milliseconds since the handshake on the peer's
        // clock.
        let mut sent_ms = None;
        let mut inputs = Vec::new();
        loop {
            let bytes_read = self.read_half.read_buf(decoder.buffer()).await?;
            if bytes_read == 0 {
                return if decoder.is_between_frames() {
                    Ok(())
                } else {
                    Err(ReadError::TruncatedFrame)
                };
            }
            self.received_bytes.fetch_add(bytes_read as u64, Ordering::Relaxed);
            let is_other_cluster =
                |peer_cluster| self.shared.cluster().is_some_and(|local| local != peer_cluster);
            if self.peer_cluster.is_some_and(is_other_cluster) {
                return Err(ReadError::ClusterMismatch);
            }
            if !self.auth_state.is_valid(&self.shared.identity.peer_auth) {
                return Err(ReadError::SecretRevoked);
            }
            // Messages that precede a corrupt frame are still delivered.
            let decode_result = loop {
                let decode_result = decoder.next_message();
                if let Some(timestamp_ms) = decoder.take_sent_ms() {
                    sent_ms = Some(timestamp_ms);
                    age_estimator.age_ms(timestamp_ms, self.since_handshake.elapsed_ms());
                }
                match decode_result {
                    Ok(Some(mut message)) => {
                        if let (Some(sent_ms), Some(_)) = (sent_ms, message.remaining_timeout_ms())
                        {
                            message.deduct_elapsed(
                                age_estimator.age_ms(sent_ms, self.since_handshake.elapsed_ms()),
                            );
                        }
                        let from = self.node;
                        inputs.push(Input::Peer { from, message });
                    }
                    Ok(None) => break Ok(()),
                    Err(error) if error.ends_stream() => break Err(error),
                    Err(error) => self.send_unsupported_message(&error),
                }
            };
            if !inputs.is_empty() {
                (self.shared.deliver_inputs)(&mut inputs);
            }
            decode_result?;
        }
    }
}

impl MessageReader {
    /// Notifies the peer that one of its messages could not be decoded, so that its request fails
    /// immediately instead of timing out.
    fn send_unsupported_message(&self, error: &FrameError) {
        warn!(node = %self.node, %error, "skipping a peer message that cannot be decoded");
        let FrameError::UndecodableMessage { kind, id: Some(id), .. } = error else {
            return;
        };
        let local_release = release_name(format::NEWEST);
        let message = Message::UnsupportedMessage {
            id: *id,
            kind: *kind,
            reason: format!(
                "node {} runs kinfold {local_release} and cannot read what a newer release sends; upgrade it",
                self.shared.identity.name
            ),
        };
        self.shared.enqueue(Some(self.node), &self.address, message);
    }
}

/// Periodically acknowledges the received byte count until a write fails. A live peer always reads
/// acknowledgements, so a failed write means that the peer is dead.
async fn write_acks(
    mut write_half: WriteHalf<TokioIo<Upgraded>>,
    received_bytes: &AtomicU64,
) -> std::io::Error {
    let mut ticker = interval(Duration::from_millis(ACK_INTERVAL_MS));
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut acked_bytes = 0;
    loop {
        ticker.tick().await;
        let received_bytes = received_bytes.load(Ordering::Relaxed);
        if received_bytes == acked_bytes {
            continue;
        }
        let bytes = received_bytes.to_be_bytes();
        match write(&mut write_half, &bytes).await {
            Ok(()) => acked_bytes = received_bytes,
            Err((_, error)) => return error,
        }
    }
}
