//! Decodes user-supplied text that may have a byte-order mark (BOM) or be UTF-16.
//!
//! Guarantees: a BOM determines the encoding. UTF-16 without a BOM is rejected with an explicit
//! error, because a guess could be wrong. The output is UTF-8 without a BOM; input that is not text
//! is passed through unvalidated.

use std::borrow::Cow;

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
const UTF16_LE_BOM: &[u8] = b"\xff\xfe";
const UTF16_BE_BOM: &[u8] = b"\xfe\xff";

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
    let boms = [UTF8_BOM, UTF16_LE_BOM, UTF16_BE_BOM];
    boms.iter().any(|bom| bytes.starts_with(bom))
}

/// Converts `text` to UTF-8 and strips its BOM. Detecting UTF-16 without a BOM assumes that the
/// first character is ASCII, as in JSON and TOML.
pub fn as_utf8(text: &[u8]) -> Result<Cow<'_, [u8]>, TextError> {
    if let Some(rest) = text.strip_prefix(UTF8_BOM) {
        return Ok(Cow::Borrowed(rest));
    }
    let decode_unit: fn([u8; 2]) -> u16 = if text.starts_with(UTF16_LE_BOM) {
        u16::from_le_bytes
    } else if text.starts_with(UTF16_BE_BOM) {
        u16::from_be_bytes
    } else if matches!(text, [0, _, ..] | [_, 0, ..]) {
        // A zero in the first two bytes indicates an ASCII character encoded as UTF-16.
        return Err(TextError::Utf16WithoutBom);
    } else {
        return Ok(Cow::Borrowed(text));
    };
    let (code_units, rest) = text[2..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(TextError::Malformed);
    }
    let decoded_text: Result<String, _> =
        char::decode_utf16(code_units.iter().copied().map(decode_unit)).collect();
    let decoded_text = decoded_text.map_err(|_| TextError::Malformed)?;
    Ok(Cow::Owned(decoded_text.into_bytes()))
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
            [UTF8_BOM, text.as_bytes()].concat(),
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
