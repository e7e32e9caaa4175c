//! Encodes an item's siblings for clients, as JSON or `multipart/mixed`.

pub(crate) mod views;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, Bytes, BytesMut};
use kinfold_causality::expiry::NEVER_EXPIRES_US;
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_causality::timestamp;
use schemars::JsonSchema;
use serde::{Serialize, Serializer};

use self::views::{SiblingViews, shown_siblings};
use crate::headers;

/// Formats microseconds since the Unix epoch as an RFC 3339 timestamp in UTC.
pub fn rfc3339(time_us: u64) -> String {
    timestamp::format(time_us, 6)
}

/// Formats an expiry time as RFC 3339. Returns `None` if the item never expires.
pub fn format_expiry(expires_at_us: u64) -> Option<String> {
    (expires_at_us != NEVER_EXPIRES_US).then(|| rfc3339(expires_at_us))
}

/// Serializes bytes as base64 without an intermediate buffer.
#[derive(Debug, JsonSchema)]
#[schemars(inline, description = "In base64.", extend("contentEncoding" = "base64"))]
pub struct Base64<'a>(#[schemars(with = "String")] pub &'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &STANDARD))
    }
}

/// An item's concurrent versions.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Siblings")]
pub(crate) struct SiblingsBody<'a> {
    context: &'a str,
    siblings: Vec<SiblingJson<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct SiblingJson<'a> {
    content_type: &'a str,
    dot: String,
    /// The expiry time, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    expires: Option<String>,
    /// Whether `value` is what a data type's state reads as, and not the state.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    rendered: bool,
    /// The sibling's value in base64, or null for a tombstone.
    value: Option<Base64<'a>>,
    #[schemars(extend("format" = "date-time"))]
    written_at: String,
}

/// The estimated encoded size of a sibling, excluding its value.
const SIBLING_OVERHEAD_BYTES: usize = 256;

/// Encodes siblings on one line as
/// `{"context","siblings":[{"value","content_type","written_at","dot"}]}`. A value is base64, or
/// null for a tombstone. Siblings with a TTL also have `expires`, and `views` have `rendered`.
pub(crate) fn to_json(set: &SiblingSet, views: Option<&SiblingViews>, token: &str) -> Bytes {
    let siblings = shown_siblings(set, views).into_iter().map(|(dot, version)| SiblingJson {
        content_type: version.media_type(),
        dot: dot.to_string(),
        expires: format_expiry(version.expires_at_us()),
        rendered: views.is_some(),
        value: version.value.as_deref().map(Base64),
        written_at: rfc3339(version.written_at_us),
    });
    let siblings: Vec<SiblingJson<'_>> = siblings.collect();
    let values = siblings.iter().filter_map(|sibling| sibling.value.as_ref());
    let values_bytes: usize = values.map(|value| value.0.len().div_ceil(3) * 4).sum();
    // Preallocate, because growing a large buffer briefly doubles its memory.
    let capacity = token.len() + values_bytes + (siblings.len() + 1) * SIBLING_OVERHEAD_BYTES;
    let mut text = Vec::with_capacity(capacity);
    let document = SiblingsBody { context: token, siblings };
    serde_json::to_writer(&mut text, &document).expect("all map keys are strings");
    text.push(b'\n');
    text.into()
}

/// Chooses a multipart boundary that occurs in no sibling value. The boundary is derived from the
/// state hash, so it is hard to predict, and is lengthened on a collision.
fn boundary(set: &SiblingSet, views: Option<&SiblingViews>) -> String {
    let mut boundary = format!("kinfold-{}", set.hash());
    let occurs_in_value = |boundary: &str| {
        shown_siblings(set, views).iter().any(|(_, version)| {
            let value = version.value.as_deref().unwrap_or_default();
            value.windows(boundary.len()).any(|window| window == boundary.as_bytes())
        })
    };
    // The loop terminates, because the boundary eventually outgrows every value.
    while occurs_in_value(&boundary) {
        boundary.push('x');
    }
    boundary
}

/// Encodes siblings as `multipart/mixed` (RFC 2046), and returns the content type and body. Each
/// part has `Content-Type`, `Kinfold-Dot` and `Kinfold-Written-At`. A tombstone is an empty part
/// with `Kinfold-Tombstone: true`.
pub(crate) fn to_multipart(set: &SiblingSet, views: Option<&SiblingViews>) -> (String, Bytes) {
    let (boundary, siblings) = (boundary(set, views), shown_siblings(set, views));
    let values = siblings.iter().filter_map(|(_, version)| version.value.as_ref());
    let bytes = values.map(Bytes::len).sum::<usize>();
    let mut body = BytesMut::with_capacity(bytes + (set.len() + 1) * SIBLING_OVERHEAD_BYTES);
    for (dot, version) in siblings {
        body.put_slice(format!("--{boundary}\r\n").as_bytes());
        put_part_headers(&mut body, version);
        if let Some(expires) = format_expiry(version.expires_at_us()) {
            body.put_slice(format!("Kinfold-Expires: {expires}\r\n").as_bytes());
        }
        let trailer = format!(
            "Kinfold-Dot: {dot}\r\nKinfold-Written-At: {}\r\n\r\n",
            rfc3339(version.written_at_us)
        );
        body.put_slice(trailer.as_bytes());
        body.put_slice(version.value.as_deref().unwrap_or_default());
        body.put_slice(b"\r\n");
    }
    body.put_slice(format!("--{boundary}--\r\n").as_bytes());
    (format!("multipart/mixed; boundary={boundary}"), body.freeze())
}

fn put_part_headers(body: &mut BytesMut, version: &Version) {
    if version.is_tombstone() {
        body.put_slice(b"Kinfold-Tombstone: true\r\n");
        return;
    }
    body.put_slice(b"Content-Type: ");
    // Validate the stored content type to prevent header injection.
    body.put_slice(headers::content_type(&version.content_type).as_bytes());
    body.put_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use kinfold_causality::context::Context;
    use kinfold_causality::dot::{Actor, Dot, Epoch};
    use kinfold_causality::id::NodeId;

    use super::*;

    #[test]
    fn times_are_rfc3339_with_microseconds() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(rfc3339(1_700_000_000_000_001), "2023-11-14T22:13:20.000001Z");
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59.999999Z");
    }

    #[test]
    fn boundary_is_extended_when_a_value_contains_it() {
        let actor = Actor { node: NodeId(1), epoch: Epoch(1) };
        let version = |value: Bytes| Version {
            value: Some(value),
            content_type: "text/plain\r\nX-Forged: yes".into(),
            written_at_us: 1,
            origin_dot: None,
            lineage: None,
            expires: None,
        };
        let dot = Dot { actor, counter: 1 };
        // The state hash covers dots but not values, so the test can predict the boundary.
        let empty_value_set = SiblingSet::delta(&Context::new(), dot, version(Bytes::new()));
        let initial_boundary = boundary(&empty_value_set, None);
        let colliding_set =
            SiblingSet::delta(&Context::new(), dot, version(initial_boundary.clone().into()));
        let (content_type, body) = to_multipart(&colliding_set, None);
        assert_eq!(content_type, format!("multipart/mixed; boundary={initial_boundary}x"));
        let text = String::from_utf8(body.to_vec()).unwrap();
        assert!(!text.contains("X-Forged"), "{text}");
        assert_eq!(text.matches(&format!("--{initial_boundary}x")).count(), 2);
    }
}
