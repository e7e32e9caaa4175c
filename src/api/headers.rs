//! The API's own headers, and texts for headers.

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

/// RFC 7240.
pub const PREFER: HeaderName = HeaderName::from_static("prefer");
/// RFC 7240.
pub const PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");

/// The type of bytes for which no client has given a type.
pub const OCTET_STREAM: &str = "application/octet-stream";
/// The type of siblings, and of many values.
pub const JSON: &str = "application/json";

/// The longest content type that is stored, in bytes: it is kept with every
/// version and travels with it. RFC 6838 allows names of 127 + 1 + 127.
pub const MAX_CONTENT_TYPE_BYTES: usize = 256;

/// The longest text in a header, in bytes: a module's reason may be of any length, and some clients
/// accept only 8 KiB for all headers.
const MAX_TEXT_BYTES: usize = 1024;

/// Which groups of rarely used headers a request has. They are found in one pass over the headers,
/// since searching for each missing header takes longer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestHeaders(u16);

impl RequestHeaders {
    /// The request has one of these headers.
    pub const EXPECTATION: RequestHeaders = RequestHeaders(1);
    pub const PRECONDITION: RequestHeaders = RequestHeaders(1 << 1);
    pub const CODING_OR_RANGE: RequestHeaders = RequestHeaders(1 << 2);
    pub const CONTEXT: RequestHeaders = RequestHeaders(1 << 3);
    pub const PREFERENCE: RequestHeaders = RequestHeaders(1 << 4);
    pub const REQUEST_ID: RequestHeaders = RequestHeaders(1 << 5);
    pub const IDEMPOTENCY_KEY: RequestHeaders = RequestHeaders(1 << 7);
    pub const AUTHORIZATION: RequestHeaders = RequestHeaders(1 << 8);
    /// Headers in which browsers describe the page that sent the request.
    pub const BROWSER: RequestHeaders = RequestHeaders(1 << 9);
    /// A header that begins like ours, and is none of them.
    pub const UNKNOWN: RequestHeaders = RequestHeaders(1 << 6);

    /// Finds out which groups these headers belong to.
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

    /// Whether this group is present.
    pub fn has(self, one: RequestHeaders) -> bool {
        self.0 & one.0 != 0
    }
}

/// Whether a header's name begins like ours but belongs neither to requests nor to answers, which
/// some clients send back.
pub fn is_unknown(name: &str) -> bool {
    /// Further names, from the parts of siblings.
    const OF_PARTS: [&str; 3] = ["kinfold-dot", "kinfold-written-at", "kinfold-tombstone"];
    // Hardly any header begins like this, and each request has several headers.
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

/// Any text as a header: characters that a header cannot hold become `?` or a space.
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

/// A stored content type as a header. A module may have given one that no header can hold: then the
/// type is left out.
pub fn content_type(stored: &str) -> HeaderValue {
    match stored {
        // These most frequent types need neither a check nor a copy.
        JSON => const { HeaderValue::from_static(JSON) },
        OCTET_STREAM => const { HeaderValue::from_static(OCTET_STREAM) },
        _ => match HeaderValue::from_str(stored) {
            Ok(value) if !value.is_empty() => value,
            _ => const { HeaderValue::from_static(OCTET_STREAM) },
        },
    }
}

/// A stored content type in a JSON document, as the header would give it.
pub fn content_type_text(stored: &str) -> &str {
    match stored {
        "" => OCTET_STREAM,
        _ if stored.bytes().all(|byte| matches!(byte, b' '..=b'~')) => stored,
        _ => OCTET_STREAM,
    }
}

/// What a browser may do with a stored value when it opens it: show it with the value's own styles.
/// `sandbox` treats it as a page of a separate origin, without scripts and forms.
const CONFINED: HeaderValue =
    HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'; sandbox");
/// Sent to browsers with every answer, since they would guess the type from the bytes otherwise.
pub const NO_SNIFFING: HeaderValue = HeaderValue::from_static("nosniff");

/// The header of answers that a cache may keep if it asks each time whether they are still valid.
const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");

/// For how many headers the answer to a GET has room: making room later costs as much as two
/// headers.
pub const USUAL: usize = 12;

/// Gives an answer its entity tag, by which a client or a cache asks whether it is still valid.
/// Caches may not keep answers without a tag.
pub fn tag(fields: &mut HeaderMap, tag: HeaderValue) {
    fields.insert(ETAG, tag);
    fields.insert(CACHE_CONTROL, NO_CACHE);
}

/// Sets the type of a stored value, and keeps it from acting as a page of this node. Types that no
/// browser takes for a page need no policy.
pub fn confine(fields: &mut HeaderMap, stored: &str) {
    if !matches!(stored, JSON | OCTET_STREAM | "") {
        fields.insert(CONTENT_SECURITY_POLICY, CONFINED);
    }
    fields.insert(CONTENT_TYPE, content_type(stored));
}

/// The number of siblings as a header.
pub fn count(siblings: usize) -> HeaderValue {
    match siblings {
        // The number is nearly always one.
        1 => const { HeaderValue::from_static("1") },
        more => HeaderValue::from(more),
    }
}

/// The `Content-Type` of a request; none when it has none or an empty one.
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

/// Refuses a body whose type is not one of these. A missing type, octets, and the defaults of curl
/// and urllib are accepted, since the bytes are checked anyway.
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

/// A header that may come once at most.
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
