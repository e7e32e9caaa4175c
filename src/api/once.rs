//! `Idempotency-Key`: a write that is repeated with the same key counts as one write.
//!
//! The header is that of the IETF's draft (`draft-ietf-httpapi-idempotency-key-header`), which
//! writes the key as a quoted string; most clients send it bare. Both mean the same. A repeated
//! request must have the same method, content type, body and `expires`: `causality/once.rs` says
//! how it is handled.

use hyper::HeaderMap;

use super::headers::{self, RequestHeaders};
use super::problem::Problem;
use crate::protocol::id::ItemKey;
use crate::protocol::once::Once;

/// The longest key, in bytes: several times a UUID.
pub const MAX_KEY_BYTES: usize = 255;

/// The idempotency key of a write, if it has one. `request` are the parts that must be the same
/// each time.
pub fn of_request(
    said: RequestHeaders,
    headers: &HeaderMap,
    item: &ItemKey,
    request: &[&[u8]],
    expires: Option<&str>,
) -> Result<Option<Once>, Problem> {
    let key = key_of_request(said, headers)?;
    Ok(key.map(|key| named(key, item, request, expires)))
}

/// The text of a write's idempotency key, if it has one.
pub fn key_of_request(said: RequestHeaders, headers: &HeaderMap) -> Result<Option<&[u8]>, Problem> {
    if !said.has(RequestHeaders::IDEMPOTENCY_KEY) {
        return Ok(None);
    }
    let value = headers::single(headers, &headers::IDEMPOTENCY_KEY)?;
    value.map(|value| bare(value.as_bytes())).transpose()
}

/// Makes an idempotency key from a text that was not in a header.
pub fn of_text(
    key: &[u8],
    item: &ItemKey,
    request: &[&[u8]],
    expires: Option<&str>,
) -> Result<Once, Problem> {
    Ok(named(bare(key)?, item, request, expires))
}

/// The key without its quotes.
pub fn bare(key: &[u8]) -> Result<&[u8], Problem> {
    let key = key.trim_ascii();
    let unquoted = key.strip_prefix(b"\"").and_then(|key| key.strip_suffix(b"\""));
    let key = unquoted.unwrap_or(key);
    if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
        return Err(Problem::bad_request(format_args!(
            "an Idempotency-Key has 1 to {MAX_KEY_BYTES} bytes; a fresh UUID for each write does \
             well"
        )));
    }
    Ok(key)
}

fn named(key: &[u8], item: &ItemKey, request: &[&[u8]], expires: Option<&str>) -> Once {
    let expires = expires.map(str::as_bytes);
    let request: Vec<&[u8]> = request.iter().copied().chain(expires).collect();
    Once::new(item, key, &request)
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;
    use crate::protocol::id::TableId;

    fn once(values: &[&'static str], body: &str) -> Result<Option<Once>, Problem> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(headers::IDEMPOTENCY_KEY, HeaderValue::from_static(value));
        }
        let item = ItemKey::new(TableId(1), b"a", None);
        of_request(RequestHeaders::by(&headers), &headers, &item, &[body.as_bytes()], None)
    }

    #[test]
    fn a_key_is_the_same_quoted_and_bare() {
        let bare = once(&["8e03978e-40d5"], "{}").expect("fine");
        assert!(bare.is_some());
        assert_eq!(once(&["\"8e03978e-40d5\""], "{}").expect("fine"), bare);
        assert_eq!(once(&[" 8e03978e-40d5 "], "{}").expect("fine"), bare);
        assert_ne!(once(&["8e03978e-40d6"], "{}").expect("fine"), bare);
        assert_ne!(once(&["8e03978e-40d5"], "[]").expect("fine"), bare);
        assert_eq!(once(&[], "{}").expect("fine"), None);
    }

    #[test]
    fn no_key_and_two_keys_are_refused() {
        for wrong in [&["\"\""][..], &[""], &["a", "b"]] {
            assert!(once(wrong, "{}").is_err(), "{wrong:?}");
        }
    }
}
