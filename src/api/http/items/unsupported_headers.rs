//! Rejects request headers that kinfold cannot honour and must not silently ignore.

use hyper::HeaderMap;
use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};

use crate::headers::HeaderFlags;
use crate::problem::Problem;

/// Rejects the given precondition headers, which eventual tables cannot enforce.
pub fn reject_preconditions(
    header_flags: HeaderFlags,
    request_headers: &HeaderMap,
    unsupported_headers: &[HeaderName],
) -> Result<(), Problem> {
    if !header_flags.has(HeaderFlags::PRECONDITION) {
        return Ok(());
    }
    match unsupported_headers.iter().find(|name| request_headers.contains_key(*name)) {
        None => Ok(()),
        Some(name) => Err(Problem::bad_request(format_args!(
            "{name} is not supported in eventual tables, where every replica accepts every \
             write. Send the Kinfold-Context that you read: concurrent writes become siblings, \
             and none is lost. Tables with consistency = \"strict\" take {name}"
        ))),
    }
}

pub fn reject_conditional_write(
    header_flags: HeaderFlags,
    request_headers: &HeaderMap,
) -> Result<(), Problem> {
    reject_preconditions(
        header_flags,
        request_headers,
        &[IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE],
    )
}

/// Rejects `Content-Range`, which changes the meaning of the body.
pub fn reject_partial_content(header_flags: HeaderFlags) -> Result<(), Problem> {
    if header_flags.has(HeaderFlags::RANGE) {
        return Err(Problem::bad_request(
            "Content-Range is not supported: a PUT replaces the whole value",
        ));
    }
    Ok(())
}
