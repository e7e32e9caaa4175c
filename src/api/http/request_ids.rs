//! Assigns the `X-Request-Id` of each response, reusing the client's id if it sent one.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::HeaderValue;

use crate::headers::{self, HeaderFlags};

/// Maximum length of a client-supplied request id, which appears in every log line for the request.
const MAX_REQUEST_ID_BYTES: usize = 128;

/// Generates request ids from the node's name, its start time and a sequence number.
pub(super) struct RequestIdGenerator {
    prefix: String,
    next_sequence: AtomicU64,
}

impl RequestIdGenerator {
    /// Creates a generator whose ids start with `prefix`.
    pub fn new(prefix: String) -> Self {
        RequestIdGenerator { prefix, next_sequence: AtomicU64::new(0) }
    }

    /// Returns the client's request id if it is valid, and otherwise generates one.
    pub fn for_request(&self, header_flags: HeaderFlags, headers: &HeaderMap) -> HeaderValue {
        let is_valid = |id: &&HeaderValue| {
            let mut bytes = id.as_bytes().iter();
            (1..=MAX_REQUEST_ID_BYTES).contains(&id.len())
                && bytes.all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/+=@".contains(byte))
        };
        if header_flags.has(HeaderFlags::REQUEST_ID)
            && let Some(id) = headers.get(headers::REQUEST_ID).filter(is_valid)
        {
            return id.clone();
        }
        let mut digits = itoa::Buffer::new();
        let number = digits.format(self.next_sequence.fetch_add(1, Ordering::Relaxed)).as_bytes();
        let mut id = Vec::with_capacity(self.prefix.len() + number.len());
        id.extend_from_slice(self.prefix.as_bytes());
        id.extend_from_slice(number);
        // The prefix contains only letters, digits, dots, hyphens and underscores, so the header
        // value is valid.
        HeaderValue::from_maybe_shared(Bytes::from(id)).unwrap_or(HeaderValue::from_static("?"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_ids_are_numbered_in_decimal() {
        let generator = RequestIdGenerator::new("a-".to_owned());
        let headers = HeaderMap::new();
        let next_id = || generator.for_request(HeaderFlags::from_headers(&headers), &headers);
        assert_eq!(next_id(), "a-0");
        generator.next_sequence.store(u64::MAX, Ordering::Relaxed);
        assert_eq!(next_id(), "a-18446744073709551615");
    }
}
