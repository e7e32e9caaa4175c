//! Room tokens and documents of a table with the `yjs` data type (see `docs/yjs.md`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::headers::RECONCILE_ERROR;
use crate::path::segment;
use crate::{Call, ClientError, Context, Found, Item, Problem, Reply, Request, Table};

/// The Yjs update that changes nothing.
const EMPTY_UPDATE: Bytes = Bytes::from_static(&[0, 0]);

/// What a room token allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum YjsAccess {
    /// The client follows the document. Its edits are discarded.
    Read,
    /// The client also edits the document.
    Write,
}

impl Table {
    /// Returns a token with which `y-websocket` opens one room. `expires` is a duration such as
    /// `1h`, or a time.
    pub fn yjs_token(&self, room: &str, access: YjsAccess, expires: &str) -> Call<String> {
        let path = format!("/v1/tables/{}/yjs-tokens", segment(self.name.as_bytes()));
        let body = json!({"room": room, "access": access, "expires": expires});
        Call::new(&self.client, Request::post(path, body.to_string()), parse_token)
    }

    /// Returns a Yjs document as one update, which is empty if the item does not exist.
    pub fn yjs_document(&self, room: &str) -> Call<Bytes> {
        let key = room.into();
        let request = self.route_by_key(&key, Request::get(self.path(&key)));
        Call::new(&self.client, request, parse_document)
    }

    /// Stores a Yjs update, which then reaches the room's clients.
    pub fn yjs_apply(&self, room: &str, update: impl Into<Bytes>) -> Call<Context> {
        self.operate(room, update).minimal()
    }
}

fn parse_token(reply: Reply) -> Result<String, ClientError> {
    #[derive(Deserialize)]
    struct TokenJson {
        token: String,
    }
    reply.success_json().map(|TokenJson { token }| token)
}

fn parse_document(reply: Reply) -> Result<Bytes, ClientError> {
    let reason = reply.header(RECONCILE_ERROR.as_str());
    let reason = reason.unwrap_or("the table's reconciler must be yjs").to_owned();
    let item = Item::from_get_reply(reply)?;
    match item.found {
        Found::Value(value) => Ok(value.bytes),
        Found::Absent => Ok(EMPTY_UPDATE),
        Found::Siblings(_) => Err(ClientError::Refused(Problem::bad_request(&format!(
            "the item has unmerged siblings: {reason}"
        )))),
    }
}
