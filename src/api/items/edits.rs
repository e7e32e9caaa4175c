//! Writes to a data type that is edited: a PUT of a changed copy, and an operation with a context.
//!
//! Promises: a 204 has the context of the client's own copy, whole; a view comes with the context
//! of that view.

use std::sync::Arc;

use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Response, StatusCode};

use super::{Done, Target, put_token, represent};
use crate::problem::{Code, Problem};
use crate::protocol::catalog::Table;
use crate::protocol::context::Context;
use crate::protocol::editing::Edit;
use crate::protocol::id::ItemKey;
use crate::protocol::message::{Ask, Response as NodeResponse};
use crate::{Answer, Body, Call, headers, token};

/// What a PUT of this value and content type asks of a table.
pub fn put(
    table: &Table,
    (value, content_type): (Bytes, Arc<str>),
    client: Context,
    representation: bool,
) -> Ask {
    match table.is_edited() {
        true => Ask::Edit(Edit { body: value, is_whole: true, client, is_brief: !representation }),
        false => Ask::Put { client, value, content_type, representation },
    }
}

/// What an operation asks of a table. Without a context it is about the item as the node finds it.
pub fn operation(table: &Table, operation: Bytes, client: Option<Context>, is_brief: bool) -> Ask {
    match client.filter(|_| table.is_edited()) {
        Some(client) => Ask::Edit(Edit { body: operation, is_whole: false, client, is_brief }),
        None => Ask::Operate { operation },
    }
}

/// The token of a client's own copy. That of a plain write may leave out dots, whose letters the next edit
/// would insert again.
pub fn token_after(key: &ItemKey, context: &Context) -> Result<String, Problem> {
    if context.is_empty() {
        let detail = "an earlier attempt has stored this edit, and others have written since: do not \
                      send it again, but read the item, and go on with what you get";
        return Err(Problem::new(Code::StoredBefore, detail).perhaps_stored());
    }
    Ok(token::of_read(key, context))
}

/// Turns the node's answer to an edit into an HTTP response. `preference` is what the client asked for
/// instead of the usual answer.
pub(super) fn answer(
    target: &Target<'_>,
    call: &Call<'_>,
    told: NodeResponse,
    preference: Option<&'static str>,
) -> Answer {
    let mut response = match told {
        NodeResponse::Written { context } => {
            let mut response = Response::new(Body::default());
            *response.status_mut() = StatusCode::NO_CONTENT;
            let token = token::header(&token_after(&target.key, &context)?);
            put_token(&mut response, Some(token));
            response
        }
        told => represent(target, call.said, &call.parts.headers, told, Done::Written)?,
    };
    if let Some(preference) = preference {
        let applied = HeaderValue::from_static(preference);
        (response.headers_mut()).insert(headers::PREFERENCE_APPLIED, applied);
    }
    Ok(response)
}
