//! Header names, and helpers for parsing request headers and building response headers.

use hyper::HeaderMap;
use hyper::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_SECURITY_POLICY,
    CONTENT_TYPE, ETAG, EXPECT, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH,
    IF_UNMODIFIED_SINCE, ORIGIN, TRANSFER_ENCODING,
};

use crate::problem::{ErrorCode, Problem};

pub use kinfold_net::headers::{
    ATTEMPT, CONFLICTS, CONTEXT, EXPIRES, IDEMPOTENCY_KEY, RECONCILE_ERROR, RECONCILER, REQUEST_ID,
    SENT, SIBLINGS, VERSION, WARNING,
};

/// The `Prefer` request header (RFC 7240).
pub const PREFER: HeaderName = HeaderName::from_static("prefer");
/// The `Preference-Applied` response header (RFC 7240).
pub const PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");

/// The default content type of a value written without one.
pub const OCTET_STREAM: &str = "application/octet-stream";
/// The JSON media type.
pub const JSON: &str = "application/json";

/// Maximum length of a stored content type, which is stored and replicated with every sibling. RFC
/// 6838 allows 127 + 1 + 127 characters.
pub const MAX_CONTENT_TYPE_BYTES: usize = 256;

/// Maximum length of free text in a response header. Module errors can be arbitrarily long, and
/// some clients limit all headers to 8 KiB.
const MAX_HEADER_VALUE_BYTES: usize = 1024;

/// A bit set that records which uncommon headers a request has. Scanning the headers once is faster
/// than looking up each of these usually absent headers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HeaderFlags(u16);

impl HeaderFlags {
    /// The request has an `Expect` header.
    pub const EXPECTATION: HeaderFlags = HeaderFlags(1);
    pub const PRECONDITION: HeaderFlags = HeaderFlags(1 << 1);
    /// The request has a `Content-Range` header.
    pub const RANGE: HeaderFlags = HeaderFlags(1 << 2);
    /// `Content-Encoding` names a coding.
    pub const CONTENT_CODING: HeaderFlags = HeaderFlags(1 << 10);
    /// `Transfer-Encoding` or `Content-Transfer-Encoding` names a coding that hyper does not decode.
    pub const TRANSFER_CODING: HeaderFlags = HeaderFlags(1 << 11);
    pub const CONTEXT: HeaderFlags = HeaderFlags(1 << 3);
    pub const PREFERENCE: HeaderFlags = HeaderFlags(1 << 4);
    pub const REQUEST_ID: HeaderFlags = HeaderFlags(1 << 5);
    pub const IDEMPOTENCY_KEY: HeaderFlags = HeaderFlags(1 << 7);
    pub const AUTHORIZATION: HeaderFlags = HeaderFlags(1 << 8);
    /// The request has an `Origin` or `Sec-Fetch-Site` header, as sent by browsers.
    pub const BROWSER: HeaderFlags = HeaderFlags(1 << 9);
    /// The request has an unrecognized `Kinfold-*` header.
    pub const UNKNOWN: HeaderFlags = HeaderFlags(1 << 6);

    /// Computes the flags for a request's headers.
    pub fn from_headers(headers: &HeaderMap) -> HeaderFlags {
        let flags = headers.keys().map(|name| match *name {
            EXPECT => HeaderFlags::EXPECTATION.0,
            IF_MATCH | IF_NONE_MATCH | IF_UNMODIFIED_SINCE => HeaderFlags::PRECONDITION.0,
            CONTENT_RANGE => HeaderFlags::RANGE.0,
            CONTENT_ENCODING if !is_one_of(headers, name, &["identity"]) => {
                HeaderFlags::CONTENT_CODING.0
            }
            TRANSFER_ENCODING if !is_one_of(headers, name, &["chunked"]) => {
                HeaderFlags::TRANSFER_CODING.0
            }
            AUTHORIZATION => HeaderFlags::AUTHORIZATION.0,
            ORIGIN => HeaderFlags::BROWSER.0,
            _ => match name.as_str() {
                "kinfold-context" => HeaderFlags::CONTEXT.0,
                "prefer" => HeaderFlags::PREFERENCE.0,
                "x-request-id" => HeaderFlags::REQUEST_ID.0,
                "idempotency-key" => HeaderFlags::IDEMPOTENCY_KEY.0,
                "sec-fetch-site" => HeaderFlags::BROWSER.0,
                "content-transfer-encoding" if !is_one_of(headers, name, &MIME_IDENTITIES) => {
                    HeaderFlags::TRANSFER_CODING.0
                }
                other if is_unknown_kinfold_header(other) => HeaderFlags::UNKNOWN.0,
                _ => 0,
            },
        });
        HeaderFlags(flags.fold(0, |all, flag| all | flag))
    }

    /// Returns true if `flag` is set.
    pub fn has(self, flag: HeaderFlags) -> bool {
        self.0 & flag.0 != 0
    }
}

/// The values of `Content-Transfer-Encoding` for a body that is not encoded (RFC 2045, section 6.2).
const MIME_IDENTITIES: [&str; 3] = ["7bit", "8bit", "binary"];

/// Returns whether the header occurs once, and has one of `values` in any case.
fn is_one_of(headers: &HeaderMap, name: &HeaderName, values: &[&str]) -> bool {
    matches!(get_single(headers, name), Ok(Some(given))
        if values.iter().any(|value| given.as_bytes().eq_ignore_ascii_case(value.as_bytes())))
}

/// Returns true for an unrecognized `Kinfold-*` header. Response headers count as known, because
/// some clients echo them.
pub fn is_unknown_kinfold_header(name: &str) -> bool {
    /// Headers used in the parts of a multipart sibling response.
    const MULTIPART_HEADERS: [&str; 3] = ["kinfold-dot", "kinfold-written-at", "kinfold-tombstone"];
    // Check the prefix first, which cheaply excludes almost all headers.
    name.starts_with("kinfold-") && {
        let known_headers = [
            CONTEXT,
            EXPIRES,
            SIBLINGS,
            CONFLICTS,
            RECONCILER,
            RECONCILE_ERROR,
            WARNING,
            VERSION,
            ATTEMPT,
            SENT,
        ];
        !known_headers.iter().any(|header| header == name) && !MULTIPART_HEADERS.contains(&name)
    }
}

/// Converts arbitrary text to a header value, truncating it and replacing invalid characters with
/// `?` or a space.
pub fn sanitized_value(text: &str) -> HeaderValue {
    let sanitized: String = text
        .chars()
        .take(MAX_HEADER_VALUE_BYTES)
        .map(|ch| match ch {
            ' '..='~' => ch,
            _ if ch.is_whitespace() => ' ',
            _ => '?',
        })
        .collect();
    HeaderValue::from_str(sanitized.trim()).unwrap_or(HeaderValue::from_static("?"))
}

/// Converts a stored content type to a header value. Falls back to `application/octet-stream` if
/// the content type is empty or invalid, which can happen when a WASM module supplied it.
pub fn content_type(stored_type: &str) -> HeaderValue {
    match stored_type {
        // Fast path: the most common types need no validation or copy.
        JSON => const { HeaderValue::from_static(JSON) },
        OCTET_STREAM => const { HeaderValue::from_static(OCTET_STREAM) },
        _ => match HeaderValue::from_str(stored_type) {
            Ok(value) if !value.is_empty() => value,
            _ => const { HeaderValue::from_static(OCTET_STREAM) },
        },
    }
}

/// Returns a stored content type for a JSON response, with the same fallback as [`content_type`].
pub fn content_type_text(stored_type: &str) -> &str {
    match stored_type {
        "" => OCTET_STREAM,
        _ if stored_type.bytes().all(|byte| matches!(byte, b' '..=b'~')) => stored_type,
        _ => OCTET_STREAM,
    }
}

/// The Content Security Policy for stored values. It allows only inline styles, and `sandbox` gives
/// the page a unique origin without scripts or forms.
const SANDBOX_CSP: HeaderValue =
    HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'; sandbox");
/// The `X-Content-Type-Options` value that stops browsers from guessing the content type.
pub const NO_SNIFFING: HeaderValue = HeaderValue::from_static("nosniff");

/// The `Cache-Control` value for responses that may be cached but must be revalidated.
const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");

/// The header capacity reserved for a GET response. Growing the map later costs as much as
/// inserting two headers.
pub const TYPICAL_HEADER_COUNT: usize = 12;

/// Sets the `ETag` header and makes the response cacheable with revalidation. Responses without an
/// ETag are not cacheable.
pub fn set_etag(headers: &mut HeaderMap, etag: HeaderValue) {
    headers.insert(ETAG, etag);
    headers.insert(CACHE_CONTROL, NO_CACHE);
}

/// Sets a stored value's `Content-Type`, plus a sandboxing Content Security Policy if a browser
/// might render that type as a page.
pub fn set_sandboxed_content_type(headers: &mut HeaderMap, stored_type: &str) {
    if !matches!(stored_type, JSON | OCTET_STREAM | "") {
        headers.insert(CONTENT_SECURITY_POLICY, SANDBOX_CSP);
    }
    headers.insert(CONTENT_TYPE, content_type(stored_type));
}

/// Formats a sibling count as a header value.
pub fn sibling_count(siblings: usize) -> HeaderValue {
    match siblings {
        // Fast path: almost all items have one sibling.
        1 => const { HeaderValue::from_static("1") },
        more => HeaderValue::from(more),
    }
}

/// Returns the request's `Content-Type`, or an empty string if it is absent or not ASCII.
pub fn content_type_or_empty(headers: &HeaderMap) -> &str {
    headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the request's `Content-Type`, or `None` if it is absent or empty.
pub fn request_content_type(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let Some(value) = get_single(headers, &CONTENT_TYPE)? else {
        return Ok(None);
    };
    let text = value
        .to_str()
        .map_err(|_| Problem::bad_request("Content-Type is not visible ASCII"))?
        .trim();
    if text.len() > MAX_CONTENT_TYPE_BYTES {
        return Err(Problem::bad_request(format_args!(
            "Content-Type is longer than {MAX_CONTENT_TYPE_BYTES} bytes"
        )));
    }
    Ok((!text.is_empty()).then_some(text))
}

/// Fails with 415 unless the body has an expected media type. A missing type,
/// `application/octet-stream` and the default of curl and urllib are accepted, because the body is
/// validated anyway.
pub fn require_content_type(headers: &HeaderMap, expected: &[&str]) -> Result<(), Problem> {
    const GENERIC_MEDIA_TYPES: [&str; 2] = [OCTET_STREAM, "application/x-www-form-urlencoded"];
    let Some(declared_type) = request_content_type(headers)? else {
        return Ok(());
    };
    let type_without_params = kinfold_net::headers::media_type(declared_type);
    let accepted_types = expected.iter().chain(&GENERIC_MEDIA_TYPES);
    if accepted_types
        .into_iter()
        .any(|media_type| media_type.eq_ignore_ascii_case(type_without_params))
    {
        return Ok(());
    }
    Err(Problem::new(
        ErrorCode::UnsupportedMediaType,
        format_args!("Content-Type is {type_without_params:?}; send {}", expected.join(" or ")),
    ))
}

/// Returns a header's value, or `None` if it is absent. Fails if it is repeated.
pub fn get_single<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a HeaderValue>, Problem> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    if values.next().is_some() {
        return Err(Problem::bad_request(format_args!("{name} is given twice")));
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tracked_header_sets_its_flag() {
        let tracked_headers = [
            (EXPECT, HeaderFlags::EXPECTATION),
            (IF_MATCH, HeaderFlags::PRECONDITION),
            (IF_NONE_MATCH, HeaderFlags::PRECONDITION),
            (IF_UNMODIFIED_SINCE, HeaderFlags::PRECONDITION),
            (CONTENT_ENCODING, HeaderFlags::CONTENT_CODING),
            (TRANSFER_ENCODING, HeaderFlags::TRANSFER_CODING),
            (CONTENT_RANGE, HeaderFlags::RANGE),
            (CONTEXT, HeaderFlags::CONTEXT),
            (PREFER, HeaderFlags::PREFERENCE),
            (REQUEST_ID, HeaderFlags::REQUEST_ID),
            (IDEMPOTENCY_KEY, HeaderFlags::IDEMPOTENCY_KEY),
            (AUTHORIZATION, HeaderFlags::AUTHORIZATION),
            (ORIGIN, HeaderFlags::BROWSER),
            (HeaderName::from_static("kinfold-contxt"), HeaderFlags::UNKNOWN),
        ];
        let mut all = HeaderMap::new();
        for (name, flags) in &tracked_headers {
            let value = HeaderValue::from_static("x");
            let single_header = HeaderMap::from_iter([(name.clone(), value.clone())]);
            assert_eq!(HeaderFlags::from_headers(&single_header), *flags, "{name}");
            all.insert(name, value);
        }
        assert!(
            tracked_headers.iter().all(|(_, flags)| HeaderFlags::from_headers(&all).has(*flags))
        );
        all.clear();
        all.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        all.insert(SIBLINGS, HeaderValue::from_static("1"));
        assert_eq!(HeaderFlags::from_headers(&all), HeaderFlags(0));
        assert!(tracked_headers.iter().all(|(_, flags)| !HeaderFlags(0).has(*flags)));
    }
}
