//! Peers prove to each other that they hold the cluster's secret, before they say anything else.
//!
//! ```text
//! dialling                                 accepting
//! GET …, Kinfold-Nonce: D ───────────────▶
//!          ◀──────── 401, Kinfold-Nonce: A, Kinfold-Proof: one for each of its secrets
//! the same, Kinfold-Proof: with one that both hold ──▶
//!          ◀──────────────────────────── what the request is answered
//! ```
//!
//! A proof is an HMAC over the role, both nonces, both names and clusters, the format version and,
//! under TLS, the value that identifies the session. So a proof cannot be sent back, sent again, or
//! passed on to another session. Promises: in mode `enforce` a peer without a proof is told nothing
//! but this, and nothing is taken from it; in mode `warn` peers without a proof are counted. Not
//! promised without TLS: that the peer that proved the secret is the one that speaks afterwards.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use data_encoding::HEXLOWER;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::header::{HeaderMap, HeaderName, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Request, Response, StatusCode};
use kinfold_net::Binding;
use tracing::warn;

use crate::clock::Dice;
use crate::protocol::access::Mode;
use crate::secret::{MAX_LINES, Secrets, Shared};

use super::handshake::{CLUSTER, NODE, VERSION, problem};
use super::repeated::Repeated;

const NONCE: HeaderName = HeaderName::from_static("kinfold-nonce");
const PROOF: HeaderName = HeaderName::from_static("kinfold-proof");
/// Sent instead of a proof by a peer that has no secret in common.
const NONE: &str = "none";
/// How much is read of the answer that asks for a proof.
const MAX_CHALLENGE_BYTES: usize = 4096;

type Nonce = [u8; 16];

/// How peers are treated: what this node proves, and what happens to peers that prove nothing.
/// Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Closure {
    pub mode: Mode,
    /// None in mode `off`.
    pub secrets: Option<Shared>,
    unproven: Arc<AtomicU64>,
    told: Arc<Repeated>,
}

/// What is known of one connection from one request to the next.
#[derive(Debug, Default)]
pub struct Connection {
    /// The value that identifies its TLS session.
    binding: Option<Binding>,
    /// The nonce that this node last sent, and how it introduced itself then: a proof counts once,
    /// and the node may have joined a cluster since.
    asked: Mutex<Option<(Nonce, HeaderMap)>>,
    /// The secrets that the peer proved to hold.
    proven: Mutex<Option<Secrets>>,
}

impl Connection {
    /// A new connection; `binding` identifies its TLS session.
    pub fn new(binding: Option<Binding>) -> Self {
        Connection { binding, asked: Mutex::default(), proven: Mutex::default() }
    }
}

/// Why this node refuses to talk to a peer.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProofError {
    #[error(
        "{who} does not prove that it holds the cluster's secret: give its config the same \
         secret_file under [access]"
    )]
    Unproven { who: String },
    #[error(
        "{who} holds another secret than this node: copy the secret_file of one node to the other; \
         `kinfold cluster status` shows which differ"
    )]
    OtherSecret { who: String },
}

impl ProofError {
    fn to_response(&self) -> Response<Full<Bytes>> {
        let code = match self {
            ProofError::Unproven { .. } => "unproven_peer",
            ProofError::OtherSecret { .. } => "other_secret",
        };
        problem(StatusCode::UNAUTHORIZED, code, &self.to_string())
    }
}

fn random_nonce() -> Nonce {
    Dice::from_system().bytes()
}

fn header(headers: &HeaderMap, name: impl hyper::header::AsHeaderName) -> &[u8] {
    headers.get(name).map_or(b"", HeaderValue::as_bytes)
}

fn nonce_in(headers: &HeaderMap) -> Option<Nonce> {
    let decoded = HEXLOWER.decode(header(headers, NONCE)).ok()?;
    decoded.try_into().ok()
}

fn hex(bytes: &[u8]) -> HeaderValue {
    HeaderValue::from_str(&HEXLOWER.encode(bytes)).expect("hex is ASCII")
}

/// What both sides know once the accepting side has answered for the first time.
struct Meeting<'a> {
    /// The headers of the dialling side's request.
    dialling: &'a HeaderMap,
    /// The headers of the accepting side's answer.
    accepting: &'a HeaderMap,
    nonces: [Nonce; 2],
    binding: Option<Binding>,
}

impl Meeting<'_> {
    fn proven<T>(&self, role: &[u8], with: impl FnOnce(&[&[u8]]) -> T) -> T {
        let binding = self.binding.as_ref().map_or(&b""[..], |binding| binding);
        with(&[
            b"kinfold peer",
            role,
            &self.nonces[0],
            &self.nonces[1],
            header(self.dialling, NODE),
            header(self.accepting, NODE),
            header(self.dialling, CLUSTER),
            header(self.accepting, CLUSTER),
            header(self.accepting, VERSION),
            binding,
        ])
    }
}

const DIALLING: &[u8] = b"dialling";
const ACCEPTING: &[u8] = b"accepting";

/// What a peer proved when it connected, and which secrets this node had then.
#[derive(Clone, Debug, Default)]
pub(super) struct Trust {
    known: Option<Arc<Secrets>>,
    proven: Option<Secrets>,
}

impl Trust {
    /// Whether this node's secrets have changed since.
    pub fn is_outdated(&self, closure: &Closure) -> bool {
        match (&self.known, closure.secrets.as_ref()) {
            (Some(known), Some(secrets)) => !Arc::ptr_eq(known, &secrets.get()),
            _ => false,
        }
    }

    /// Whether the peer's proof is still good.
    pub fn holds(&mut self, closure: &Closure) -> bool {
        let (true, Some(secrets)) = (self.is_outdated(closure), &closure.secrets) else {
            return true;
        };
        let now = secrets.get();
        let proven = self.proven.as_ref();
        let holds = closure.mode != Mode::Enforce || proven.is_none_or(|proven| now.hold(proven));
        self.known = Some(now);
        holds
    }
}

impl Closure {
    /// The trust in a peer that connects at this moment, over a connection on which it may have
    /// proved a secret.
    pub(super) fn trust(&self, connection: Option<&Connection>) -> Trust {
        let proven = connection.map(|known| known.proven.lock());
        let proven = proven.map(|proven| proven.unwrap_or_else(PoisonError::into_inner).clone());
        Trust { known: self.secrets.as_ref().map(Shared::get), proven: proven.flatten() }
    }

    /// Treats peers by this mode, with these secrets.
    pub fn new(mode: Mode, secrets: Option<Shared>) -> Self {
        Closure { mode, secrets, unproven: Arc::default(), told: Arc::default() }
    }

    /// How many connections had no proof, from peers and to peers, refused or not.
    pub fn unproven(&self) -> u64 {
        self.unproven.load(Ordering::Relaxed)
    }

    /// Counts a peer that proves nothing, and refuses it in mode `enforce`.
    fn bear(&self, error: ProofError) -> Result<(), ProofError> {
        let before = self.unproven.fetch_add(1, Ordering::Relaxed);
        if self.mode == Mode::Enforce {
            return Err(error);
        }
        if before.is_power_of_two() {
            warn!(%error, "a peer is talked to that will be refused once access is enforced");
        }
        Ok(())
    }

    /// Whether to answer a peer's request; the error is the answer instead. `of_mine` are the
    /// headers by which this node introduces itself.
    pub(super) fn admit(
        &self,
        asked: &HeaderMap,
        of_mine: HeaderMap,
        connection: Option<&Connection>,
    ) -> Result<(), Box<Response<Full<Bytes>>>> {
        let Some(secrets) = &self.secrets else {
            return Ok(());
        };
        let refuse = |error: ProofError| {
            if self.told.is_due(&error.to_string()) {
                warn!(%error, "a peer is refused");
            }
            Box::new(error.to_response())
        };
        let who = || format!("node {}", String::from_utf8_lossy(header(asked, NODE)));
        let unproven = || self.bear(ProofError::Unproven { who: who() });
        let (Some(connection), Some(theirs)) = (connection, nonce_in(asked)) else {
            return unproven().map_err(refuse);
        };
        let mut waiting = connection.asked.lock().unwrap_or_else(PoisonError::into_inner);
        let secrets = secrets.get();
        let Some(proof) = asked.get(PROOF) else {
            let mine = random_nonce();
            *waiting = Some((mine, of_mine.clone()));
            let binding = connection.binding;
            return Err(Box::new(challenge(&secrets, asked, of_mine, [theirs, mine], binding)));
        };
        if proof == NONE {
            return unproven().map_err(refuse);
        }
        let proven = waiting.take().and_then(|(mine, introduced)| {
            let meeting = Meeting {
                dialling: asked,
                accepting: &introduced,
                nonces: [theirs, mine],
                binding: connection.binding,
            };
            let proof = HEXLOWER.decode(proof.as_bytes()).unwrap_or_default();
            meeting.proven(DIALLING, |parts| secrets.proving(parts, &[proof]))
        });
        match proven {
            None => self.bear(ProofError::OtherSecret { who: who() }).map_err(refuse),
            proven => {
                *connection.proven.lock().unwrap_or_else(PoisonError::into_inner) = proven;
                Ok(())
            }
        }
    }
}

/// The answer that proves this side and asks for the other's proof.
fn challenge(
    secrets: &Secrets,
    asked: &HeaderMap,
    of_mine: HeaderMap,
    nonces: [Nonce; 2],
    binding: Option<Binding>,
) -> Response<Full<Bytes>> {
    let meeting = Meeting { dialling: asked, accepting: &of_mine, nonces, binding };
    let proofs = meeting.proven(ACCEPTING, |parts| secrets.prove(parts));
    let proofs: Vec<String> = proofs.iter().map(|proof| HEXLOWER.encode(proof)).collect();
    let proofs = HeaderValue::from_str(&proofs.join(",")).expect("hex is ASCII");
    let detail = "peers prove that they hold the cluster's secret; this node just did";
    let mut response = problem(StatusCode::UNAUTHORIZED, "proof_needed", detail);
    let headers = response.headers_mut();
    headers.extend(of_mine);
    headers.insert(NONCE, hex(&nonces[1]));
    headers.insert(PROOF, proofs);
    headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Kinfold-Peer"));
    response
}

/// Why a request to a peer came to nothing.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Proof(#[from] ProofError),
}

/// Sends a request to a peer, and proves this node's secret when the peer asks for that. Returns
/// the peer's answer to the request. `binding` identifies the TLS session.
pub(super) async fn ask(
    closure: &Closure,
    sender: &mut SendRequest<Empty<Bytes>>,
    mut request: Request<Empty<Bytes>>,
    address: &str,
    binding: Option<Binding>,
) -> Result<Response<Incoming>, AskError> {
    let Some(secrets) = &closure.secrets else {
        return Ok(sender.send_request(request).await?);
    };
    let mine = random_nonce();
    request.headers_mut().insert(NONCE, hex(&mine));
    let mut again = Request::new(Empty::new());
    *again.uri_mut() = request.uri().clone();
    *again.headers_mut() = request.headers().clone();
    let response = sender.send_request(request).await?;
    let who = || format!("the node at {address}");
    let theirs = nonce_in(response.headers()).filter(|_| response.headers().contains_key(PROOF));
    let Some(theirs) = theirs.filter(|_| response.status() == StatusCode::UNAUTHORIZED) else {
        // A refusal is passed on as it is. An answer that grants something without a proof could
        // come from any program.
        let is_granted =
            response.status().is_success() || response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if is_granted {
            closure.bear(ProofError::Unproven { who: who() })?;
        }
        return Ok(response);
    };
    let secrets = secrets.get();
    let proof = {
        let meeting = Meeting {
            dialling: again.headers(),
            accepting: response.headers(),
            nonces: [mine, theirs],
            binding,
        };
        let proofs = header(response.headers(), PROOF).split(|byte| *byte == b',');
        let proofs = proofs.take(MAX_LINES).filter_map(|proof| HEXLOWER.decode(proof).ok());
        let proofs: Vec<Vec<u8>> = proofs.collect();
        // This side's first secret is preferred, so that no connection uses the old line any more
        // when it is deleted.
        let common = meeting.proven(ACCEPTING, |parts| secrets.proving(parts, &proofs));
        common.map(|secret| meeting.proven(DIALLING, |parts| secret.prove(parts)[0]))
    };
    let proof = match proof {
        Some(proof) => hex(&proof),
        None => {
            closure.bear(ProofError::OtherSecret { who: who() })?;
            HeaderValue::from_static(NONE)
        }
    };
    // The connection can be used again once this answer was read.
    let said = response.headers().clone();
    let body = Limited::new(response.into_body(), MAX_CHALLENGE_BYTES);
    let _text = body.collect().await;
    sender.ready().await?;
    again.headers_mut().insert(PROOF, proof);
    let response = sender.send_request(again).await?;
    // A peer that proved to be one node must not answer as another.
    let same = |name| {
        let now = response.headers().get(name);
        now.is_none_or(|now| now.as_bytes() == header(&said, name))
    };
    match same(NODE) && same(CLUSTER) && same(VERSION) {
        true => Ok(response),
        false => Err(ProofError::Unproven { who: who() }.into()),
    }
}
