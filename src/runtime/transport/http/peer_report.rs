//! Queries a peer for its record of this node's name, before this node joins the cluster.
//!
//! The query is a handshake request with the extra header `Kinfold-Asks`. The peer responds with a
//! [`PeerReport`] in JSON and does not upgrade the connection.

use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kinfold_causality::id::ClusterId;
use kinfold_cluster::membership::admission::{PeerReport, QueryOutcome};
use kinfold_protocol::effect::Address;
use kinfold_protocol::format;
use serde_json::Value;
use tokio::time::timeout;

use super::connector::connect_to_peer;
use super::handshake::{self, HandshakeError};
use super::{DIAL_TIMEOUT_MS, TransportIdentity, peer_auth};

/// Timeout for one request, including the connection attempt.
const QUERY_TIMEOUT: Duration = Duration::from_millis(DIAL_TIMEOUT_MS);
const QUERY_HEADER: &str = "kinfold-asks";
/// The value of [`QUERY_HEADER`] if the sender has no cluster.
const UNJOINED_QUERY: &str = "unjoined";
/// The name under which a node tests a peer's release. Its own would displace a running namesake.
const PROBE_NAME: &str = "kinfold release check";
/// Maximum response size. A report can list every partition and table.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// If the request is a startup query for a node's membership record, returns that node's name.
/// Returns `None` for any other request.
pub fn queried_node_name(headers: &HeaderMap) -> Option<String> {
    headers.get(QUERY_HEADER)?;
    let handshake_request = handshake::parse_request(headers).ok()?;
    Some(handshake_request.name.to_string())
}

/// Returns whether the request is a query from a node that does not belong to a cluster yet.
pub fn is_from_unjoined_node(headers: &HeaderMap) -> bool {
    headers.get(QUERY_HEADER).is_some_and(|value| value == UNJOINED_QUERY)
}

/// Builds the JSON response that tells a starting node what this peer knows about its membership.
pub fn peer_report_response(report: &PeerReport) -> Response<Full<Bytes>> {
    let json_body = serde_json::to_vec(report).expect("a peer report is serializable");
    let mut response = Response::new(Full::from(json_body));
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Builds the 503 response that peers get while this node is not participating in the cluster.
pub fn not_ready_response() -> Response<Full<Bytes>> {
    HandshakeError::NotParticipating.to_response()
}

/// Asks the peer at `address` whether the cluster already has a member with this node's name, and
/// for that member's record. `cluster` is this node's. Only if `checks_release` does the outcome show
/// that a peer is too old, which can take a second connection.
pub async fn request_peer_report(
    identity: &TransportIdentity,
    address: &Address,
    cluster: Option<ClusterId>,
    checks_release: bool,
) -> QueryOutcome {
    let query = if cluster.is_some() { "1" } else { UNJOINED_QUERY };
    // Omit the cluster id: every node accepts a handshake that has none.
    let sender = TransportIdentity::new(&identity.name, &identity.address);
    let report = match send_handshake(identity, &sender, address, Some(query)).await {
        Ok(response) => (response.status() == StatusCode::OK)
            .then(|| serde_json::from_slice::<PeerReport>(response.body()).ok())
            .flatten(),
        // Only a refusal proves that no process runs there. A running peer's name can fail to resolve.
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            return QueryOutcome::ConnectionRefused;
        }
        Err(_) => return QueryOutcome::NoResponse,
    };
    let is_known_recent = report
        .as_ref()
        .is_some_and(|report| report.newest.unwrap_or(report.oldest) >= format::OLDEST_PEER);
    if checks_release && !is_known_recent && rejects_wire_versions(identity, address, cluster).await
    {
        return QueryOutcome::TooOld { name: report.map(|report| report.name) };
    }
    report.map_or(QueryOutcome::NoResponse, |report| QueryOutcome::Report(Box::new(report)))
}

/// Returns whether a node of `cluster` rejects a handshake because it lacks this release's wire versions.
/// Up to release 0.8, nothing else reveals its release.
async fn rejects_wire_versions(
    identity: &TransportIdentity,
    address: &Address,
    cluster: Option<ClusterId>,
) -> bool {
    let sender = TransportIdentity::new(PROBE_NAME, &identity.address);
    if let Some(cluster) = cluster {
        sender.cluster.get_or_init(|| cluster);
    }
    let Ok(response) = send_handshake(identity, &sender, address, None).await else { return false };
    serde_json::from_slice::<Value>(response.body())
        .is_ok_and(|problem| problem["code"] == handshake::NO_COMMON_VERSION_CODE)
}

/// Sends a handshake in the name of `sender`, and closes the connection after the response.
async fn send_handshake(
    identity: &TransportIdentity,
    sender: &TransportIdentity,
    address: &Address,
    query: Option<&'static str>,
) -> io::Result<Response<Bytes>> {
    let versions = sender.supported_versions(format::NEWEST);
    let mut request = handshake::build_request::<Empty<Bytes>>(sender, &versions, address)
        .ok_or(ErrorKind::InvalidInput)?;
    if let Some(query) = query {
        request.headers_mut().insert(QUERY_HEADER, HeaderValue::from_static(query));
    }
    timeout(QUERY_TIMEOUT, send_http_request(identity, address, request)).await?
}

/// Sends one request on a new connection and reads the full response.
async fn send_http_request(
    identity: &TransportIdentity,
    address: &Address,
    request: Request<Empty<Bytes>>,
) -> io::Result<Response<Bytes>> {
    let stream = connect_to_peer(identity.tls.as_ref(), address, QUERY_TIMEOUT).await?;
    let channel_binding = stream.channel_binding();
    let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    let round_trip = async move {
        let response = peer_auth::send_authenticated(
            &identity.peer_auth,
            &mut sender,
            request,
            address,
            channel_binding,
        )
        .await
        .map_err(io::Error::other)?;
        let (head, body) = response.into_parts();
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(Response::from_parts(head, Bytes::new()));
        }
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(io::Error::other)?.to_bytes();
        Ok(Response::from_parts(head, body))
    };
    // Only the response matters. Ignore any error with which the peer closes the connection.
    let mut round_trip = std::pin::pin!(round_trip);
    let mut driver = std::pin::pin!(driver);
    tokio::select! {
        biased;
        response = &mut round_trip => response,
        _closed = &mut driver => round_trip.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::connector::{PeerTls, PeerTlsPolicy};

    #[tokio::test]
    async fn dns_failure_is_neither_an_absent_peer_nor_a_tls_failure() {
        let mut identity = TransportIdentity::new("a", "127.0.0.1:1");
        // The resolver rejects an empty label without sending a query.
        let outcome = request_peer_report(&identity, &"b..invalid:1".into(), None, true).await;
        assert_eq!(outcome, QueryOutcome::NoResponse);

        let tls = PeerTls::new(PeerTlsPolicy::Optional);
        identity.tls = Some(tls.clone());
        let outcome = request_peer_report(&identity, &"localhost:no-port".into(), None, true).await;
        assert_eq!((outcome, tls.plaintext_fallback_count()), (QueryOutcome::NoResponse, 0));
    }
}
