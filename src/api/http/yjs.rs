//! Routes for Yjs documents. Their handler is injected, because its crate depends on this one.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, HandlerFuture};
use crate::held_bytes::HeldBytes;
use crate::json_fields::Timestamp;
use crate::problem::{ErrorCode, Problem};
use crate::{Api, ApiRequest};

/// Requires `read` on some items of the table. The handlers then check the room.
const PARTIAL_READ: RequiredPermission =
    RequiredPermission::Custom(|auth| auth.authorize_partial_read());

/// The lifetime of a token whose request has no `expires`.
pub const DEFAULT_TOKEN_LIFETIME: &str = "1h";

/// What a client may do in a room.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Access {
    Read,
    Write,
}

/// A request for a token that opens one room.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "YjsTokenRequest")]
pub struct TokenRequest {
    pub room: String,
    pub access: Access,
    /// A duration or a time.
    #[schemars(extend("default" = DEFAULT_TOKEN_LIFETIME))]
    pub expires: Option<String>,
}

/// A signed token that opens one room.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "YjsToken")]
pub struct IssuedToken {
    pub token: String,
    pub expires: Timestamp,
}

/// The implementation of the routes for Yjs documents. `table` and `room` are percent-encoded.
pub trait YjsHandler: Send + Sync {
    /// Handles a request for a room, which is usually a WebSocket handshake.
    fn open_room<'a>(
        &'a self,
        table: &'a str,
        room: &'a str,
        held_bytes: &'a Arc<HeldBytes>,
        request: &'a mut ApiRequest<'_>,
    ) -> HandlerFuture<'a>;

    /// Handles a request for a room token.
    fn issue_token<'a>(
        &'a self,
        table: &'a str,
        request: &'a mut ApiRequest<'_>,
    ) -> HandlerFuture<'a>;
}

impl Endpoint {
    /// The WebSocket endpoint for the `y-websocket` provider. A token can replace the access key.
    pub const YJS_ROOM: Self = Endpoint {
        methods: "GET",
        category: EndpointCategory::Items,
        permission: RequiredPermission::None,
        metric_label: "yjs",
        handler: Handler::Function(|api, path_params, request| {
            Box::pin(async move {
                let parts = request.parts;
                let mut parameters = parts.uri.query().unwrap_or_default().split('&');
                if !parameters.any(|parameter| parameter.starts_with("token=")) {
                    PARTIAL_READ.check(request.caller, &parts.method, path_params)?;
                }
                // A room's name may contain any number of slashes.
                let room = parts.uri.path().splitn(6, '/').last().unwrap_or_default();
                api.yjs()?.open_room(path_params[0], room, &api.limiter.held_bytes, request).await
            })
        }),
        paths: &[(
            "/v1/tables/{table}/yjs/{partition_key}",
            r#"{
  "get": {
    "tags": ["items"], "operationId": "openYjsRoom",
    "summary": "Edit a Yjs document over a WebSocket, or show it as JSON",
    "description": "Speaks the protocol of `y-websocket`. The key may contain unescaped slashes.",
    "parameters": [
      {
        "name": "token", "in": "query", "description": "A room token, instead of an access key.",
        "schema": {"type": "string"}
      },
      {
        "name": "view", "in": "query", "description": "Return the content instead of upgrading.",
        "schema": {"enum": ["json"]}
      }
    ],
    "responses": {
      "101": {"description": "The WebSocket is open."},
      "200": {
        "description": "The document's shared types by name.",
        "content": {"application/json": {"type": "object"}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`, or `not_found` for a view", "503": "`not_ready`, `overloaded`"
    }
  }
}"#,
        )],
    };

    /// Issues a token for one room.
    pub const YJS_TOKENS: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Items,
        permission: PARTIAL_READ,
        metric_label: "yjs",
        handler: Handler::Function(|api, path_params, request| {
            Box::pin(async move { api.yjs()?.issue_token(path_params[0], request).await })
        }),
        paths: &[(
            "/v1/tables/{table}/yjs-tokens",
            r#"{
  "post": {
    "tags": ["items"], "operationId": "createYjsToken",
    "summary": "Issue a token that opens one Yjs room",
    "requestBody": {"required": true, "content": {"application/json": "YjsTokenRequest"}},
    "responses": {
      "200": {"description": "The signed token.", "content": {"application/json": "YjsToken"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "503": "`not_ready`"
    }
  }
}"#,
        )],
    };
}

impl Api {
    /// Installs the handler for Yjs documents.
    pub fn with_yjs(mut self, yjs: Arc<dyn YjsHandler>) -> Self {
        self.yjs = Some(yjs);
        self
    }

    fn yjs(&self) -> Result<&dyn YjsHandler, Problem> {
        let handler = self.yjs.as_deref();
        handler.ok_or_else(|| Problem::new(ErrorCode::NoSuchPath, "this node serves no Yjs rooms"))
    }
}
