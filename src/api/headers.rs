//! Header names, and helpers for parsing request headers and building response headers.

use hyper::HeaderMap;
use hyper::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_SECURITY_POLICY,
    CONTENT_TYPE, ETAG, EXPECT, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH,
    IF_UNMODIFIED_SINCE, ORIGIN,
};

use super::problem::{Code, Problem};

pub use kinfold_client::headers::{
    ATTEMPT, CONTEXT, EXPIRES, IDEMPOTENCY_KEY, RECONCILE_ERROR, RECONCILER, REQUEST_ID, SENT,
    SIBLINGS, VERSION, WARNING,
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
const MAX_TEXT_BYTES: usize = 1024;

/// A bit set of the uncommon headers present in a request. One pass over the headers is faster than
/// a lookup for each absent one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestHeaders(u16);

impl RequestHeaders {
    /// The request has an `Expect` header.
    pub const EXPECTATION: RequestHeaders = RequestHeaders(1);
    pub const PRECONDITION: RequestHeaders = RequestHeaders(1 << 1);
    pub const CODING_OR_RANGE: RequestHeaders = RequestHeaders(1 << 2);
    pub const CONTEXT: RequestHeaders = RequestHeaders(1 << 3);
    pub const PREFERENCE: RequestHeaders = RequestHeaders(1 << 4);
    pub const REQUEST_ID: RequestHeaders = RequestHeaders(1 << 5);
    pub const IDEMPOTENCY_KEY: RequestHeaders = RequestHeaders(1 << 7);
    pub const AUTHORIZATION: RequestHeaders = RequestHeaders(1 << 8);
    /// The request has an `Origin` or `Sec-Fetch-Site` header, as sent by browsers.
    pub const BROWSER: RequestHeaders = RequestHeaders(1 << 9);
    /// The request has an unrecognized `Kinfold-*` header.
    pub const UNKNOWN: RequestHeaders = RequestHeaders(1 << 6);

    /// Computes the flags for a request's headers.
    pub fn by(headers: &HeaderMap) -> RequestHeaders {
        let said = headers.keys().map(|name| match *name {
            EXPECT => RequestHeaders::EXPECTATION.0,
            IF_MATCH | IF_NONE_MATCH | IF_UNMODIFIED_SINCE => RequestHeaders::PRECONDITION.0,
            CONTENT_ENCODING | CONTENT_RANGE => RequestHeaders::CODING_OR_RANGE.0,
            AUTHORIZATION => RequestHeaders::AUTHORIZATION.0,
            ORIGIN => RequestHeaders::BROWSER.0,
            _ => match name.as_str() {
                "kinfold-context" => RequestHeaders::CONTEXT.0,
                "prefer" => RequestHeaders::PREFERENCE.0,
                "x-request-id" => RequestHeaders::REQUEST_ID.0,
                "idempotency-key" => RequestHeaders::IDEMPOTENCY_KEY.0,
                "sec-fetch-site" => RequestHeaders::BROWSER.0,
                other if is_unknown(other) => RequestHeaders::UNKNOWN.0,
                _ => 0,
            },
        });
        RequestHeaders(said.fold(0, |all, one| all | one))
    }

    /// Returns true if `flag` is set.
    pub fn has(self, one: RequestHeaders) -> bool {
        self.0 & one.0 != 0
    }
}

/// Returns true for an unrecognized `Kinfold-*` header. Response headers count as known, because
/// some clients echo them.
pub fn is_unknown(name: &str) -> bool {
    /// Headers used in the parts of a multipart sibling response.
    const OF_PARTS: [&str; 3] = ["kinfold-dot", "kinfold-written-at", "kinfold-tombstone"];
    // Check the prefix first, which cheaply excludes almost all headers.
    name.starts_with("kinfold-") && {
        let ours = [
            CONTEXT,
            EXPIRES,
            SIBLINGS,
            RECONCILER,
            RECONCILE_ERROR,
            WARNING,
            VERSION,
            ATTEMPT,
            SENT,
        ];
        !ours.iter().any(|one| one == name) && !OF_PARTS.contains(&name)
    }
}

/// Converts arbitrary text to a header value, truncating it and replacing invalid characters with
/// `?` or a space.
pub fn text(text: &str) -> HeaderValue {
    let fit: String = text
        .chars()
        .take(MAX_TEXT_BYTES)
        .map(|letter| match letter {
            ' '..='~' => letter,
            _ if letter.is_whitespace() => ' ',
            _ => '?',
        })
        .collect();
    HeaderValue::from_str(fit.trim()).unwrap_or(HeaderValue::from_static("?"))
}

/// Converts a stored content type to a header value. Falls back to `application/octet-stream` if it
/// is empty or invalid, as a module's may be.
pub fn content_type(stored: &str) -> HeaderValue {
    match stored {
        // Fast path: the most common types need no validation or copy.
        JSON => const { HeaderValue::from_static(JSON) },
        OCTET_STREAM => const { HeaderValue::from_static(OCTET_STREAM) },
        _ => match HeaderValue::from_str(stored) {
            Ok(value) if !value.is_empty() => value,
            _ => const { HeaderValue::from_static(OCTET_STREAM) },
        },
    }
}

/// Returns a stored content type for a JSON response, with the same fallback as [`content_type`].
pub fn content_type_text(stored: &str) -> &str {
    match stored {
        "" => OCTET_STREAM,
        _ if stored.bytes().all(|byte| matches!(byte, b' '..=b'~')) => stored,
        _ => OCTET_STREAM,
    }
}

/// The Content Security Policy for stored values. It allows only inline styles, and `sandbox` gives
/// the page a unique origin without scripts or forms.
const CONFINED: HeaderValue =
    HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'; sandbox");
/// The `X-Content-Type-Options` value that stops browsers from guessing the content type.
pub const NO_SNIFFING: HeaderValue = HeaderValue::from_static("nosniff");

/// The `Cache-Control` value for responses that may be cached but must be revalidated.
const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");

/// The header capacity reserved for a GET response. Growing the map later costs as much as
/// inserting two headers.
pub const USUAL: usize = 12;

/// Sets the `ETag` header and makes the response cacheable with revalidation. Responses without an
/// ETag are not cacheable.
pub fn tag(fields: &mut HeaderMap, tag: HeaderValue) {
    fields.insert(ETAG, tag);
    fields.insert(CACHE_CONTROL, NO_CACHE);
}

/// Sets a stored value's `Content-Type`, plus a sandboxing Content Security Policy if a browser
/// might render that type as a page.
pub fn confine(fields: &mut HeaderMap, stored: &str) {
    if !matches!(stored, JSON | OCTET_STREAM | "") {
        fields.insert(CONTENT_SECURITY_POLICY, CONFINED);
    }
    fields.insert(CONTENT_TYPE, content_type(stored));
}

/// Formats a sibling count as a header value.
pub fn count(siblings: usize) -> HeaderValue {
    match siblings {
        // Fast path: almost all items have one sibling.
        1 => const { HeaderValue::from_static("1") },
        more => HeaderValue::from(more),
    }
}

/// Returns the request's `Content-Type`, or `None` if it is absent or empty.
pub fn request_content_type(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let Some(value) = single(headers, &CONTENT_TYPE)? else {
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
    const UNTOLD: [&str; 2] = [OCTET_STREAM, "application/x-www-form-urlencoded"];
    let Some(given) = request_content_type(headers)? else {
        return Ok(());
    };
    let essence = given.split(';').next().unwrap_or_default().trim();
    let known = expected.iter().chain(&UNTOLD);
    if known.into_iter().any(|one| one.eq_ignore_ascii_case(essence)) {
        return Ok(());
    }
    Err(Problem::new(
        Code::UnsupportedMediaType,
        format_args!("Content-Type is {essence:?}; send {}", expected.join(" or ")),
    ))
}

/// Returns a header's value, or `None` if it is absent. Fails if it is repeated.
pub fn single<'a>(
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
    fn every_header_that_is_heeded_is_seen() {
        let heeded = [
            (EXPECT, RequestHeaders::EXPECTATION),
            (IF_MATCH, RequestHeaders::PRECONDITION),
            (IF_NONE_MATCH, RequestHeaders::PRECONDITION),
            (IF_UNMODIFIED_SINCE, RequestHeaders::PRECONDITION),
            (CONTENT_ENCODING, RequestHeaders::CODING_OR_RANGE),
            (CONTENT_RANGE, RequestHeaders::CODING_OR_RANGE),
            (CONTEXT, RequestHeaders::CONTEXT),
            (PREFER, RequestHeaders::PREFERENCE),
            (REQUEST_ID, RequestHeaders::REQUEST_ID),
            (IDEMPOTENCY_KEY, RequestHeaders::IDEMPOTENCY_KEY),
            (AUTHORIZATION, RequestHeaders::AUTHORIZATION),
            (ORIGIN, RequestHeaders::BROWSER),
            (HeaderName::from_static("kinfold-contxt"), RequestHeaders::UNKNOWN),
        ];
        let mut all = HeaderMap::new();
        for (name, said) in &heeded {
            let value = HeaderValue::from_static("x");
            let alone = HeaderMap::from_iter([(name.clone(), value.clone())]);
            assert_eq!(RequestHeaders::by(&alone), *said, "{name}");
            all.insert(name, value);
        }
        assert!(heeded.iter().all(|(_, said)| RequestHeaders::by(&all).has(*said)));
        all.clear();
        all.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        all.insert(SIBLINGS, HeaderValue::from_static("1"));
        assert_eq!(RequestHeaders::by(&all), RequestHeaders(0));
        assert!(heeded.iter().all(|(_, said)| !RequestHeaders(0).has(*said)));
    }
}
