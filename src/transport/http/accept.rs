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
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinError;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{debug, info, warn};

use crate::clock::Stopwatch;
use crate::format::frame::{Decoder, FrameError};
use crate::format::{self, release};
use crate::protocol::effect::{Address, Input};
use crate::protocol::id::{ClusterId, NodeId};
use crate::protocol::message::{Introduction, Message};

use super::age::Ages;
use super::handshake::{self, HandshakeError, Offer};
use super::proof::{Connection, Trust};
use super::write::write;
use super::{DIAL_TIMEOUT_MS, RECEIPT_EVERY_MS, Shared, lock};

/// An error that terminates an inbound peer connection.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("it ends within a frame")]
    CutOff,
    #[error("this node has joined another cluster meanwhile")]
    OtherCluster,
    #[error("it was believed by a secret that is not in this node's secret_file any more")]
    OldSecret,
}

pub(super) fn accept<B>(shared: &Arc<Shared>, mut request: Request<B>) -> Response<Full<Bytes>> {
    if let Err(answer) = shared.identity.admit(&request) {
        return *answer;
    }
    match admit(shared, &mut request) {
        Ok(version) => handshake::welcome(&shared.identity, version),
        Err(error) => {
            warn!(%error, "a peer is refused");
            error.to_response()
        }
    }
}

fn admit<B>(shared: &Arc<Shared>, request: &mut Request<B>) -> Result<u32, HandshakeError> {
    let offer = handshake::read_offer(request.headers())?;
    let version = handshake::judge(&shared.identity, &shared.versions(), &offer)?;
    let permit = shared.incoming.clone().try_acquire_owned();
    let permit = permit.map_err(|_| HandshakeError::TooManyPeers)?;
    let known = request.extensions().get::<Arc<Connection>>();
    let trust = shared.identity.closure.trust(known.map(|known| &**known));
    let upgrade = hyper::upgrade::on(request);
    info!(
        node = %offer.node(), name = %offer.name, address = %offer.address, version,
        "a peer connects"
    );
    let guest = Guest::introduce(shared.clone(), &offer, permit);
    if shared.spawn(serve(guest, offer, version, trust, upgrade)) {
        Ok(version)
    } else {
        Err(HandshakeError::Closing)
    }
}

/// A peer with an open inbound connection. Its name and address stay registered until this value is
/// dropped.
struct Guest {
    shared: Arc<Shared>,
    node: NodeId,
    connection: u64,
    /// Started when this node accepted the handshake, which is before the peer reads the response.
    agreed: Stopwatch,
    _permit: OwnedSemaphorePermit,
}

impl Guest {
    fn introduce(shared: Arc<Shared>, offer: &Offer, permit: OwnedSemaphorePermit) -> Self {
        let node = offer.node();
        let connection = shared.next_connection.fetch_add(1, Ordering::Relaxed);
        let introduction = Introduction {
            node,
            name: offer.name.clone(),
            address: offer.address.clone(),
            cluster: offer.cluster,
        };
        lock(&shared.introductions).insert(node, (connection, introduction));
        let links = shared.links.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(link) = links.get(&offer.address) {
            link.meet();
        }
        drop(links);
        Guest { shared, node, connection, agreed: Stopwatch::start(), _permit: permit }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut introductions = lock(&self.shared.introductions);
        // If the peer has reconnected, the entry belongs to the newer connection and must stay.
        if introductions.get(&self.node).is_some_and(|(at, _)| *at == self.connection) {
            introductions.remove(&self.node);
        }
    }
}

async fn serve(guest: Guest, offer: Offer, version: u32, trust: Trust, upgrade: OnUpgrade) {
    let node = guest.node;
    let upgraded = tokio::select! {
        upgraded = timeout(Duration::from_millis(DIAL_TIMEOUT_MS), upgrade) => upgraded,
        () = guest.shared.closing() => return,
    };
    let upgraded = match upgraded {
        Ok(Ok(upgraded)) => upgraded,
        Ok(Err(error)) => return warn!(%node, %error, "a peer's connection was not upgraded"),
        Err(_) => return warn!(%node, "a peer's connection was not upgraded in time"),
    };
    let (reading, writing) = tokio::io::split(TokioIo::new(upgraded));
    let listener = Listener {
        shared: guest.shared.clone(),
        node,
        address: offer.address,
        cluster: offer.cluster,
        version,
        trust,
        io: reading,
        arrived: Arc::default(),
        agreed: guest.agreed,
    };
    let arrived = listener.arrived.clone();
    let mut listening = guest.shared.runtime.spawn(listener.listen());
    let receipted = tokio::select! {
        heard = &mut listening => return tell_of_end(node, heard),
        error = write_receipts(writing, &arrived) => Err(error.into()),
        () = guest.shared.closing() => Ok(()),
    };
    // Stop the reader first, so that no message is delivered after the peer is unregistered.
    listening.abort();
    match listening.await {
        Err(error) if error.is_cancelled() => tell_of_end(node, Ok(receipted)),
        heard => tell_of_end(node, heard),
    }
}

fn tell_of_end(node: NodeId, heard: Result<Result<(), ReadError>, JoinError>) {
    match heard {
        Ok(Ok(())) => debug!(%node, "a peer's connection ended"),
        Ok(Err(ReadError::Io(error))) => info!(%node, %error, "a peer's connection broke"),
        Ok(Err(error)) => warn!(%node, %error, "a peer's connection is closed"),
        Err(error) => warn!(%node, %error, "what a peer said could not be taken in"),
    }
}

/// Decodes the messages of one inbound connection and delivers them to the node.
struct Listener {
    shared: Arc<Shared>,
    node: NodeId,
    /// The peer's listen address.
    address: Address,
    /// The cluster id that the peer sent in the handshake.
    cluster: Option<ClusterId>,
    /// The negotiated wire format version.
    version: u32,
    trust: Trust,
    io: ReadHalf<TokioIo<Upgraded>>,
    /// Total bytes received on this connection.
    arrived: Arc<AtomicU64>,
    agreed: Stopwatch,
}

impl Listener {
    /// Reads and delivers messages until the connection closes.
    async fn listen(mut self) -> Result<(), ReadError> {
        let mut decoder = Decoder::new(self.version);
        let mut ages = Ages::default();
        // The peer's latest send timestamp, in milliseconds since the handshake on the peer's
        // clock.
        let mut sent_ms = None;
        let mut inputs = Vec::new();
        loop {
            let read = self.io.read_buf(decoder.buffer()).await?;
            if read == 0 {
                return if decoder.is_between_frames() { Ok(()) } else { Err(ReadError::CutOff) };
            }
            self.arrived.fetch_add(read as u64, Ordering::Relaxed);
            if let (Some(ours), Some(theirs)) = (self.shared.cluster(), self.cluster)
                && ours != theirs
            {
                return Err(ReadError::OtherCluster);
            }
            if !self.trust.holds(&self.shared.identity.closure) {
                return Err(ReadError::OldSecret);
            }
            // Messages that precede a corrupt frame are still delivered.
            let decoded = loop {
                let decoded = decoder.next_message();
                if let Some(stamped_ms) = decoder.take_sent_ms() {
                    sent_ms = Some(stamped_ms);
                    ages.age_ms(stamped_ms, self.agreed.elapsed_ms());
                }
                match decoded {
                    Ok(Some(mut message)) => {
                        if let (Some(sent_ms), Some(_)) = (sent_ms, message.time_left_ms()) {
                            message.spend(ages.age_ms(sent_ms, self.agreed.elapsed_ms()));
                        }
                        let from = self.node;
                        inputs.push(Input::Peer { from, message });
                    }
                    Ok(None) => break Ok(()),
                    Err(error) if error.ends_stream() => break Err(error),
                    Err(error) => self.answer_unread(&error),
                }
            };
            if !inputs.is_empty() {
                (self.shared.deliver)(&mut inputs);
            }
            decoded?;
        }
    }
}

impl Listener {
    /// Notifies the peer that one of its messages could not be decoded, so that its request fails
    /// immediately instead of timing out.
    fn answer_unread(&self, error: &FrameError) {
        warn!(node = %self.node, %error, "a peer's message is passed over");
        let FrameError::NotAMessage { kind, id: Some(id), .. } = error else {
            return;
        };
        // Release 0.1 cannot decode `NotUnderstood`, and never sends newer message types.
        if self.version == format::FIRST {
            return;
        }
        let ours = release(format::NEWEST);
        let message = Message::NotUnderstood {
            id: *id,
            kind: *kind,
            why: format!(
                "node {} runs kinfold {ours} and cannot read what a newer release sends; upgrade it",
                self.shared.identity.name
            ),
        };
        self.shared.post(Some(self.node), &self.address, message);
    }
}

/// Periodically acknowledges the received byte count until a write fails. A live peer always reads
/// acknowledgements, so a failed write means that the peer is dead.
async fn write_receipts(
    mut io: WriteHalf<TokioIo<Upgraded>>,
    arrived: &AtomicU64,
) -> std::io::Error {
    let mut due = interval(Duration::from_millis(RECEIPT_EVERY_MS));
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut receipted = 0;
    loop {
        due.tick().await;
        let arrived = arrived.load(Ordering::Relaxed);
        if arrived == receipted {
            continue;
        }
        let bytes = arrived.to_be_bytes();
        match write(&mut io, &bytes).await {
            Ok(()) => receipted = arrived,
            Err((_, error)) => return error,
        }
    }
}
