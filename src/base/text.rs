//! Decodes user-supplied text that may have a byte-order mark (BOM) or be UTF-16.
//!
//! Guarantees: a BOM determines the encoding. UTF-16 without a BOM is rejected with an explicit
//! error, because a guess could be wrong. The output is UTF-8 without a BOM; input that is not text
//! is passed through unvalidated.

use std::borrow::Cow;

const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";
const UTF16_LE_MARK: &[u8] = b"\xff\xfe";
const UTF16_BE_MARK: &[u8] = b"\xfe\xff";

/// A text decoding error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TextError {
    #[error("the text is UTF-16 without a byte-order mark; save it as UTF-8")]
    Unmarked,
    #[error("the text is marked as UTF-16 and is none; save it as UTF-8")]
    Malformed,
}

/// Whether the bytes begin with a byte-order mark.
pub fn is_marked(bytes: &[u8]) -> bool {
    let marks = [UTF8_MARK, UTF16_LE_MARK, UTF16_BE_MARK];
    marks.iter().any(|mark| bytes.starts_with(mark))
}

/// Converts `text` to UTF-8 and strips its BOM. Detecting UTF-16 without a BOM assumes that the
/// first character is ASCII, as in JSON and TOML.
pub fn as_utf8(text: &[u8]) -> Result<Cow<'_, [u8]>, TextError> {
    if let Some(rest) = text.strip_prefix(UTF8_MARK) {
        return Ok(Cow::Borrowed(rest));
    }
    let unit: fn([u8; 2]) -> u16 = if text.starts_with(UTF16_LE_MARK) {
        u16::from_le_bytes
    } else if text.starts_with(UTF16_BE_MARK) {
        u16::from_be_bytes
    } else if matches!(text, [0, _, ..] | [_, 0, ..]) {
        // A zero in the first two bytes indicates an ASCII character encoded as UTF-16.
        return Err(TextError::Unmarked);
    } else {
        return Ok(Cow::Borrowed(text));
    };
    let (pairs, rest) = text[2..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(TextError::Malformed);
    }
    let decoded: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    let decoded = decoded.map_err(|_| TextError::Malformed)?;
    Ok(Cow::Owned(decoded.into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2], marked: bool) -> Vec<u8> {
        let mark = marked.then_some(0xfeff);
        let units = mark.into_iter().chain(text.encode_utf16());
        units.flat_map(bytes).collect()
    }

    #[test]
    fn a_text_is_read_as_its_mark_says() {
        let text = r#"{"add":"äpple 🍎"}"#;
        let marked = [
            [UTF8_MARK, text.as_bytes()].concat(),
            utf16(text, u16::to_le_bytes, true),
            utf16(text, u16::to_be_bytes, true),
        ];
        for saved in marked {
            assert!(is_marked(&saved));
            assert_eq!(as_utf8(&saved).as_deref(), Ok(text.as_bytes()));
        }
        assert!(!is_marked(text.as_bytes()));
        assert_eq!(as_utf8(text.as_bytes()).as_deref(), Ok(text.as_bytes()));
        assert_eq!(as_utf8(b"").as_deref(), Ok(&b""[..]));
    }

    #[test]
    fn what_cannot_be_read_for_sure_is_refused() {
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(as_utf8(&utf16("{}", bytes, false)), Err(TextError::Unmarked));
        }
        for half in [&b"\xff\xfe{"[..], b"\xff\xfe\x00\xd8"] {
            assert_eq!(as_utf8(half), Err(TextError::Malformed));
        }
    }
}
