//! The HTTP upgrade handshake between peers: builds, parses and validates its headers.
//!
//! The functions do no I/O. They return headers, or a rejection with a reason.
//!
//! ```text
//! GET /internal/v1/peer HTTP/1.1          HTTP/1.1 101 Switching Protocols
//! Connection: Upgrade                     Connection: Upgrade
//! Upgrade: kinfold-peer/1                 Upgrade: kinfold-peer/1
//! Kinfold-Node: a                         Kinfold-Node: b
//! Kinfold-Address: 127.0.0.1:8101         Kinfold-Cluster: 00f3…
//! Kinfold-Cluster: none                   Kinfold-Wire-Version: 1
//! Kinfold-Wire-Versions: 1                Kinfold-Reads: stamps
//! ```
//!
//! Names and addresses are percent-encoded, because headers cannot hold UTF-8. A node that has not
//! joined a cluster sends `none` and is accepted by any node, so that it can join. Nodes of
//! different clusters reject each other. The wire version is the highest [format
//! version](kinfold_protocol::format) that both sides support; neither offers a version older than its
//! cluster's catalog allows. `Kinfold-Reads: stamps` advertises support for [frame
//! timestamps](kinfold_protocol::format::frame). Release 0.8 sends them only if it is present.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderMap, HeaderValue, UPGRADE};
use hyper::{Request, Response, StatusCode};
use kinfold_causality::id::{ClusterId, NodeId};
use kinfold_protocol::effect::Address;
use kinfold_protocol::format::{self, release_name};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::{ConnectionAuth, TransportIdentity};

/// The HTTP path for peer connections.
pub const PEER_PATH: &str = "/internal/v1/peer";
/// The protocol name in a peer handshake's `Upgrade` header.
pub const PEER_PROTOCOL: &str = "kinfold-peer/1";

pub(super) const NODE_HEADER: &str = "kinfold-node";
const ADDRESS_HEADER: &str = "kinfold-address";
pub(super) const CLUSTER_HEADER: &str = "kinfold-cluster";
pub(super) const VERSION_HEADER: &str = "kinfold-wire-version";
const VERSIONS_HEADER: &str = "kinfold-wire-versions";
const NO_CLUSTER: &str = "none";
/// The header in which the node that accepts a connection advertises optional protocol features.
const CAPABILITIES_HEADER: &str = "kinfold-reads";
const TIMESTAMPS_CAPABILITY: HeaderValue = HeaderValue::from_static("stamps");

/// Maximum decoded length of a node name or address in a handshake. Host names are at most 253
/// bytes.
const MAX_HEADER_VALUE_BYTES: usize = 512;
/// Maximum number of wire versions that a peer may offer. Nodes support all past versions, so the
/// list grows by one with each wire format change.
const MAX_VERSIONS: usize = 64;

const PERCENT_ENCODE_SET: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// The reason for rejecting a peer handshake.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("this path is for peers: send `Connection: Upgrade` and `Upgrade: {PEER_PROTOCOL}`")]
    NotAnUpgrade,
    #[error("the handshake lacks a readable header {0}")]
    BadHeader(&'static str),
    #[error(
        "no wire version in common: node {peer} speaks {remote:?}, this node {local:?}; {}",
        upgrade_advice(peer, remote, local)
    )]
    NoCommonVersion { peer: Arc<str>, remote: Vec<u32>, local: Vec<u32> },
    #[error(
        "node {peer} belongs to cluster {remote} and node {node} to cluster {local}: \
         clusters cannot be merged; check the seeds of both"
    )]
    ClusterMismatch { peer: Arc<str>, remote: ClusterId, node: Arc<str>, local: ClusterId },
    #[error(
        "node {0} reached itself, or another node with the same name: remove the node from its \
         own seeds, and give every node a unique name"
    )]
    DuplicateNodeName(Arc<str>),
    #[error(
        "node {0} connected without TLS, but the nodes of this cluster encrypt their traffic: \
         upgrade it to release 0.9 or later"
    )]
    TlsRequired(Arc<str>),
    #[error("this node is at its limit of inbound peer connections; try again shortly")]
    TooManyPeers,
    #[error("this node is shutting down")]
    ShuttingDown,
    #[error("this node is not an active cluster member; its /readyz reports the reason")]
    NotParticipating,
}

/// Returns advice on which node to upgrade when two nodes have no wire version in common.
/// The error code of [`HandshakeError::NoCommonVersion`].
pub(super) const NO_COMMON_VERSION_CODE: &str = "no_common_wire_version";

fn upgrade_advice(peer: &str, peer_versions: &[u32], local_versions: &[u32]) -> String {
    match (peer_versions.iter().max(), local_versions.iter().min()) {
        (Some(newest_peer_version), Some(oldest_local_version))
            if newest_peer_version < oldest_local_version =>
        {
            format!(
                "the cluster uses features of kinfold {}: upgrade node {peer}",
                release_name(*oldest_local_version)
            )
        }
        _ => "the cluster uses features of a newer release: upgrade this node".to_owned(),
    }
}

impl HandshakeError {
    fn status_and_code(&self) -> (StatusCode, &'static str) {
        match self {
            Self::NotAnUpgrade => (StatusCode::UPGRADE_REQUIRED, "upgrade_required"),
            Self::BadHeader(_) => (StatusCode::BAD_REQUEST, "bad_handshake"),
            Self::NoCommonVersion { .. } => (StatusCode::BAD_REQUEST, NO_COMMON_VERSION_CODE),
            Self::ClusterMismatch { .. } => (StatusCode::CONFLICT, "other_cluster"),
            Self::DuplicateNodeName(_) => (StatusCode::CONFLICT, "same_name"),
            Self::TlsRequired(_) => (StatusCode::BAD_REQUEST, "tls_required"),
            Self::TooManyPeers => (StatusCode::SERVICE_UNAVAILABLE, "overloaded"),
            Self::ShuttingDown | Self::NotParticipating => {
                (StatusCode::SERVICE_UNAVAILABLE, "not_ready")
            }
        }
    }

    /// Converts the error to an `application/problem+json` response for the peer.
    pub fn to_response(&self) -> Response<Full<Bytes>> {
        let (status, code) = self.status_and_code();
        let mut response = problem(status, code, &self.to_string());
        let headers = response.headers_mut();
        if status == StatusCode::UPGRADE_REQUIRED {
            headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(UPGRADE, HeaderValue::from_static(PEER_PROTOCOL));
        }
        response
    }
}

/// Builds an `application/problem+json` response. The peer logs `detail`.
pub(super) fn problem(status: StatusCode, code: &str, detail: &str) -> Response<Full<Bytes>> {
    let problem = serde_json::json!({
        "type": "about:blank",
        "title": status.canonical_reason(),
        "status": status.as_u16(),
        "code": code,
        "detail": detail,
    });
    let mut response = Response::new(Full::from(problem.to_string()));
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static("application/problem+json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// The connecting node's identity and supported wire format versions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct HandshakeRequest {
    pub name: Arc<str>,
    pub address: Address,
    pub cluster: Option<ClusterId>,
    pub wire_versions: Vec<u32>,
}

impl HandshakeRequest {
    pub fn node(&self) -> NodeId {
        NodeId::from_name(&self.name)
    }
}

/// The accepting node's identity and the negotiated wire format version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct HandshakeResponse {
    pub name: Arc<str>,
    pub cluster: Option<ClusterId>,
    pub wire_version: u32,
}

fn percent_encode_header(text: &str) -> HeaderValue {
    HeaderValue::from_str(&utf8_percent_encode(text, PERCENT_ENCODE_SET).to_string())
        .expect("percent-encoded text is visible ASCII")
}

fn cluster_header_value(cluster: Option<ClusterId>) -> HeaderValue {
    match cluster {
        Some(cluster) => percent_encode_header(&cluster.to_string()),
        None => HeaderValue::from_static(NO_CLUSTER),
    }
}

fn required_header<'h>(
    headers: &'h HeaderMap,
    name: &'static str,
) -> Result<&'h str, HandshakeError> {
    headers.get(name).and_then(|value| value.to_str().ok()).ok_or(HandshakeError::BadHeader(name))
}

fn decode_header(headers: &HeaderMap, name: &'static str) -> Result<Arc<str>, HandshakeError> {
    let decoded = percent_decode_str(required_header(headers, name)?)
        .decode_utf8()
        .map_err(|_| HandshakeError::BadHeader(name))?;
    if (1..=MAX_HEADER_VALUE_BYTES).contains(&decoded.len()) {
        Ok(Arc::from(&*decoded))
    } else {
        Err(HandshakeError::BadHeader(name))
    }
}

fn parse_cluster_header(headers: &HeaderMap) -> Result<Option<ClusterId>, HandshakeError> {
    let text = required_header(headers, CLUSTER_HEADER)?;
    if text == NO_CLUSTER {
        return Ok(None);
    }
    let is_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let id = is_hex.then(|| u64::from_str_radix(text, 16).ok()).flatten();
    id.map(|id| Some(ClusterId(id))).ok_or(HandshakeError::BadHeader(CLUSTER_HEADER))
}

fn has_upgrade_headers(headers: &HeaderMap) -> bool {
    let has_token = |name, token: &str| {
        headers
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','))
            .any(|part| part.trim().eq_ignore_ascii_case(token))
    };
    has_token(CONNECTION, "upgrade") && has_token(UPGRADE, PEER_PROTOCOL)
}

/// Builds the handshake request for the node at `host`. Returns `None` if the address is not a
/// valid header value.
pub(super) fn build_request<B: Default>(
    identity: &TransportIdentity,
    versions: &[u32],
    host: &Address,
) -> Option<Request<B>> {
    let versions: Vec<String> = versions.iter().map(u32::to_string).collect();
    let mut request = Request::new(B::default());
    *request.uri_mut() = hyper::Uri::from_static(PEER_PATH);
    let headers = request.headers_mut();
    headers.insert(HOST, HeaderValue::from_str(host).ok()?);
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(PEER_PROTOCOL));
    headers.insert(NODE_HEADER, percent_encode_header(&identity.name));
    headers.insert(ADDRESS_HEADER, percent_encode_header(&identity.address));
    headers.insert(CLUSTER_HEADER, cluster_header_value(identity.cluster()));
    headers.insert(VERSIONS_HEADER, percent_encode_header(&versions.join(",")));
    Some(request)
}

/// Parses the headers of a handshake request.
pub(super) fn parse_request(headers: &HeaderMap) -> Result<HandshakeRequest, HandshakeError> {
    if !has_upgrade_headers(headers) {
        return Err(HandshakeError::NotAnUpgrade);
    }
    let wire_versions: Vec<u32> = required_header(headers, VERSIONS_HEADER)?
        .split(',')
        .map(|version| version.trim().parse())
        .collect::<Result<_, _>>()
        .map_err(|_| HandshakeError::BadHeader(VERSIONS_HEADER))?;
    if wire_versions.len() > MAX_VERSIONS {
        return Err(HandshakeError::BadHeader(VERSIONS_HEADER));
    }
    Ok(HandshakeRequest {
        name: decode_header(headers, NODE_HEADER)?,
        address: decode_header(headers, ADDRESS_HEADER)?,
        cluster: parse_cluster_header(headers)?,
        wire_versions,
    })
}

/// Rejects a peer that has this node's name or belongs to a different cluster.
pub(super) fn check_peer(
    identity: &TransportIdentity,
    name: &Arc<str>,
    peer_cluster: Option<ClusterId>,
) -> Result<(), HandshakeError> {
    if NodeId::from_name(name) == identity.node {
        return Err(HandshakeError::DuplicateNodeName(name.clone()));
    }
    match (identity.cluster(), peer_cluster) {
        (Some(local_cluster), Some(peer_cluster)) if local_cluster != peer_cluster => {
            Err(HandshakeError::ClusterMismatch {
                peer: name.clone(),
                remote: peer_cluster,
                node: identity.name.clone(),
                local: local_cluster,
            })
        }
        _ => Ok(()),
    }
}

/// Validates a handshake request and returns the highest wire version that both sides support.
pub(super) fn negotiate_version(
    identity: &TransportIdentity,
    versions: &[u32],
    handshake_request: &HandshakeRequest,
) -> Result<u32, HandshakeError> {
    check_peer(identity, &handshake_request.name, handshake_request.cluster)?;
    let highest_common_version =
        handshake_request.wire_versions.iter().filter(|v| versions.contains(v)).max();
    highest_common_version.copied().ok_or_else(|| HandshakeError::NoCommonVersion {
        peer: handshake_request.name.clone(),
        remote: handshake_request.wire_versions.clone(),
        local: versions.to_vec(),
    })
}

/// Builds the 101 response that accepts a handshake.
pub(super) fn upgrade_response(
    identity: &TransportIdentity,
    version: u32,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(PEER_PROTOCOL));
    headers.extend(identity_headers(identity, version));
    headers.insert(CAPABILITIES_HEADER, TIMESTAMPS_CAPABILITY);
    response
}

/// Builds the response headers with this node's name, cluster id and wire version.
fn identity_headers(identity: &TransportIdentity, version: u32) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(NODE_HEADER, percent_encode_header(&identity.name));
    headers.insert(CLUSTER_HEADER, cluster_header_value(identity.cluster()));
    headers.insert(VERSION_HEADER, HeaderValue::from(version));
    headers
}

impl TransportIdentity {
    /// Authenticates a peer's request if a cluster secret is configured. The error is the challenge
    /// or rejection to send back.
    pub fn authenticate_peer<B>(
        &self,
        request: &Request<B>,
    ) -> Result<(), Box<Response<Full<Bytes>>>> {
        if self.peer_auth.secrets.is_none() {
            return Ok(());
        }
        let handshake_request =
            parse_request(request.headers()).map_err(|error| Box::new(error.to_response()))?;
        // Use wire version 0 if version negotiation fails; the handshake is then rejected after
        // authentication.
        let versions = self.supported_versions(format::NEWEST);
        let version = negotiate_version(self, &versions, &handshake_request).unwrap_or(0);
        let connection = request.extensions().get::<Arc<ConnectionAuth>>();
        let local_headers = identity_headers(self, version);
        let connection = connection.map(|connection| &**connection);
        self.peer_auth.authenticate(request.headers(), local_headers, connection)?;
        if connection.is_some_and(ConnectionAuth::is_encrypted) || self.allows_plaintext() {
            return Ok(());
        }
        Err(Box::new(HandshakeError::TlsRequired(handshake_request.name).to_response()))
    }
}

/// Parses and validates the headers of the acceptor's 101 response.
pub(super) fn parse_response(
    identity: &TransportIdentity,
    versions: &[u32],
    headers: &HeaderMap,
) -> Result<HandshakeResponse, HandshakeError> {
    if !has_upgrade_headers(headers) {
        return Err(HandshakeError::BadHeader("upgrade"));
    }
    let wire_version = required_header(headers, VERSION_HEADER)?
        .parse()
        .map_err(|_| HandshakeError::BadHeader(VERSION_HEADER))?;
    let response = HandshakeResponse {
        name: decode_header(headers, NODE_HEADER)?,
        cluster: parse_cluster_header(headers)?,
        wire_version,
    };
    check_peer(identity, &response.name, response.cluster)?;
    if versions.contains(&wire_version) {
        Ok(response)
    } else {
        Err(HandshakeError::NoCommonVersion {
            peer: response.name,
            remote: vec![wire_version],
            local: versions.to_vec(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(name: &str, cluster: Option<u64>) -> TransportIdentity {
        let identity = TransportIdentity::new(name, "127.0.0.1:8101");
        if let Some(cluster) = cluster {
            identity.join_cluster(ClusterId(cluster));
        }
        identity
    }

    fn round_trip_request(
        identity: &TransportIdentity,
        versions: &[u32],
    ) -> Result<HandshakeRequest, HandshakeError> {
        let host = Address::from("127.0.0.1:8102");
        let request: Request<()> = build_request(identity, versions, &host).expect("valid host");
        parse_request(request.headers())
    }

    #[test]
    fn handshake_headers_round_trip() {
        let (a, b) = (identity("knot % ü", Some(7)), identity("b", None));
        let handshake_request = round_trip_request(&a, &[1, 2, 3]).expect("reads");
        assert_eq!(&*handshake_request.name, "knot % ü");
        assert_eq!(handshake_request.cluster, Some(ClusterId(7)));
        assert_eq!(negotiate_version(&b, &[2, 3, 4], &handshake_request), Ok(3));
        let response =
            parse_response(&a, &[1, 2, 3], upgrade_response(&b, 3).headers()).expect("reads");
        assert_eq!((&*response.name, response.cluster), ("b", None));
        assert_eq!(response.wire_version, 3);
    }

    #[test]
    fn incompatible_peers_are_rejected_with_reason() {
        let (a, b) = (identity("a", Some(7)), identity("b", Some(8)));
        let error = negotiate_version(&b, &[1], &round_trip_request(&a, &[1]).expect("reads"))
            .expect_err("differ");
        let text = error.to_string();
        assert!(text.contains("0000000000000007") && text.contains("0000000000000008"));
        assert_eq!(error.to_response().status(), StatusCode::CONFLICT);
        let error =
            parse_response(&a, &[1], upgrade_response(&b, 1).headers()).expect_err("differ");
        assert!(matches!(error, HandshakeError::ClusterMismatch { .. }));

        let upgraded_node = identity("c", None);
        let error = negotiate_version(
            &a,
            &[1],
            &round_trip_request(&upgraded_node, &[2, 3]).expect("reads"),
        );
        assert!(matches!(error, Err(HandshakeError::NoCommonVersion { .. })));
        let error = parse_response(&a, &[1], upgrade_response(&upgraded_node, 2).headers());
        assert!(matches!(error, Err(HandshakeError::NoCommonVersion { .. })));
        let error = negotiate_version(
            &a,
            &[1],
            &round_trip_request(&identity("a", None), &[1]).expect("reads"),
        );
        assert_eq!(error, Err(HandshakeError::DuplicateNodeName("a".into())));
    }

    #[test]
    fn error_names_the_malformed_header() {
        let host = Address::from("x");
        let valid_request: Request<()> =
            build_request(&identity("a", None), &[1], &host).expect("good");
        for name in [NODE_HEADER, ADDRESS_HEADER, CLUSTER_HEADER, VERSIONS_HEADER] {
            for value in [None, Some("%ff"), Some(""), Some("+00000000000000g")] {
                let mut headers = valid_request.headers().clone();
                headers.remove(name);
                if let Some(value) = value {
                    headers.insert(name, HeaderValue::from_static(value));
                }
                let is_free_text_header = matches!(name, NODE_HEADER | ADDRESS_HEADER);
                if !(is_free_text_header && value.is_some_and(|value| value.starts_with('+'))) {
                    assert_eq!(parse_request(&headers), Err(HandshakeError::BadHeader(name)));
                }
            }
        }
        let mut headers = valid_request.headers().clone();
        headers.remove(UPGRADE);
        assert_eq!(parse_request(&headers), Err(HandshakeError::NotAnUpgrade));
        let response = HandshakeError::NotAnUpgrade.to_response();
        assert_eq!(response.status(), StatusCode::UPGRADE_REQUIRED);
        assert_eq!(response.headers()[UPGRADE], PEER_PROTOCOL);
    }
}
