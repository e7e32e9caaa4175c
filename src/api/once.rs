//! Parses the `Idempotency-Key` header, with which retried writes are deduplicated.
//!
//! The IETF draft (`draft-ietf-httpapi-idempotency-key-header`) specifies a quoted string, but most
//! clients omit the quotes, so both forms are equivalent. A retry must have the same method,
//! content type, body and `expires`.

use hyper::HeaderMap;

use super::headers::{self, RequestHeaders};
use super::problem::Problem;
use crate::protocol::id::ItemKey;
use crate::protocol::once::Once;

/// Maximum length of an idempotency key, several times that of a UUID.
pub const MAX_KEY_BYTES: usize = 255;

/// Builds a write's idempotency record, or returns `None` if it has no key. `fingerprint_parts`
/// must be identical on every retry.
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

/// Returns the unquoted `Idempotency-Key` header, or `None` if it is absent.
pub fn key_of_request(said: RequestHeaders, headers: &HeaderMap) -> Result<Option<&[u8]>, Problem> {
    if !said.has(RequestHeaders::IDEMPOTENCY_KEY) {
        return Ok(None);
    }
    let value = headers::single(headers, &headers::IDEMPOTENCY_KEY)?;
    value.map(|value| bare(value.as_bytes())).transpose()
}

/// Builds an idempotency record from a key supplied in a request body.
pub fn of_text(
    key: &[u8],
    item: &ItemKey,
    request: &[&[u8]],
    expires: Option<&str>,
) -> Result<Once, Problem> {
    Ok(named(bare(key)?, item, request, expires))
}

/// Strips optional quotes from an idempotency key and validates its length.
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
