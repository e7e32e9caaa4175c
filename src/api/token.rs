//! Encodes and parses `Kinfold-Context`, the header that carries an item's causal context.
//!
//! An invalid token is rejected with the reason and advice on what to send instead.

use hyper::HeaderMap;
use hyper::header::HeaderValue;

use super::headers::{self, RequestHeaders};
use super::problem::{Code, Problem};
use crate::format::token::{with_read, with_write};
use crate::protocol::context::Context;
use crate::protocol::id::ItemKey;

pub use crate::format::token::{MAX_TOKEN_CHARS, MAX_TOKEN_CLOUD, decode, of_read, of_write};

fn value(token: &[u8]) -> HeaderValue {
    HeaderValue::from_bytes(token).expect("base64url is visible ASCII")
}

/// Encodes the causal context returned by a read as a header value.
pub fn header_of_read(key: &ItemKey, context: &Context) -> HeaderValue {
    with_read(key, context, value)
}

/// Encodes the causal context returned by a write as a header value.
pub fn header_of_write(key: &ItemKey, context: &Context) -> HeaderValue {
    with_write(key, context, value)
}

/// Converts an encoded context token to a header value.
pub fn header(token: &str) -> HeaderValue {
    value(token.as_bytes())
}

/// Parses the request's causal context for the item `key`. Returns `None` if the header is absent.
pub fn of_request(
    said: RequestHeaders,
    headers: &HeaderMap,
    key: &ItemKey,
) -> Result<Option<Context>, Problem> {
    if !said.has(RequestHeaders::CONTEXT) {
        return Ok(None);
    }
    let mut values = headers.get_all(headers::CONTEXT).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(refused("it is given twice"));
    }
    let token = value.to_str().map_err(|_| refused("it is not ASCII"))?;
    of_text(key, token).map(Some)
}

/// Decodes a context token. Fails if it is malformed or belongs to another item.
pub fn of_text(key: &ItemKey, token: &str) -> Result<Context, Problem> {
    decode(key, token).map_err(refused)
}

fn refused(why: &str) -> Problem {
    Problem::new(
        Code::InvalidContext,
        format_args!(
            "the Kinfold-Context of this request cannot be used: {why}. Send one that a GET or \
             PUT of this very item returned, or none"
        ),
    )
}
