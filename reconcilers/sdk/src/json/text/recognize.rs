//! Recognizes common canonical JSON without allocating.
//!
//! The check is conservative: it gives up on escapes, exponents and long numbers, which only the
//! parser can decide.

use super::number::MAX_EXACT_DIGITS;
use super::{MAX_BYTES, MAX_DEPTH};
use crate::bytes::{compare, word_at};

/// Returns whether `bytes` are ASCII and need no escapes in a JSON string.
#[inline(always)]
pub fn is_plain(bytes: &[u8]) -> bool {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    // Sets the high bit of some byte if any is not plain. Flipping bit 1 makes the quote 0x20, so
    // that one subtraction finds both quotes and control characters.
    let flags = |word: u64| {
        word | (word ^ (2 * ONES)).wrapping_sub(0x21 * ONES)
            | (word ^ (u64::from(b'\\') * ONES)).wrapping_sub(ONES)
    };
    let at = |offset| flags(word_at(bytes, offset));
    let found = match bytes.len() {
        length @ 17..=24 => at(0) | at(8) | at(length - 8),
        length @ 8..=16 => at(0) | at(length - 8),
        ..8 => return bytes.iter().all(|byte| matches!(byte ^ 2, 0x21..0x80) && *byte != b'\\'),
        length => {
            let words = bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
            words.fold(at(length - 8), |found, word| found | flags(word))
        }
    };
    found & (0x80 * ONES) == 0
}

/// Returns true only if `text` is canonical JSON, and false if that is unknown.
pub fn is_simple_canonical(text: &[u8]) -> bool {
    text.len() <= MAX_BYTES && skip_value(text, 0).is_some_and(<[u8]>::is_empty)
}

/// Returns the text after the first value, or `None` if the value is not recognized.
fn skip_value(text: &[u8], depth: usize) -> Option<&[u8]> {
    match text {
        _ if depth > MAX_DEPTH => None,
        [b'"', ..] => split_string(text).map(|(_, rest)| rest),
        [b'[', b']', rest @ ..]
        | [b'{', b'}', rest @ ..]
        | [b'n', b'u', b'l', b'l', rest @ ..]
        | [b't', b'r', b'u', b'e', rest @ ..]
        | [b'f', b'a', b'l', b's', b'e', rest @ ..] => Some(rest),
        [b'[', rest @ ..] => skip_items(rest, depth + 1),
        [b'{', rest @ ..] => skip_members(rest, depth + 1),
        _ => skip_number(text),
    }
}

fn skip_items(mut text: &[u8], depth: usize) -> Option<&[u8]> {
    loop {
        match skip_value(text, depth)? {
            [b',', rest @ ..] => text = rest,
            rest => return rest.strip_prefix(b"]"),
        }
    }
}

fn skip_members(mut text: &[u8], depth: usize) -> Option<&[u8]> {
    let mut previous = None;
    loop {
        let (key, rest) = split_string(text)?;
        if previous.replace(key).is_some_and(|previous| compare(previous, key).is_ge()) {
            return None;
        }
        match skip_value(rest.strip_prefix(b":")?, depth)? {
            [b',', rest @ ..] => text = rest,
            rest => return rest.strip_prefix(b"}"),
        }
    }
}

/// Returns the contents of the string that starts `text`, and the text after it. Returns `None`
/// unless it is a valid string without escapes.
pub fn split_string(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let text = text.strip_prefix(b"\"")?;
    let end = text.iter().position(|byte| *byte == b'"')?;
    let contents = &text[..end];
    let is_valid = is_plain(contents)
        || contents.iter().all(|byte| *byte >= 0x20 && *byte != b'\\')
            && str::from_utf8(contents).is_ok();
    is_valid.then(|| (contents, &text[end + 1..]))
}

fn skip_number(text: &[u8]) -> Option<&[u8]> {
    let magnitude = text.strip_prefix(b"-").unwrap_or(text);
    let (integer, rest) = split_digits(magnitude)?;
    let (fraction, rest) = match rest {
        [b'.', rest @ ..] => split_digits(rest)?,
        _ => (&[][..], rest),
    };
    let is_canonical = match (integer, fraction) {
        ([b'0', _, ..], _) | (_, [.., b'0']) => false,
        ([b'0'], []) => magnitude.len() == text.len(),
        // Smaller numbers are written with an exponent.
        ([b'0'], _) if fraction.starts_with(b"000000") => false,
        _ => integer.len() + fraction.len() <= MAX_EXACT_DIGITS,
    };
    is_canonical.then_some(rest)
}

/// Splits `text` after its leading digits. Returns `None` if there are none.
#[inline(always)]
fn split_digits(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let count = text.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(text.len());
    (count > 0).then(|| text.split_at(count))
}
