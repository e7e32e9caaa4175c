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
use kinfold_base::clock::SeededRng;
use kinfold_base::secret::{MAX_SECRETS, Secrets, SharedSecrets};
use kinfold_cluster::access::AuthMode;
use kinfold_net::ChannelBinding;
use tracing::warn;

use super::handshake::{CLUSTER_HEADER, NODE_HEADER, VERSION_HEADER, problem};

const NONCE_HEADER: HeaderName = HeaderName::from_static("kinfold-nonce");
const PROOF_HEADER: HeaderName = HeaderName::from_static("kinfold-proof");
/// The value of the HMAC proof header when the connecting node shares no cluster secret with the
/// accepting node.
const NO_PROOF: &str = "none";
/// Maximum body size read from an authentication challenge.
const MAX_CHALLENGE_BYTES: usize = 4096;

type Nonce = [u8; 16];

/// Authenticates peers according to the access mode and the cluster secrets. Clones share their
/// state.
#[derive(Clone, Debug, Default)]
pub struct PeerAuthenticator {
    pub mode: AuthMode,
    /// The cluster secrets; `None` if authentication is off.
    pub secrets: Option<SharedSecrets>,
    unauthenticated_count: Arc<AtomicU64>,
}

/// Peer authentication state that persists across the requests on one inbound connection.
#[derive(Debug, Default)]
pub struct ConnectionAuth {
    /// The TLS channel binding; `None` on a plaintext connection.
    channel_binding: Option<ChannelBinding>,
    /// The single-use nonce and this node's identity headers from the last authentication
    /// challenge. The headers are saved because this node's cluster id may change before the peer
    /// responds.
    pending_challenge: Mutex<Option<(Nonce, HeaderMap)>>,
    /// The secrets with which the peer authenticated.
    verified_secrets: Mutex<Option<Secrets>>,
}

impl ConnectionAuth {
    /// Creates the state for a new connection. `channel_binding` identifies its TLS session, if
    /// any.
    pub fn new(channel_binding: Option<ChannelBinding>) -> Self {
        ConnectionAuth {
            channel_binding,
            pending_challenge: Mutex::default(),
            verified_secrets: Mutex::default(),
        }
    }

    /// Returns whether the connection uses TLS.
    pub(super) fn is_encrypted(&self) -> bool {
        self.channel_binding.is_some()
    }
}

/// The reason that a peer failed authentication.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PeerAuthError {
    #[error(
        "{peer} did not authenticate with the cluster's secret: give its config the same \
         secret_file under [access]"
    )]
    Unauthenticated { peer: String },
    #[error(
        "{peer} has a different secret from this node: copy the secret_file of one node to the other; \
         `kinfold cluster status` shows which differ"
    )]
    SecretMismatch { peer: String },
}

impl PeerAuthError {
    fn to_response(&self) -> Response<Full<Bytes>> {
        let code = match self {
            PeerAuthError::Unauthenticated { .. } => "unproven_peer",
            PeerAuthError::SecretMismatch { .. } => "other_secret",
        };
        problem(StatusCode::UNAUTHORIZED, code, &self.to_string())
    }
}

fn random_nonce() -> Nonce {
    SeededRng::from_system().bytes()
}

fn header_bytes(headers: &HeaderMap, name: impl hyper::header::AsHeaderName) -> &[u8] {
    headers.get(name).map_or(b"", HeaderValue::as_bytes)
}

fn parse_nonce(headers: &HeaderMap) -> Option<Nonce> {
    let decoded = HEXLOWER.decode(header_bytes(headers, NONCE_HEADER)).ok()?;
    decoded.try_into().ok()
}

fn hex_header_value(bytes: &[u8]) -> HeaderValue {
    HeaderValue::from_str(&HEXLOWER.encode(bytes)).expect("hex is ASCII")
}

/// The handshake data covered by the HMAC. Both sides know it once the challenge has been sent.
struct HandshakeTranscript<'a> {
    /// The headers of the connecting node's request.
    request_headers: &'a HeaderMap,
    /// The headers of the accepting node's authentication challenge.
    response_headers: &'a HeaderMap,
    nonces: [Nonce; 2],
    channel_binding: Option<ChannelBinding>,
}

impl HandshakeTranscript<'_> {
    fn with_hmac_input<T>(&self, role: &[u8], f: impl FnOnce(&[&[u8]]) -> T) -> T {
        let channel_binding =
            self.channel_binding.as_ref().map_or(&b""[..], |channel_binding| channel_binding);
        f(&[
            b"kinfold peer",
            role,
            &self.nonces[0],
            &self.nonces[1],
            header_bytes(self.request_headers, NODE_HEADER),
            header_bytes(self.response_headers, NODE_HEADER),
            header_bytes(self.request_headers, CLUSTER_HEADER),
            header_bytes(self.response_headers, CLUSTER_HEADER),
            header_bytes(self.response_headers, VERSION_HEADER),
            channel_binding,
        ])
    }
}

const DIALER_ROLE: &[u8] = b"dialling";
const ACCEPTOR_ROLE: &[u8] = b"accepting";

/// The secrets that this node and the peer held at the handshake, kept to detect secret rotation.
#[derive(Clone, Debug, Default)]
pub(super) struct AuthState {
    local_secrets: Option<Arc<Secrets>>,
    verified_secrets: Option<Secrets>,
}

impl AuthState {
    /// Returns true if this node's cluster secrets have changed since this `AuthState` captured
    /// them.
    pub fn is_outdated(&self, auth: &PeerAuthenticator) -> bool {
        match (&self.local_secrets, auth.secrets.as_ref()) {
            (Some(local_secrets), Some(secrets)) => !Arc::ptr_eq(local_secrets, &secrets.get()),
            _ => false,
        }
    }

    /// Returns false if authentication is enforced and the peer's secret has been removed from this
    /// node.
    pub fn is_valid(&mut self, auth: &PeerAuthenticator) -> bool {
        let (true, Some(secrets)) = (self.is_outdated(auth), &auth.secrets) else {
            return true;
        };
        let current_secrets = secrets.get();
        let verified_secrets = self.verified_secrets.as_ref();
        let is_valid = auth.mode != AuthMode::Enforce
            || verified_secrets
                .is_none_or(|verified_secrets| current_secrets.contains_all(verified_secrets));
        self.local_secrets = Some(current_secrets);
        is_valid
    }
}

impl PeerAuthenticator {
    /// Captures the current local secrets and any secrets with which the peer authenticated on
    /// `connection`.
    pub(super) fn auth_state(&self, connection: Option<&ConnectionAuth>) -> AuthState {
        let verified_secrets = connection.map(|connection| connection.verified_secrets.lock());
        let verified_secrets = verified_secrets.map(|verified_secrets| {
            verified_secrets.unwrap_or_else(PoisonError::into_inner).clone()
        });
        AuthState {
            local_secrets: self.secrets.as_ref().map(SharedSecrets::get),
            verified_secrets: verified_secrets.flatten(),
        }
    }

    /// Creates an authenticator with the given access mode and cluster secrets.
    pub fn new(mode: AuthMode, secrets: Option<SharedSecrets>) -> Self {
        PeerAuthenticator { mode, secrets, unauthenticated_count: Arc::default() }
    }

    /// Returns the number of inbound and outbound peer connections that failed authentication,
    /// whether or not they were rejected.
    pub fn unauthenticated_count(&self) -> u64 {
        self.unauthenticated_count.load(Ordering::Relaxed)
    }

    /// Counts an authentication failure. Returns the error only in `enforce` mode.
    fn handle_auth_failure(&self, error: PeerAuthError) -> Result<(), PeerAuthError> {
        let previous_count = self.unauthenticated_count.fetch_add(1, Ordering::Relaxed);
        if self.mode == AuthMode::Enforce {
            return Err(error);
        }
        if previous_count.is_power_of_two() {
            warn!(%error, "allowing an unauthenticated peer; it will be rejected once access is enforced");
        }
        Ok(())
    }

    /// Authenticates a peer's request. The error is the challenge or rejection to send back.
    /// `local_headers` identify this node.
    pub(super) fn authenticate(
        &self,
        request_headers: &HeaderMap,
        local_headers: HeaderMap,
        connection: Option<&ConnectionAuth>,
    ) -> Result<(), Box<Response<Full<Bytes>>>> {
        let Some(secrets) = &self.secrets else {
            return Ok(());
        };
        let reject = |error: PeerAuthError| {
            warn!(%error, "rejected peer connection");
            Box::new(error.to_response())
        };
        let describe_peer = || {
            format!("node {}", String::from_utf8_lossy(header_bytes(request_headers, NODE_HEADER)))
        };
        let (Some(connection), Some(peer_nonce)) = (connection, parse_nonce(request_headers))
        else {
            return self
                .handle_auth_failure(PeerAuthError::Unauthenticated { peer: describe_peer() })
                .map_err(reject);
        };
        let mut pending_challenge =
            connection.pending_challenge.lock().unwrap_or_else(PoisonError::into_inner);
        let secrets = secrets.get();
        let Some(proof) = request_headers.get(PROOF_HEADER) else {
            let local_nonce = random_nonce();
            *pending_challenge = Some((local_nonce, local_headers.clone()));
            let channel_binding = connection.channel_binding;
            return Err(Box::new(challenge_response(
                &secrets,
                request_headers,
                local_headers,
                [peer_nonce, local_nonce],
                channel_binding,
            )));
        };
        let verified_secrets =
            pending_challenge.take().and_then(|(local_nonce, challenge_headers)| {
                let transcript = HandshakeTranscript {
                    request_headers,
                    response_headers: &challenge_headers,
                    nonces: [peer_nonce, local_nonce],
                    channel_binding: connection.channel_binding,
                };
                let proof = HEXLOWER.decode(proof.as_bytes()).unwrap_or_default();
                transcript.with_hmac_input(DIALER_ROLE, |parts| {
                    secrets.find_signing_secret(parts, &[proof])
                })
            });
        match verified_secrets {
            None => self
                .handle_auth_failure(PeerAuthError::SecretMismatch { peer: describe_peer() })
                .map_err(reject),
            verified_secrets => {
                *connection.verified_secrets.lock().unwrap_or_else(PoisonError::into_inner) =
                    verified_secrets;
                Ok(())
            }
        }
    }
}

/// Builds the 401 response that authenticates this node and challenges the dialer.
fn challenge_response(
    secrets: &Secrets,
    request_headers: &HeaderMap,
    local_headers: HeaderMap,
    nonces: [Nonce; 2],
    channel_binding: Option<ChannelBinding>,
) -> Response<Full<Bytes>> {
    let transcript = HandshakeTranscript {
        request_headers,
        response_headers: &local_headers,
        nonces,
        channel_binding,
    };
    let proofs = transcript.with_hmac_input(ACCEPTOR_ROLE, |parts| secrets.sign(parts));
    let proofs: Vec<String> = proofs.iter().map(|proof| HEXLOWER.encode(proof)).collect();
    let proofs = HeaderValue::from_str(&proofs.join(",")).expect("hex is ASCII");
    let detail = "peers must authenticate with the cluster's secret; this node has done so";
    let mut response = problem(StatusCode::UNAUTHORIZED, "proof_needed", detail);
    let headers = response.headers_mut();
    headers.extend(local_headers);
    headers.insert(NONCE_HEADER, hex_header_value(&nonces[1]));
    headers.insert(PROOF_HEADER, proofs);
    headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Kinfold-Peer"));
    response
}

/// An error from an authenticated HTTP request to a peer.
#[derive(Debug, thiserror::Error)]
pub enum PeerRequestError {
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Proof(#[from] PeerAuthError),
}

/// Sends a request to a peer, completes the authentication challenge if there is one, and returns
/// the final response. `channel_binding` identifies the TLS session.
pub(super) async fn send_authenticated(
    auth: &PeerAuthenticator,
    sender: &mut SendRequest<Empty<Bytes>>,
    mut request: Request<Empty<Bytes>>,
    address: &str,
    channel_binding: Option<ChannelBinding>,
) -> Result<Response<Incoming>, PeerRequestError> {
    let Some(secrets) = &auth.secrets else {
        return Ok(sender.send_request(request).await?);
    };
    let local_nonce = random_nonce();
    request.headers_mut().insert(NONCE_HEADER, hex_header_value(&local_nonce));
    let mut retry_request = Request::new(Empty::new());
    *retry_request.uri_mut() = request.uri().clone();
    *retry_request.headers_mut() = request.headers().clone();
    let response = sender.send_request(request).await?;
    let describe_peer = || format!("the node at {address}");
    let peer_nonce =
        parse_nonce(response.headers()).filter(|_| response.headers().contains_key(PROOF_HEADER));
    let Some(peer_nonce) = peer_nonce.filter(|_| response.status() == StatusCode::UNAUTHORIZED)
    else {
        // Handle a response without an authentication challenge. Pass an error response through.
        // Count a success response as an authentication failure, because it could come from an
        // impostor.
        let is_success =
            response.status().is_success() || response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if is_success {
            auth.handle_auth_failure(PeerAuthError::Unauthenticated { peer: describe_peer() })?;
        }
        return Ok(response);
    };
    let secrets = secrets.get();
    let proof = {
        let transcript = HandshakeTranscript {
            request_headers: retry_request.headers(),
            response_headers: response.headers(),
            nonces: [local_nonce, peer_nonce],
            channel_binding,
        };
        let proofs = header_bytes(response.headers(), PROOF_HEADER).split(|byte| *byte == b',');
        let proofs = proofs.take(MAX_SECRETS).filter_map(|proof| HEXLOWER.decode(proof).ok());
        let proofs: Vec<Vec<u8>> = proofs.collect();
        // Authenticate with the first of this node's secrets that the peer also holds. During
        // secret rotation, connections thus stop using the old secret before it is removed.
        let common_secret = transcript
            .with_hmac_input(ACCEPTOR_ROLE, |parts| secrets.find_signing_secret(parts, &proofs));
        common_secret
            .map(|secret| transcript.with_hmac_input(DIALER_ROLE, |parts| secret.sign(parts)[0]))
    };
    // Respond to the challenge even without a common secret, so that the peer logs the mismatch too.
    let (proof, auth_result) = match proof {
        Some(proof) => (hex_header_value(&proof), Ok(())),
        None => (
            HeaderValue::from_static(NO_PROOF),
            auth.handle_auth_failure(PeerAuthError::SecretMismatch { peer: describe_peer() }),
        ),
    };
    // Drain the challenge body, so that the connection can be reused.
    let challenge_headers = response.headers().clone();
    let body = Limited::new(response.into_body(), MAX_CHALLENGE_BYTES);
    let _text = body.collect().await;
    retry_request.headers_mut().insert(PROOF_HEADER, proof);
    let response = match sender.ready().await {
        Ok(()) => sender.send_request(retry_request).await,
        Err(error) => Err(error),
    };
    auth_result?;
    let response = response?;
    // The final response must carry the same identity that the peer authenticated with.
    let matches_challenge_header = |name| {
        let header_value = response.headers().get(name);
        header_value.is_none_or(|header_value| {
            header_value.as_bytes() == header_bytes(&challenge_headers, name)
        })
    };
    if matches_challenge_header(NODE_HEADER)
        && matches_challenge_header(CLUSTER_HEADER)
        && matches_challenge_header(VERSION_HEADER)
    {
        Ok(response)
    } else {
        Err(PeerAuthError::Unauthenticated { peer: describe_peer() }.into())
    }
}
