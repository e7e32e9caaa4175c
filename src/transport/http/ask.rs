//! Asks the node at an address about a name, before this node takes part in anything.
//!
//! A question is a handshake with one header more, `Kinfold-Asks`. Nodes that know the header
//! answer with a [`Testimony`] as JSON, and upgrade nothing. A node of 0.1 takes the question for a
//! handshake: it refuses its own name with 409, or lets the asking node in. That node then leaves
//! at once, and reads in `GET /v1/cluster` where the name is.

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

/// How long the whole question may take.
const PATIENCE: Duration = Duration::from_millis(DIAL_TIMEOUT_MS);
const ASKS: &str = "kinfold-asks";
/// The most that is read of an answer: a list of members takes 300 bytes for each.
const MAX_ANSWER_BYTES: usize = 1 << 20;

/// The name that a request asks about, if it is such a question.
pub fn asked_about(headers: &HeaderMap) -> Option<String> {
    headers.get(ASKS)?;
    let offer = handshake::read_offer(headers).ok()?;
    Some(offer.name.to_string())
}

/// The answer to such a question.
pub fn answer(testimony: &Testimony) -> Response<Full<Bytes>> {
    let text = serde_json::to_vec(testimony).expect("a testimony encodes into memory");
    let mut response = Response::new(Full::from(text));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}

/// The answer to a peer that dials a node which takes part in nothing.
pub fn keep_off() -> Response<Full<Bytes>> {
    HandshakeError::TakesNoPart.to_response()
}

/// Asks the node at this address about this node's name.
pub async fn ask(identity: &Identity, address: &Address) -> Reply {
    match timeout(PATIENCE, ask_there(identity, address)).await {
        Ok(Ok(Some(said))) => Reply::Says(Box::new(said)),
        Ok(Err(error)) if is_nobody(&error) => Reply::Nobody,
        Ok(Ok(None) | Err(_)) | Err(_) => Reply::Silent,
    }
}

/// Whether the error says that no process listens, or that there is no such host.
fn is_nobody(error: &io::Error) -> bool {
    // Names that do not resolve have no kind of their own.
    error.kind() == ErrorKind::ConnectionRefused
        || error.raw_os_error().is_none() && error.to_string().contains("lookup address")
}

async fn ask_there(identity: &Identity, address: &Address) -> io::Result<Option<Testimony>> {
    let versions: Vec<u32> = (format::FIRST..=format::NEWEST).collect();
    // A node that belongs to no cluster is answered by every node.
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

/// What the refusal of a node of 0.1 means.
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

/// Where a node of 0.1 knows this node's name. Such a node says nothing of its lives, and so proves
/// nothing about the directory.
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

/// Sends one request, on a connection of its own, and reads the whole answer.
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
    // The connection ends with the answer, however the other side ends it.
    let mut exchange = std::pin::pin!(exchange);
    let mut driver = std::pin::pin!(driver);
    tokio::select! {
        biased;
        answer = &mut exchange => answer,
        _ended = &mut driver => exchange.await,
    }
}
