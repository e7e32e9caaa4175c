//! Writes to editable data types such as text and lists: a PUT of a modified copy, or an operation
//! with a causal context.
//!
//! Guarantees: a 204 response carries the complete context of the client's own copy. A response
//! with a view carries that view's context.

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

/// Builds the item operation for a PUT: an edit for an editable data type, and otherwise a plain
/// put.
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

/// Builds the item operation for a POST. Without a causal context, it applies to the item's current
/// state.
pub fn operation(table: &Table, operation: Bytes, client: Option<Context>, is_brief: bool) -> Ask {
    match client.filter(|_| table.is_edited()) {
        Some(client) => Ask::Edit(Edit { body: operation, is_whole: false, client, is_brief }),
        None => Ask::Operate { operation },
    }
}

/// Encodes the complete causal context of the client's copy. A plain write's token may omit dots,
/// which would make the next edit insert their characters again.
pub fn token_after(key: &ItemKey, context: &Context) -> Result<String, Problem> {
    if context.is_empty() {
        let detail = "an earlier attempt has stored this edit, and others have written since: do not \
                      send it again, but read the item, and go on with what you get";
        return Err(Problem::new(Code::StoredBefore, detail).perhaps_stored());
    }
    Ok(token::of_read(key, context))
}

/// Converts the result of an edit to an HTTP response. `preference` is echoed in
/// `Preference-Applied`.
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
