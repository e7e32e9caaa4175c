//! Authorizes a request for a room, and upgrades it to a WebSocket.

use hyper::header::{
    CONNECTION, CONTENT_TYPE, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Response, StatusCode};
use kinfold_api::access::rate_limits::{RateLimitScope, usage};
use kinfold_api::access::{Caller, ReadAuthorization};
use kinfold_api::problem::{ErrorCode, Problem};
use kinfold_api::query::Query;
use kinfold_api::{ApiRequest, ApiResult, Body, items, path};
use kinfold_cluster::access::{Action, Scope};
use kinfold_node::Node;
use kinfold_protocol::effect::SyncCall;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use crate::document::Document;
use crate::token::{Access, Claims};
use crate::{YjsApi, socket};

/// What one socket may do.
pub struct Grant {
    pub access: Access,
    /// The limits of the table and of the access key.
    pub rate_limits: RateLimitScope,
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

/// Handles `GET /v1/tables/{table}/yjs/{room}`.
pub async fn open_room(
    api: &YjsApi,
    table: &str,
    room: &str,
    request: &ApiRequest<'_>,
) -> ApiResult {
    let node = &api.node;
    let query = Query::parse(request.parts.uri.query(), &["token", "view"])?;
    let (name, room) =
        (path::decode_string(table)?.unwrap_or_default(), path::partition_key(room)?);
    let claims =
        query.get("token").map(|token| api.signer.verify(&name, &room, token)).transpose()?;
    let issuer = claims.map(|claims| request.caller.token_issuer(node, claims.issuer));
    let caller = issuer.as_ref().unwrap_or(request.caller);
    let access = authorize(caller, claims, Scope::Items(&name, &room))?;

    let table = items::resolve_table(node, table)?;
    let grant = Grant {
        access,
        rate_limits: RateLimitScope::new(caller, &table),
        authorization: caller.read_authorization(&table.name, Some(&room)),
        expires_at_us: claims.map(|claims| claims.expires_at_us),
    };
    grant.check(node, node.cluster_time_us())?;
    grant.rate_limits.admit(node, usage::SINGLE_READ)?;
    let document = Document::new(node, &table, &room);
    document.check_module().await?;
    match query.get("view") {
        Some("json") => return show_as_json(&document).await,
        Some(_) => return Err(Problem::bad_request("the only valid value of view is json")),
        None => {}
    }
    let (response, upgrade) = accept_upgrade(request.parts)?;
    node.readiness().map_err(|reason| Problem::new(ErrorCode::NotReady, reason))?;
    let membership = api.rooms.join(document, grant)?;
    tokio::spawn(socket::serve(upgrade, membership, table.definition.max_value_bytes));
    Ok(response)
}

async fn show_as_json(document: &Document) -> ApiResult {
    let view = document.read().await?.view;
    let view = view.ok_or_else(|| Problem::not_found("the table has no item with this key"))?;
    let mut response = Response::new(Body::new(document.call(SyncCall::Inspect { view }).await?));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Returns the response to a WebSocket handshake (RFC 6455, section 4.2), and the future connection.
fn accept_upgrade(parts: &Parts) -> Result<(Response<Body>, OnUpgrade), Problem> {
    let has = |name, expected: &str| {
        parts
            .headers
            .get(name)
            .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(expected.as_bytes()))
    };
    let is_handshake = has(UPGRADE, "websocket") && has(SEC_WEBSOCKET_VERSION, "13");
    let (true, Some(key), Some(upgrade)) =
        (is_handshake, parts.headers.get(SEC_WEBSOCKET_KEY), parts.extensions.get::<OnUpgrade>())
    else {
        return Err(Problem::bad_request(
            "this path expects a WebSocket handshake; a proxy must forward the Upgrade and \
             Connection headers. To read the document, add ?view=json",
        ));
    };
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, "websocket")
        .header(SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()))
        .body(Body::default());
    Ok((response.expect("the headers are ASCII"), upgrade.clone()))
}
