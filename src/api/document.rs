//! JSON in requests, as people, editors and spreadsheets save it; see [`crate::text`].

use std::borrow::Cow;

use serde::de::IgnoredAny;

use super::problem::Problem;
use super::{Call, headers};
use crate::text;

/// The document without a byte-order mark, as UTF-8.
pub fn as_utf8(body: &[u8]) -> Result<Cow<'_, [u8]>, Problem> {
    text::as_utf8(body).map_err(Problem::bad_request)
}

/// The document as text: JSON has no other encoding.
pub fn as_text(body: &[u8]) -> Result<Cow<'_, str>, Problem> {
    let not_utf8 = |valid: usize| {
        Problem::bad_request(format_args!(
            "the body is not UTF-8 from byte {valid} on; send it as UTF-8, as JSON is"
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

/// The JSON object in a body of at most `limit_bytes`. Duplicate keys are not detected: the last
/// one counts, as usual.
pub async fn object(
    call: &mut Call<'_>,
    limit_bytes: u64,
) -> Result<serde_json::Map<String, serde_json::Value>, Problem> {
    headers::require_content_type(&call.parts.headers, &["application/json"])?;
    let bytes = call.body.read(limit_bytes).await?;
    match serde_json::from_slice(&as_utf8(&bytes)?) {
        Ok(serde_json::Value::Object(object)) => Ok(object),
        Ok(_) => Err(Problem::bad_request("the body is JSON, but not an object")),
        Err(error) => Err(Problem::bad_request(format_args!("the body is not JSON: {error}"))),
    }
}

/// Removes the byte-order mark of an operation, if it has one and is JSON. The module decides what
/// other bytes mean.
pub fn unmarked_operation(body: &[u8]) -> Option<Vec<u8>> {
    let text = text::is_marked(body).then(|| text::as_utf8(body).ok())??;
    let is_json = serde_json::from_slice::<IgnoredAny>(&text).is_ok();
    is_json.then(|| text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marked_json_is_changed() {
        let marked = b"\xef\xbb\xbf{\"add\":1}";
        assert_eq!(unmarked_operation(marked).as_deref(), Some(&b"{\"add\":1}"[..]));
        for body in [&b"\xef\xbb\xbf\x01"[..], b"\xff\xfe\x01", b"\x00\x01", b"{}"] {
            assert_eq!(unmarked_operation(body), None, "{body:?}");
        }
    }
}
