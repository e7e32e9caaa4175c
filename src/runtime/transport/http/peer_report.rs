//! Queries a peer for its record of this node's name, before this node joins the cluster.
//!
//! The query is a handshake request with the extra header `Kinfold-Asks`. The peer responds with a
//! [`PeerReport`] in JSON and does not upgrade the connection. Release 0.1 treats the query as a
//! normal handshake: it returns 409 if the name is its own, and otherwise accepts. In that case the
//! querying node disconnects and looks the name up in `GET /v1/cluster`.

use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderValue};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use kinfold_cluster::membership::MemberStatus;
use kinfold_cluster::membership::admission::{MemberReport, PeerReport, QueryOutcome};
use kinfold_protocol::effect::Address;
use kinfold_protocol::format;
use serde_json::Value;
use tokio::time::timeout;

use super::connector::connect_to_peer;
use super::handshake::{self, HandshakeError};
use super::{DIAL_TIMEOUT_MS, TransportIdentity, peer_auth};

/// Timeout for the entire query, including the connection attempt.
const QUERY_TIMEOUT: Duration = Duration::from_millis(DIAL_TIMEOUT_MS);
const QUERY_HEADER: &str = "kinfold-asks";
/// The value of [`QUERY_HEADER`] if the sender has no cluster. Releases up to 0.3 ignore the value.
const UNJOINED_QUERY: &str = "unjoined";
/// Maximum response size. A member list takes about 300 bytes per member.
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
/// for that member's record. `has_cluster` is whether this node already belongs to a cluster.
pub async fn request_peer_report(
    identity: &TransportIdentity,
    address: &Address,
    has_cluster: bool,
) -> QueryOutcome {
    match timeout(QUERY_TIMEOUT, fetch_report(identity, address, has_cluster)).await {
        Ok(Ok(Some(report))) => QueryOutcome::Report(Box::new(report)),
        // Only a refusal proves that no process runs there. A running peer's name can fail to resolve.
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            QueryOutcome::ConnectionRefused
        }
        Ok(Ok(None) | Err(_)) | Err(_) => QueryOutcome::NoResponse,
    }
}

async fn fetch_report(
    identity: &TransportIdentity,
    address: &Address,
    has_cluster: bool,
) -> io::Result<Option<PeerReport>> {
    let versions: Vec<u32> = (format::FIRST_VERSION..=format::NEWEST).collect();
    // Omit the cluster id: every node accepts a handshake that has none.
    let unjoined_identity = TransportIdentity::new(&identity.name, &identity.address);
    let Some(mut request) =
        handshake::build_request::<Empty<Bytes>>(&unjoined_identity, &versions, address)
    else {
        return Ok(None);
    };
    let query = if has_cluster { "1" } else { UNJOINED_QUERY };
    request.headers_mut().insert(QUERY_HEADER, HeaderValue::from_static(query));
    let response = send_http_request(identity, address, request).await?;
    let report = match response.status() {
        StatusCode::OK => serde_json::from_slice(response.body()).ok(),
        StatusCode::SWITCHING_PROTOCOLS => {
            let peer_info =
                handshake::parse_response(&unjoined_identity, &versions, response.headers());
            match peer_info {
                Ok(peer_info) => Some(PeerReport {
                    known: fetch_legacy_member_record(identity, address).await,
                    cluster: peer_info.cluster,
                    ..legacy_report(&peer_info.name)
                }),
                Err(_) => None,
            }
        }
        StatusCode::CONFLICT => {
            let problem: Option<Value> = serde_json::from_slice(response.body()).ok();
            let code = problem.as_ref().and_then(|problem| problem["code"].as_str());
            (code == Some("same_name")).then(|| legacy_report(&identity.name))
        }
        _ => None,
    };
    Ok(report)
}

/// Builds a default response to the startup membership query, on behalf of a kinfold 0.1 peer,
/// which does not support the query.
fn legacy_report(name: &str) -> PeerReport {
    PeerReport {
        name: name.into(),
        life: None,
        serves: true,
        cluster: None,
        would_join: Vec::new(),
        oldest: format::FIRST_VERSION,
        known: None,
        could_refill: false,
        sole_replicas: None,
        origin: None,
        abandoned: Vec::new(),
    }
}

/// Looks up this node's name in the member list of a peer running release 0.1. Returns `None` if
/// the name is not listed or the request fails. That release does not report incarnations, so the
/// record cannot show whether the local data directory is stale.
async fn fetch_legacy_member_record(
    identity: &TransportIdentity,
    address: &Address,
) -> Option<MemberReport> {
    let mut request = Request::new(Empty::<Bytes>::new());
    *request.uri_mut() = Uri::from_static("/v1/cluster");
    let host = HeaderValue::from_str(address).ok()?;
    request.headers_mut().insert(HOST, host);
    let response = send_http_request(identity, address, request).await.ok()?;
    let cluster_status: Value = serde_json::from_slice(response.body()).ok()?;
    let mut members = cluster_status["members"].as_array()?.iter();
    let entry = members.find(|member| member["node"].as_str() == Some(&identity.name))?;
    Some(MemberReport {
        address: entry["address"].as_str()?.into(),
        status: MemberStatus::Up,
        is_up: entry["up"].as_bool()?,
        born: 0,
        incarnation: 0,
        heartbeat: 0,
        before: None,
    })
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
        let outcome = request_peer_report(&identity, &"b..invalid:1".into(), true).await;
        assert_eq!(outcome, QueryOutcome::NoResponse);

        let tls = PeerTls::new(PeerTlsPolicy::Optional);
        identity.tls = Some(tls.clone());
        let outcome = request_peer_report(&identity, &"localhost:no-port".into(), true).await;
        assert_eq!((outcome, tls.plaintext_fallback_count()), (QueryOutcome::NoResponse, 0));
    }
}
