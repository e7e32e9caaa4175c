//! Assigns the `X-Request-Id` of each response, reusing the client's id if it sent one.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::HeaderValue;

use crate::headers::{self, HeaderFlags};

/// Maximum length of a client-supplied request id, which appears in every log line for the request.
const MAX_REQUEST_ID_BYTES: usize = 128;
/// The length of the largest u64 in decimal.
const MAX_U64_DIGITS: usize = 20;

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
        let mut digits = [0; MAX_U64_DIGITS];
        let number =
            format_decimal(self.next_sequence.fetch_add(1, Ordering::Relaxed), &mut digits);
        let mut id = Vec::with_capacity(self.prefix.len() + number.len());
        id.extend_from_slice(self.prefix.as_bytes());
        id.extend_from_slice(number);
        // The prefix contains only letters, digits, dots, hyphens and underscores, so the header
        // value is valid.
        HeaderValue::from_maybe_shared(Bytes::from(id)).unwrap_or(HeaderValue::from_static("?"))
    }
}

/// Formats a number without the overhead of `format!`, because this runs for every request.
fn format_decimal(mut number: u64, digits: &mut [u8; MAX_U64_DIGITS]) -> &[u8] {
    let mut start = digits.len();
    loop {
        start -= 1;
        digits[start] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return &digits[start..];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_in_decimal() {
        for number in [0, 9, 10, 1_234_567_890, u64::MAX] {
            let mut digits = [0; MAX_U64_DIGITS];
            assert_eq!(format_decimal(number, &mut digits), number.to_string().as_bytes());
        }
    }
}
