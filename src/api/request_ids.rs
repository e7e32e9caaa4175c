//! Request ids: each answer has its request's id, which is the client's own or a new one.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::HeaderValue;

use super::headers::{self, RequestHeaders};

/// The longest request id that is accepted from a client, in bytes: the log writes it on every
/// line.
const MAX_REQUEST_ID_BYTES: usize = 128;
/// The length of the largest u64 in decimal.
const MAX_NUMBER_DIGITS: usize = 20;

/// Makes a node's request ids: each has the node's name, its start, and a number.
pub(super) struct RequestIds {
    prefix: String,
    given: AtomicU64,
}

impl RequestIds {
    /// Makes ids with this prefix.
    pub fn new(prefix: String) -> Self {
        RequestIds { prefix, given: AtomicU64::new(0) }
    }

    /// The client's own id if it is valid, else a new one.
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
        // The prefix has only letters, digits, dots, hyphens and underscores, which a header can
        // hold.
        HeaderValue::from_maybe_shared(Bytes::from(id)).unwrap_or(HeaderValue::from_static("?"))
    }
}

/// A number in decimal. Every request needs one, so this avoids the cost of `format!`.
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
