//! Formats error messages with a length limit.

use std::fmt::{self, Display, Write};

/// Maximum length of an error message. Messages quote the request, and escaping can make a quoted
/// string several times as long as the body.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// A string that fails a write at the length limit, which stops the formatting.
struct BoundedString(String);

impl Write for BoundedString {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let end = text.floor_char_boundary(MAX_MESSAGE_BYTES - self.0.len());
        self.0.push_str(&text[..end]);
        if end == text.len() { Ok(()) } else { Err(fmt::Error) }
    }
}

/// Formats an error message, truncating it after 64 KiB.
pub fn bounded_message(message: impl Display) -> String {
    let mut text = BoundedString(String::new());
    if write!(text, "{message}").is_err() {
        text.0.push_str("...");
    }
    text.0
}
