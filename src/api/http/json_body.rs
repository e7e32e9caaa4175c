//! Decodes JSON request bodies, tolerating byte-order marks and UTF-16. See [`kinfold_base::text`].

use std::borrow::Cow;

use kinfold_base::text;
use serde::de::IgnoredAny;

use crate::problem::Problem;
use crate::{ApiRequest, headers};

/// Converts a body to UTF-8 and strips its byte-order mark.
pub fn as_utf8(body: &[u8]) -> Result<Cow<'_, [u8]>, Problem> {
    text::as_utf8(body).map_err(Problem::bad_request)
}

/// Decodes a body as a string. Fails with 400 if it is not valid UTF-8.
pub fn as_text(body: &[u8]) -> Result<Cow<'_, str>, Problem> {
    let not_utf8 = |valid_prefix_len: usize| {
        Problem::bad_request(format_args!(
            "the body is not UTF-8 from byte {valid_prefix_len} on; JSON must be encoded as UTF-8"
        ))
    };
    match as_utf8(body)? {
        Cow::Borrowed(text) => std::str::from_utf8(text)
            .map(Cow::Borrowed)
            .map_err(|error| not_utf8(error.valid_up_to())),
        Cow::Owned(text) => String::from_utf8(text)
            .map(Cow::Owned)
            .map_err(|error| not_utf8(error.utf8_error().valid_up_to())),
    }
}

/// Reads a body of at most `limit_bytes` as a JSON object. For duplicate keys, the last one wins.
pub async fn read_object(
    request: &mut ApiRequest<'_>,
    limit_bytes: u64,
) -> Result<serde_json::Map<String, serde_json::Value>, Problem> {
    headers::require_content_type(&request.parts.headers, &["application/json"])?;
    parse_object(&request.body.read(limit_bytes).await?)
}

/// Parses a body as a JSON object.
pub fn parse_object(body: &[u8]) -> Result<serde_json::Map<String, serde_json::Value>, Problem> {
    match serde_json::from_slice(&as_utf8(body)?) {
        Ok(serde_json::Value::Object(object)) => Ok(object),
        Ok(_) => Err(Problem::bad_request("the body is JSON, but not an object")),
        Err(error) => Err(Problem::bad_request(format_args!("the body is not JSON: {error}"))),
    }
}

/// Strips the byte-order mark from an operation's JSON body. Returns `None` if the body has no
/// byte-order mark or is not JSON; the WASM module then gets the original bytes.
pub fn strip_operation_bom(body: &[u8]) -> Option<Vec<u8>> {
    let text = text::has_bom(body).then(|| text::as_utf8(body).ok())??;
    let is_json = serde_json::from_slice::<IgnoredAny>(&text).is_ok();
    is_json.then(|| text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bom_is_stripped_only_from_json() {
        let with_bom = b"\xef\xbb\xbf{\"add\":1}";
        assert_eq!(strip_operation_bom(with_bom).as_deref(), Some(&b"{\"add\":1}"[..]));
        for body in [&b"\xef\xbb\xbf\x01"[..], b"\xff\xfe\x01", b"\x00\x01", b"{}"] {
            assert_eq!(strip_operation_bom(body), None, "{body:?}");
        }
    }
}
