//! Encodes and parses `Kinfold-Context`, the header that carries an item's causal context.
//!
//! An invalid token is rejected with the reason and advice on what to send instead.

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use kinfold_causality::context::Context;
use kinfold_causality::id::ItemKey;
use kinfold_protocol::format::token::{with_read_token, with_write_token};

use crate::headers::{self, HeaderFlags};
use crate::problem::{ErrorCode, Problem};

pub use kinfold_protocol::format::token::{
    MAX_TOKEN_CHARS, decode, encode_for_read, encode_for_siblings, encode_for_write,
};

fn header_value(token: &[u8]) -> HeaderValue {
    HeaderValue::from_bytes(token).expect("base64url is visible ASCII")
}

/// Encodes the causal context returned by a read as a header value.
pub fn header_for_read(key: &ItemKey, context: &Context) -> HeaderValue {
    with_read_token(key, context, header_value)
}

/// Encodes the causal context returned by a write as a header value.
pub fn header_for_write(key: &ItemKey, context: &Context) -> HeaderValue {
    with_write_token(key, context, header_value)
}

/// Converts an encoded context token to a header value.
pub fn to_header(token: &str) -> HeaderValue {
    header_value(token.as_bytes())
}

/// Parses the request's causal context for the item `key`. Returns `None` if the header is absent.
pub fn from_headers(
    header_flags: HeaderFlags,
    headers: &HeaderMap,
    key: &ItemKey,
) -> Result<Option<Context>, Problem> {
    if !header_flags.has(HeaderFlags::CONTEXT) {
        return Ok(None);
    }
    let mut values = headers.get_all(headers::CONTEXT).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(invalid_context("the header is given twice"));
    }
    let token = value.to_str().map_err(|_| invalid_context("the header is not ASCII"))?;
    parse(key, token).map(Some)
}

/// Decodes a context token. Fails if it is malformed or belongs to another item.
pub fn parse(key: &ItemKey, token: &str) -> Result<Context, Problem> {
    decode(key, token).map_err(invalid_context)
}

fn invalid_context(reason: &str) -> Problem {
    Problem::new(
        ErrorCode::InvalidContext,
        format_args!(
            "the Kinfold-Context of this request cannot be used: {reason}. Send one that a GET or \
             PUT of the same item returned, or none"
        ),
    )
}
