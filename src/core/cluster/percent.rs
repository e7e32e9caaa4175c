//! Strict percent-decoding, for URLs and for the key prefixes of grants.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// Returns whether the text after a `%` completes an escape sequence.
pub fn completes_escape(after_percent: &str) -> bool {
    let digits = after_percent.as_bytes().get(..2);
    digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
}

/// Decodes `text`, and borrows it if it has no escapes. Returns `None` if a `%` starts no escape.
pub fn decode(text: &str) -> Option<Cow<'_, [u8]>> {
    text.split('%').skip(1).all(completes_escape).then(|| percent_decode_str(text).into())
}
