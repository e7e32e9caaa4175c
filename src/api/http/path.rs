//! Splits and percent-decodes URL paths.
//!
//! Guarantees: each segment is decoded exactly once, and a key may contain any byte, with `/`
//! written as `%2F`. Paths are split before decoding, so an encoded slash is never a separator.

use std::borrow::Cow;
use std::ops::Deref;

pub use kinfold_net::path::{item_path, segment};

use kinfold_causality::id::{MAX_PARTITION_KEY_BYTES, MAX_SORT_KEY_BYTES};
use kinfold_cluster::percent;

use crate::problem::{ErrorCode, Problem};

/// Hint appended to errors that may be caused by an unescaped slash in an item key.
pub const SLASH_HINT: &str = "a '/' that belongs to a key is written %2F";

/// Maximum number of URL path segments parsed. One more than the longest route has, so that a
/// truncated longer path never matches a route.
const MAX_SEGMENTS: usize = 8;

/// The raw segments of a URL path, stored without allocation.
#[derive(Clone, Copy, Debug)]
pub struct PathSegments<'a> {
    parts: [&'a str; MAX_SEGMENTS],
    start: usize,
    end: usize,
}

impl<'a> Deref for PathSegments<'a> {
    type Target = [&'a str];

    fn deref(&self) -> &[&'a str] {
        &self.parts[self.start..self.end]
    }
}

impl PathSegments<'_> {
    /// Returns the segments in `range`.
    pub fn slice(mut self, range: std::ops::Range<usize>) -> Self {
        assert!(range.end <= self.len(), "segment range out of bounds");
        self.end = self.start + range.end;
        self.start += range.start;
        self
    }
}

/// Splits a path into raw segments, ignoring the leading slash and any segments beyond
/// `MAX_SEGMENTS`.
pub fn segments(path: &str) -> PathSegments<'_> {
    let mut parts = [""; MAX_SEGMENTS];
    let mut end = 0;
    let mut rest = Some(path.strip_prefix('/').unwrap_or(path));
    while let Some(text) = rest.filter(|_| end < MAX_SEGMENTS) {
        // Segments are short, so a plain byte scan is faster than setting up `memchr`.
        let slash_index = text.bytes().position(|byte| byte == b'/');
        parts[end] = slash_index.map_or(text, |slash_index| &text[..slash_index]);
        rest = slash_index.map(|slash_index| &text[slash_index + 1..]);
        end += 1;
    }
    PathSegments { parts, start: 0, end }
}

/// Percent-decodes a path segment or query component. Borrows the input if it has no escapes.
pub fn decode(segment: &str) -> Result<Cow<'_, [u8]>, Problem> {
    if !segment.as_bytes().contains(&b'%') {
        return Ok(Cow::Borrowed(segment.as_bytes()));
    }
    percent::decode(segment).ok_or_else(|| {
        Problem::bad_request(format_args!(
            "{:?} has a '%' without two hex digits after it; a literal one is written %25",
            truncate(segment)
        ))
    })
}

/// Percent-decodes a path segment or query component as text. Returns `None` if it is not UTF-8.
pub fn decode_utf8(segment: &str) -> Result<Option<Cow<'_, str>>, Problem> {
    Ok(match decode(segment)? {
        Cow::Borrowed(_) => Some(Cow::Borrowed(segment)),
        Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
    })
}

/// Percent-decodes a segment into an owned string. Returns `None` if it is not UTF-8.
pub fn decode_string(segment: &str) -> Result<Option<String>, Problem> {
    Ok(decode_utf8(segment)?.map(Cow::into_owned))
}

/// Decodes a partition key and checks that it has 1 to 2048 bytes.
pub fn partition_key(segment: &str) -> Result<Cow<'_, [u8]>, Problem> {
    decode_key(segment, "partition key", MAX_PARTITION_KEY_BYTES)
}

/// Decodes a sort key and checks that it has 1 to 1024 bytes.
pub fn sort_key(segment: &str) -> Result<Cow<'_, [u8]>, Problem> {
    decode_key(segment, "sort key", MAX_SORT_KEY_BYTES)
}

fn decode_key<'a>(
    segment: &'a str,
    key_kind: &str,
    max_bytes: usize,
) -> Result<Cow<'a, [u8]>, Problem> {
    let key = decode(segment)?;
    check_key(&key, key_kind, max_bytes)?;
    Ok(key)
}

/// Rejects a partition key that is empty or too long.
pub fn check_partition_key(key: &[u8]) -> Result<(), Problem> {
    check_key(key, "partition key", MAX_PARTITION_KEY_BYTES)
}

/// Rejects a sort key that is empty or too long.
pub fn check_sort_key(key: &[u8]) -> Result<(), Problem> {
    check_key(key, "sort key", MAX_SORT_KEY_BYTES)
}

fn check_key(key: &[u8], key_kind: &str, max_bytes: usize) -> Result<(), Problem> {
    if key.is_empty() {
        return Err(Problem::bad_request(format_args!(
            "the {key_kind} is empty; expected 1..={max_bytes} bytes, and {SLASH_HINT}"
        )));
    }
    if key.len() > max_bytes {
        return Err(Problem::new(
            ErrorCode::TooLarge,
            format_args!("the {key_kind} has {} bytes; at most {max_bytes} are allowed", key.len()),
        ));
    }
    Ok(())
}

/// Truncates client-supplied text at a character boundary, for error messages and logs.
pub fn truncate(text: &str) -> &str {
    /// Maximum number of bytes of client input quoted in an error message or log line.
    const MAX_DISPLAY_BYTES: usize = 80;
    let end = (0..=text.len().min(MAX_DISPLAY_BYTES))
        .rev()
        .find(|&end| text.is_char_boundary(end))
        .unwrap_or(0);
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn percent_encoding_round_trips(key in prop::collection::vec(any::<u8>(), 1..64)) {
            let encoded: String = key.iter().map(|byte| format!("%{byte:02x}")).collect();
            prop_assert_eq!(&*decode(&encoded).unwrap(), &key);
            let written = segment(&key);
            prop_assert_eq!(&*decode(&written).unwrap(), &key);
        }

        #[test]
        fn decoding_never_panics(text in "\\PC{0,100}") {
            let _ = decode(&text);
            let _ = truncate(&text);
        }
    }

    #[test]
    fn a_percent_sign_needs_two_digits() {
        for invalid in ["%", "%2", "a%zz", "%+1", "%%20", "%2\u{e9}"] {
            assert!(decode(invalid).is_err(), "{invalid}");
        }
        assert_eq!(*decode("a%2Fb%2fc").unwrap(), *b"a/b/c");
    }

    #[test]
    fn an_encoded_slash_does_not_split() {
        assert_eq!(*segments("/a/b%2Fc/"), ["a", "b%2Fc", ""]);
        assert_eq!(*segments("/a/b%2Fc/").slice(1..2), ["b%2Fc"]);
    }

    #[test]
    fn decoding_borrows_unescaped_input() {
        assert!(matches!(decode("a-b"), Ok(Cow::Borrowed(b"a-b"))));
        assert!(matches!(decode_utf8("caf\u{e9}"), Ok(Some(Cow::Borrowed(_)))));
        assert_eq!(decode_utf8("caf%C3%A9").unwrap().as_deref(), Some("caf\u{e9}"));
        assert_eq!(decode_utf8("%ff").unwrap(), None);
    }

    #[test]
    fn long_path_is_truncated_to_max_segments() {
        let long_path = "/x".repeat(10_000);
        assert_eq!(*segments(&long_path), ["x"; MAX_SEGMENTS]);
    }
}
