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
use serde_json::Value;
use tokio::time::timeout;

use super::handshake::{self, HandshakeError};
use super::proof;
use super::reach::reach;
use super::{DIAL_TIMEOUT_MS, Identity};
use crate::format;
use crate::protocol::effect::Address;
use crate::protocol::membership::Status;
use crate::protocol::membership::admission::{Known, Reply, Testimony};

/// Timeout for the entire query, including the connection attempt.
const PATIENCE: Duration = Duration::from_millis(DIAL_TIMEOUT_MS);
const ASKS: &str = "kinfold-asks";
/// Maximum response size. A member list takes about 300 bytes per member.
const MAX_ANSWER_BYTES: usize = 1 << 20;

/// Returns the node name for which a peer report is requested, or `None` for any other request.
pub fn asked_about(headers: &HeaderMap) -> Option<String> {
    headers.get(ASKS)?;
    let offer = handshake::read_offer(headers).ok()?;
    Some(offer.name.to_string())
}

/// Builds the JSON response that carries a peer report.
pub fn answer(testimony: &Testimony) -> Response<Full<Bytes>> {
    let text = serde_json::to_vec(testimony).expect("a testimony encodes into memory");
    let mut response = Response::new(Full::from(text));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}

/// Builds the 503 response that peers get while this node is not participating in the cluster.
pub fn keep_off() -> Response<Full<Bytes>> {
    HandshakeError::TakesNoPart.to_response()
}

/// Queries the node at `address` for its record of this node's name.
pub async fn ask(identity: &Identity, address: &Address) -> Reply {
    match timeout(PATIENCE, ask_there(identity, address)).await {
        Ok(Ok(Some(said))) => Reply::Says(Box::new(said)),
        Ok(Err(error)) if is_nobody(&error) => Reply::Nobody,
        Ok(Ok(None) | Err(_)) | Err(_) => Reply::Silent,
    }
}

/// Returns true if the connection was refused or the host name does not resolve.
fn is_nobody(error: &io::Error) -> bool {
    // DNS failures have no dedicated `ErrorKind`.
    error.kind() == ErrorKind::ConnectionRefused
        || error.raw_os_error().is_none() && error.to_string().contains("lookup address")
}

async fn ask_there(identity: &Identity, address: &Address) -> io::Result<Option<Testimony>> {
    let versions: Vec<u32> = (format::FIRST..=format::NEWEST).collect();
    // Omit the cluster id: every node accepts a handshake that has none.
    let nobody = Identity::new(&identity.name, &identity.address);
    let Some(mut request) = handshake::request::<Empty<Bytes>>(&nobody, &versions, address) else {
        return Ok(None);
    };
    request.headers_mut().insert(ASKS, HeaderValue::from_static("1"));
    let response = send(identity, address, request).await?;
    let said = match response.status() {
        StatusCode::OK => serde_json::from_slice(response.body()).ok(),
        StatusCode::SWITCHING_PROTOCOLS => {
            let answer = handshake::read_answer(&nobody, &versions, response.headers());
            match answer {
                Ok(answer) => Some(Testimony {
                    known: where_known(identity, address).await,
                    cluster: answer.cluster,
                    ..of_first(&answer.name)
                }),
                Err(_) => None,
            }
        }
        StatusCode::CONFLICT => {
            let problem: Option<Value> = serde_json::from_slice(response.body()).ok();
            let code = problem.as_ref().and_then(|problem| problem["code"].as_str());
            (code == Some("same_name")).then(|| of_first(&identity.name))
        }
        _ => None,
    };
    Ok(said)
}

/// Builds the default peer report for a node running release 0.1, which cannot send one.
fn of_first(name: &str) -> Testimony {
    Testimony {
        name: name.into(),
        life: None,
        serves: true,
        cluster: None,
        would_join: Vec::new(),
        oldest: format::FIRST,
        known: None,
        could_refill: false,
    }
}

/// Looks up this node's name in the member list of a peer running release 0.1. Returns `None` if
/// the name is not listed or the request fails. That release does not report incarnations, so the
/// record cannot show whether the local data directory is stale.
async fn where_known(identity: &Identity, address: &Address) -> Option<Known> {
    let mut request = Request::new(Empty::<Bytes>::new());
    *request.uri_mut() = Uri::from_static("/v1/cluster");
    let host = HeaderValue::from_str(address).ok()?;
    request.headers_mut().insert(HOST, host);
    let response = send(identity, address, request).await.ok()?;
    let view: Value = serde_json::from_slice(response.body()).ok()?;
    let mut members = view["members"].as_array()?.iter();
    let known = members.find(|member| member["node"].as_str() == Some(&identity.name))?;
    Some(Known {
        address: known["address"].as_str()?.into(),
        status: Status::Up,
        is_up: known["up"].as_bool()?,
        born: 0,
        incarnation: 0,
        heartbeat: 0,
        before: None,
    })
}

/// Sends one request on a new connection and reads the full response.
async fn send(
    identity: &Identity,
    address: &Address,
    request: Request<Empty<Bytes>>,
) -> io::Result<Response<Bytes>> {
    let stream = reach(identity.tls.as_ref(), address, PATIENCE).await?;
    let binding = stream.binding();
    let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    let exchange = async move {
        let response = proof::ask(&identity.closure, &mut sender, request, address, binding)
            .await
            .map_err(io::Error::other)?;
        let (head, body) = response.into_parts();
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(Response::from_parts(head, Bytes::new()));
        }
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await;
        let body = body.map_err(io::Error::other)?.to_bytes();
        Ok(Response::from_parts(head, body))
    };
    // Only the response matters. Ignore any error with which the peer closes the connection.
    let mut exchange = std::pin::pin!(exchange);
    let mut driver = std::pin::pin!(driver);
    tokio::select! {
        biased;
        answer = &mut exchange => answer,
        _ended = &mut driver => exchange.await,
    }
}
