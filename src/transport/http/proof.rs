//! Mutual challenge-response authentication between peers, based on the shared cluster secret.
//!
//! ```text
//! dialer                                   acceptor
//! GET …, Kinfold-Nonce: D ───────────────▶
//!          ◀──────── 401, Kinfold-Nonce: A, Kinfold-Proof: one per secret
//! same request, Kinfold-Proof: for a common secret ──▶
//!          ◀──────────────────────────── response to the request
//! ```
//!
//! A proof is an HMAC over the role, both nonces, both node names and cluster ids, the wire version
//! and, with TLS, the channel binding. It therefore cannot be reflected, replayed or relayed to
//! another session.
//!
//! Guarantees: in `enforce` mode, an unauthenticated peer receives only the challenge or a
//! rejection, and none of its messages are accepted. In `warn` mode, unauthenticated peers are
//! counted. Without TLS, a connection can still be hijacked after authentication.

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
/// The value of the proof header when the dialer has no secret in common with the acceptor.
const NONE: &str = "none";
/// Maximum body size read from an authentication challenge.
const MAX_CHALLENGE_BYTES: usize = 4096;

type Nonce = [u8; 16];

/// Authenticates peers according to the access mode and the cluster secrets. Clones share their
/// state.
#[derive(Clone, Debug, Default)]
pub struct Closure {
    pub mode: Mode,
    /// The cluster secrets; `None` if authentication is off.
    pub secrets: Option<Shared>,
    unproven: Arc<AtomicU64>,
    told: Arc<Repeated>,
}

/// Peer authentication state that persists across the requests on one inbound connection.
#[derive(Debug, Default)]
pub struct Connection {
    /// The TLS channel binding; `None` on a plaintext connection.
    binding: Option<Binding>,
    /// The nonce and identity headers of the last challenge. The nonce is single-use. The headers
    /// are saved because this node may join a cluster before the proof arrives.
    asked: Mutex<Option<(Nonce, HeaderMap)>>,
    /// The secrets with which the peer authenticated.
    proven: Mutex<Option<Secrets>>,
}

impl Connection {
    /// Creates the state for a new connection. `channel_binding` identifies its TLS session, if
    /// any.
    pub fn new(binding: Option<Binding>) -> Self {
        Connection { binding, asked: Mutex::default(), proven: Mutex::default() }
    }
}

/// The reason that a peer failed authentication.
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

/// The handshake data covered by the HMAC. Both sides know it once the challenge has been sent.
struct Meeting<'a> {
    /// The headers of the dialer's request.
    dialling: &'a HeaderMap,
    /// The headers of the acceptor's challenge.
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

/// The secrets that this node and the peer held at the handshake, kept to detect secret rotation.
#[derive(Clone, Debug, Default)]
pub(super) struct Trust {
    known: Option<Arc<Secrets>>,
    proven: Option<Secrets>,
}

impl Trust {
    /// Returns true if this node's secrets have changed since they were recorded here.
    pub fn is_outdated(&self, closure: &Closure) -> bool {
        match (&self.known, closure.secrets.as_ref()) {
            (Some(known), Some(secrets)) => !Arc::ptr_eq(known, &secrets.get()),
            _ => false,
        }
    }

    /// Returns false if authentication is enforced and the peer's secret has been removed from this
    /// node.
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
    /// Captures the current local secrets and any secrets with which the peer authenticated on
    /// `connection`.
    pub(super) fn trust(&self, connection: Option<&Connection>) -> Trust {
        let proven = connection.map(|known| known.proven.lock());
        let proven = proven.map(|proven| proven.unwrap_or_else(PoisonError::into_inner).clone());
        Trust { known: self.secrets.as_ref().map(Shared::get), proven: proven.flatten() }
    }

    /// Creates an authenticator with the given access mode and cluster secrets.
    pub fn new(mode: Mode, secrets: Option<Shared>) -> Self {
        Closure { mode, secrets, unproven: Arc::default(), told: Arc::default() }
    }

    /// Returns the number of inbound and outbound peer connections that failed authentication,
    /// whether or not they were rejected.
    pub fn unproven(&self) -> u64 {
        self.unproven.load(Ordering::Relaxed)
    }

    /// Counts an authentication failure. Returns the error only in `enforce` mode.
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

    /// Authenticates a peer's request. The error is the challenge or rejection to send back.
    /// `local_headers` identify this node.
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

/// Builds the 401 response that authenticates this node and challenges the dialer.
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

/// An error from an authenticated HTTP request to a peer.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Proof(#[from] ProofError),
}

/// Sends a request to a peer, completes the authentication challenge if there is one, and returns
/// the final response. `channel_binding` identifies the TLS session.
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
        // Pass rejections through. A success without a proof could come from an impostor, so it
        // counts as an authentication failure.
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
        // Prefer this node's first secret, so that during rotation no connection still uses the old
        // secret when it is removed.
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
    // Drain the challenge body, so that the connection can be reused.
    let said = response.headers().clone();
    let body = Limited::new(response.into_body(), MAX_CHALLENGE_BYTES);
    let _text = body.collect().await;
    sender.ready().await?;
    again.headers_mut().insert(PROOF, proof);
    let response = sender.send_request(again).await?;
    // The final response must carry the same identity that the peer authenticated with.
    let same = |name| {
        let now = response.headers().get(name);
        now.is_none_or(|now| now.as_bytes() == header(&said, name))
    };
    match same(NODE) && same(CLUSTER) && same(VERSION) {
        true => Ok(response),
        false => Err(ProofError::Unproven { who: who() }.into()),
    }
}
