//! Authorizes a request for a room, and upgrades it to a WebSocket.

use std::sync::Arc;

use hyper::header::{
    CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Response, StatusCode};
use kinfold_api::access::rate_limits::{RateLimitScope, usage};
use kinfold_api::access::{Caller, ReadAuthorization};
use kinfold_api::held_bytes::HeldBytes;
use kinfold_api::problem::{ErrorCode, Problem};
use kinfold_api::query::Query;
use kinfold_api::{ApiRequest, ApiResult, Body, items, path};
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::percent;
use kinfold_node::Node;
use kinfold_protocol::effect::SyncCall;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use crate::document::Document;
use crate::outbox::Outbox;
use crate::token::{Access, Claims};
use crate::{YjsApi, socket};

/// What one socket may do.
pub struct Grant {
    pub access: Access,
    /// The rate limits of the access key.
    pub key_limits: RateLimitScope,
    authorization: ReadAuthorization,
    /// When the socket's token expires, if it has one.
    expires_at_us: Option<u64>,
}

impl Grant {
    /// Fails if the token has expired at `now_us`, or the access key no longer allows this access.
    pub fn check(&self, node: &Node, now_us: u64) -> Result<(), Problem> {
        if self.expires_at_us.is_some_and(|expires_at_us| expires_at_us <= now_us) {
            return Err(Problem::new(
                ErrorCode::Unauthenticated,
                "the token has expired; request a new one",
            ));
        }
        self.authorization.check(node)?;
        match self.access {
            Access::Read => Ok(()),
            Access::Write => self.authorization.check_action(node, Action::Write),
        }
    }
}

/// Returns the access of the token, or else the most that the caller's key allows.
fn authorize(
    caller: &Caller<'_>,
    claims: Option<Claims>,
    scope: Scope<'_>,
) -> Result<Access, Problem> {
    caller.authorize(Action::Read, scope)?;
    match claims {
        Some(claims) => Ok(claims.access),
        None if caller.is_allowed(Action::Write, scope) => Ok(Access::Write),
        None => Ok(Access::Read),
    }
}

/// Returns the query. That of a handshake is reduced to the token, because applications add
/// parameters for their gateways.
fn own_parameters(parts: &Parts) -> Option<String> {
    let is_handshake = has_header(parts, UPGRADE, "websocket");
    let pairs = parts.uri.query()?.split('&');
    Some(Vec::from_iter(pairs.filter(|pair| !is_handshake || pair.starts_with("token="))).join("&"))
}

/// Escapes each `%` that starts no escape sequence, because `y-websocket` does not encode room names.
fn escape_percent_signs(room: &str) -> String {
    let mut parts = room.split('%');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |escaped, part| {
        escaped + if percent::completes_escape(part) { "%" } else { "%25" } + part
    })
}

fn has_header(parts: &Parts, name: HeaderName, expected: &str) -> bool {
    let value = parts.headers.get(name);
    value.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(expected.as_bytes()))
}

/// Handles `GET /v1/tables/{table}/yjs/{room}`.
pub async fn open_room(
    api: &YjsApi,
    table: &str,
    room: &str,
    held_bytes: &Arc<HeldBytes>,
    request: &ApiRequest<'_>,
) -> ApiResult {
    let node = &api.node;
    let query = own_parameters(request.parts);
    let query = Query::parse(query.as_deref(), &["token", "view"])?;
    let (name, room) =
        (path::decode_string(table)?.unwrap_or_default(), escape_percent_signs(room));
    let room = path::partition_key(&room)?;
    let claims =
        query.get("token").map(|token| api.signer.verify(&name, &room, token)).transpose()?;
    let issuer = claims.map(|claims| request.caller.token_issuer(node, claims.issuer));
    let caller = issuer.as_ref().unwrap_or(request.caller);
    let access = authorize(caller, claims, Scope::Items(&name, &room))?;

    let table = items::resolve_table(node, table)?;
    let grant = Grant {
        access,
        key_limits: RateLimitScope::for_access_key(caller),
        authorization: caller.read_authorization(&table.name, Some(&room)),
        expires_at_us: claims.map(|claims| claims.expires_at_us),
    };
    grant.check(node, node.cluster.cluster_time_us())?;
    RateLimitScope::new(caller, &table).admit(node, usage::SINGLE_READ)?;
    let document = Document::new(node, &table, &room);
    document.check_module().await?;
    match query.get("view") {
        Some("json") => return show_as_json(&document).await,
        Some(_) => return Err(Problem::bad_request("the only valid value of view is json")),
        None => {}
    }
    let (response, upgrade) = accept_upgrade(request.parts)?;
    node.readiness.check().map_err(|reason| Problem::new(ErrorCode::NotReady, reason))?;
    let membership = api.rooms.join(document, grant, Outbox::new(held_bytes))?;
    tokio::spawn(socket::serve(
        upgrade,
        membership,
        held_bytes.clone(),
        table.definition.max_value_bytes,
    ));
    Ok(response)
}

async fn show_as_json(document: &Document) -> ApiResult {
    let content = document.read().await?.content;
    let content =
        content.ok_or_else(|| Problem::not_found("the table has no item with this key"))?;
    let view = document.merge(content).await?;
    let mut response = Response::new(Body::new(document.call(SyncCall::Inspect { view }).await?));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Returns the response to a WebSocket handshake (RFC 6455, section 4.2), and the future connection.
fn accept_upgrade(parts: &Parts) -> Result<(Response<Body>, OnUpgrade), Problem> {
    let is_handshake =
        has_header(parts, UPGRADE, "websocket") && has_header(parts, SEC_WEBSOCKET_VERSION, "13");
    let (true, Some(key), Some(upgrade)) =
        (is_handshake, parts.headers.get(SEC_WEBSOCKET_KEY), parts.extensions.get::<OnUpgrade>())
    else {
        return Err(Problem::bad_request(
            "this path expects a WebSocket handshake; a proxy must forward the Upgrade and \
             Connection headers. To read the document, add ?view=json",
        ));
    };
    let mut response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, "websocket")
        .header(SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()));
    // A client aborts unless one of its subprotocols is selected. None changes the messages.
    let protocols = parts.headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok());
    if let Some(first) = protocols.and_then(|protocols| protocols.split(',').next()) {
        response = response.header(SEC_WEBSOCKET_PROTOCOL, first.trim());
    }
    Ok((response.body(Body::default()).expect("the headers are ASCII"), upgrade.clone()))
}
