//! Parses the `Idempotency-Key` header, with which retried writes are deduplicated.
//!
//! The IETF draft (`draft-ietf-httpapi-idempotency-key-header`) specifies a quoted string, but most
//! clients omit the quotes, so both forms are equivalent. A retry must have the same method,
//! content type, body and `expires`.

use hyper::HeaderMap;
use kinfold_causality::id::ItemKey;
use kinfold_causality::idempotency::IdempotencyRecord;

use crate::headers::{self, HeaderFlags};
use crate::problem::Problem;

/// Maximum length of an idempotency key, several times that of a UUID.
pub const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;

/// Builds a write's idempotency record, or returns `None` if the request has no idempotency key.
/// `fingerprint_parts` must be identical on every retry.
pub fn record_from_headers(
    header_flags: HeaderFlags,
    headers: &HeaderMap,
    item_key: &ItemKey,
    fingerprint_parts: &[&[u8]],
    expires: Option<&str>,
) -> Result<Option<IdempotencyRecord>, Problem> {
    let key = key_from_headers(header_flags, headers)?;
    Ok(key.map(|key| build_record(key, item_key, fingerprint_parts, expires)))
}

/// Returns whether a write has an idempotency key, and does not say that it is the first attempt.
pub fn may_be_retry(headers: &HeaderMap) -> bool {
    let is_first = headers.get(headers::ATTEMPT).is_some_and(|attempt| attempt == "1");
    headers.contains_key(headers::IDEMPOTENCY_KEY) && !is_first
}

/// Returns the unquoted `Idempotency-Key` header, or `None` if it is absent.
pub fn key_from_headers(
    header_flags: HeaderFlags,
    headers: &HeaderMap,
) -> Result<Option<&[u8]>, Problem> {
    if !header_flags.has(HeaderFlags::IDEMPOTENCY_KEY) {
        return Ok(None);
    }
    let value = headers::get_single(headers, &headers::IDEMPOTENCY_KEY)?;
    value.map(|value| parse_key(value.as_bytes())).transpose()
}

/// Builds an idempotency record from an idempotency key supplied in a request body.
pub fn record_from_key(
    key: &[u8],
    item_key: &ItemKey,
    fingerprint_parts: &[&[u8]],
    expires: Option<&str>,
) -> Result<IdempotencyRecord, Problem> {
    Ok(build_record(parse_key(key)?, item_key, fingerprint_parts, expires))
}

/// Strips optional quotes from an idempotency key and validates its length.
pub fn parse_key(key: &[u8]) -> Result<&[u8], Problem> {
    let key = key.trim_ascii();
    let unquoted = key.strip_prefix(b"\"").and_then(|key| key.strip_suffix(b"\""));
    let key = unquoted.unwrap_or(key);
    if !(1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&key.len()) {
        return Err(Problem::bad_request(format_args!(
            "an Idempotency-Key has 1 to {MAX_IDEMPOTENCY_KEY_BYTES} bytes; use a new UUID for \
             each write"
        )));
    }
    Ok(key)
}

fn build_record(
    key: &[u8],
    item_key: &ItemKey,
    fingerprint_parts: &[&[u8]],
    expires: Option<&str>,
) -> IdempotencyRecord {
    let expires = expires.map(str::as_bytes);
    let fingerprint_parts: Vec<&[u8]> = fingerprint_parts.iter().copied().chain(expires).collect();
    IdempotencyRecord::new(item_key, key, &fingerprint_parts)
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;
    use kinfold_causality::id::TableId;

    use super::*;

    fn parse_record(
        values: &[&'static str],
        body: &str,
    ) -> Result<Option<IdempotencyRecord>, Problem> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(headers::IDEMPOTENCY_KEY, HeaderValue::from_static(value));
        }
        let item_key = ItemKey::new(TableId(1), b"a", None);
        record_from_headers(
            HeaderFlags::from_headers(&headers),
            &headers,
            &item_key,
            &[body.as_bytes()],
            None,
        )
    }

    #[test]
    fn quoted_and_unquoted_keys_are_equivalent() {
        let unquoted = parse_record(&["8e03978e-40d5"], "{}").expect("fine");
        assert!(unquoted.is_some());
        assert_eq!(parse_record(&["\"8e03978e-40d5\""], "{}").expect("fine"), unquoted);
        assert_eq!(parse_record(&[" 8e03978e-40d5 "], "{}").expect("fine"), unquoted);
        assert_ne!(parse_record(&["8e03978e-40d6"], "{}").expect("fine"), unquoted);
        assert_ne!(parse_record(&["8e03978e-40d5"], "[]").expect("fine"), unquoted);
        assert_eq!(parse_record(&[], "{}").expect("fine"), None);
    }

    #[test]
    fn empty_or_repeated_key_is_rejected() {
        for invalid in [&["\"\""][..], &[""], &["a", "b"]] {
            assert!(parse_record(invalid, "{}").is_err(), "{invalid:?}");
        }
    }
}
