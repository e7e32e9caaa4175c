//! Assigns the `X-Request-Id` of each response, reusing the client's id if it sent one.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::HeaderValue;

use super::headers::{self, RequestHeaders};

/// Maximum length of a client-supplied request id, which appears in every log line for the request.
const MAX_REQUEST_ID_BYTES: usize = 128;
/// The length of the largest u64 in decimal.
const MAX_NUMBER_DIGITS: usize = 20;

/// Generates request ids from the node's name, its start time and a sequence number.
pub(super) struct RequestIds {
    prefix: String,
    given: AtomicU64,
}

impl RequestIds {
    /// Creates a generator whose ids start with `prefix`.
    pub fn new(prefix: String) -> Self {
        RequestIds { prefix, given: AtomicU64::new(0) }
    }

    /// Returns the client's request id if it is valid, and otherwise generates one.
    pub fn of(&self, said: RequestHeaders, headers: &HeaderMap) -> HeaderValue {
        let is_sane = |id: &&HeaderValue| {
            let mut bytes = id.as_bytes().iter();
            (1..=MAX_REQUEST_ID_BYTES).contains(&id.len())
                && bytes.all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/+=@".contains(byte))
        };
        if said.has(RequestHeaders::REQUEST_ID)
            && let Some(id) = headers.get(headers::REQUEST_ID).filter(is_sane)
        {
            return id.clone();
        }
        let mut digits = [0; MAX_NUMBER_DIGITS];
        let number = decimal(self.given.fetch_add(1, Ordering::Relaxed), &mut digits);
        let mut id = Vec::with_capacity(self.prefix.len() + number.len());
        id.extend_from_slice(self.prefix.as_bytes());
        id.extend_from_slice(number);
        // The prefix contains only letters, digits, dots, hyphens and underscores, so the header
        // value is valid.
        HeaderValue::from_maybe_shared(Bytes::from(id)).unwrap_or(HeaderValue::from_static("?"))
    }
}

/// Formats a number without the overhead of `format!`, because this runs for every request.
fn decimal(mut number: u64, digits: &mut [u8; MAX_NUMBER_DIGITS]) -> &[u8] {
    let mut first = digits.len();
    loop {
        first -= 1;
        digits[first] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return &digits[first..];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_in_decimal() {
        for number in [0, 9, 10, 1_234_567_890, u64::MAX] {
            let mut digits = [0; MAX_NUMBER_DIGITS];
            assert_eq!(decimal(number, &mut digits), number.to_string().as_bytes());
        }
    }
}
