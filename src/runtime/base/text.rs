//! Decodes user-supplied text that may have a byte-order mark (BOM) or be UTF-16.
//!
//! Guarantees: a BOM determines the encoding. UTF-16 without a BOM is rejected with an explicit
//! error, because a guess could be wrong. The output is UTF-8 without a BOM; input that is not text
//! is passed through unvalidated.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

/// A text decoding error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TextError {
    #[error("the text is UTF-16 without a byte-order mark; save it as UTF-8")]
    Utf16WithoutBom,
    #[error("the text is marked as UTF-16 but is not valid UTF-16; save it as UTF-8")]
    Malformed,
}

/// Whether the bytes begin with a byte-order mark.
pub fn has_bom(bytes: &[u8]) -> bool {
    Encoding::for_bom(bytes).is_some()
}

/// Converts `text` to UTF-8 and strips its BOM. Detecting UTF-16 without a BOM assumes that the
/// first character is ASCII, as in JSON and TOML.
pub fn as_utf8(text: &[u8]) -> Result<Cow<'_, [u8]>, TextError> {
    match Encoding::for_bom(text) {
        Some((encoding, bom_length)) if encoding == UTF_8 => Ok(Cow::Borrowed(&text[bom_length..])),
        Some((encoding, bom_length)) => encoding
            .decode_without_bom_handling_and_without_replacement(&text[bom_length..])
            .map(|decoded| Cow::Owned(decoded.into_owned().into_bytes()))
            .ok_or(TextError::Malformed),
        // A zero in the first two bytes indicates an ASCII character encoded as UTF-16.
        None if matches!(text, [0, _, ..] | [_, 0, ..]) => Err(TextError::Utf16WithoutBom),
        None => Ok(Cow::Borrowed(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, encode_unit: fn(u16) -> [u8; 2], with_bom: bool) -> Vec<u8> {
        let bom = with_bom.then_some(0xfeff);
        let units = bom.into_iter().chain(text.encode_utf16());
        units.flat_map(encode_unit).collect()
    }

    #[test]
    fn bom_selects_encoding() {
        let text = r#"{"add":"äpple 🍎"}"#;
        let with_bom = [
            format!("\u{feff}{text}").into_bytes(),
            utf16(text, u16::to_le_bytes, true),
            utf16(text, u16::to_be_bytes, true),
        ];
        for encoded in with_bom {
            assert!(has_bom(&encoded));
            assert_eq!(as_utf8(&encoded).as_deref(), Ok(text.as_bytes()));
        }
        assert!(!has_bom(text.as_bytes()));
        assert_eq!(as_utf8(text.as_bytes()).as_deref(), Ok(text.as_bytes()));
        assert_eq!(as_utf8(b"").as_deref(), Ok(&b""[..]));
    }

    #[test]
    fn ambiguous_or_truncated_utf16_is_rejected() {
        for encode_unit in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(as_utf8(&utf16("{}", encode_unit, false)), Err(TextError::Utf16WithoutBom));
        }
        for truncated_text in [&b"\xff\xfe{"[..], b"\xff\xfe\x00\xd8"] {
            assert_eq!(as_utf8(truncated_text), Err(TextError::Malformed));
        }
    }
}
