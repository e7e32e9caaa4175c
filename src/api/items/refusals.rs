//! Rejects request headers that kinfold cannot honour and must not silently ignore.

use hyper::HeaderMap;
use hyper::header::{
    CONTENT_ENCODING, CONTENT_RANGE, HeaderName, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE,
};

use super::super::headers::{self, RequestHeaders};
use super::super::problem::{Code, Problem};

/// Rejects the given precondition headers, which eventual tables cannot enforce.
pub fn refuse_preconditions(
    said: RequestHeaders,
    request: &HeaderMap,
    refused: &[HeaderName],
) -> Result<(), Problem> {
    if !said.has(RequestHeaders::PRECONDITION) {
        return Ok(());
    }
    match refused.iter().find(|name| request.contains_key(*name)) {
        None => Ok(()),
        Some(name) => Err(Problem::bad_request(format_args!(
            "{name} is not offered in eventual tables, where every replica takes every write. Send \
             the Kinfold-Context that you read: concurrent writes become siblings, and none is \
             lost. Tables with consistency = \"strict\" take {name}"
        ))),
    }
}

pub fn refuse_conditional_write(said: RequestHeaders, request: &HeaderMap) -> Result<(), Problem> {
    refuse_preconditions(said, request, &[IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE])
}

/// Rejects `Content-Range` and `Content-Encoding`, which change the meaning of the body but would
/// not be stored.
pub fn refuse_partial_content(said: RequestHeaders, request: &HeaderMap) -> Result<(), Problem> {
    if !said.has(RequestHeaders::CODING_OR_RANGE) {
        return Ok(());
    }
    if request.contains_key(CONTENT_RANGE) {
        return Err(Problem::bad_request(
            "Content-Range is not offered: a PUT replaces the whole value",
        ));
    }
    match headers::single(request, &CONTENT_ENCODING)? {
        Some(encoding) if !encoding.as_bytes().eq_ignore_ascii_case(b"identity") => {
            Err(Problem::new(
                Code::UnsupportedMediaType,
                "Content-Encoding is not kept; send the bytes plain, or encoded under a \
                 Content-Type that says so",
            ))
        }
        _ => Ok(()),
    }
}
