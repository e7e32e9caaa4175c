//! JSON that is canonical except for its numbers, which keep their *spelling*: `1.0` stays `1.0`.
//!
//! Such texts can differ although their values are equal, so compare them with [`is_equal`].

use std::borrow::Cow;

use super::order::closing_quote;
use super::{check_length, number, parse};

/// Like [`canonical`](super::canonical), but keeps the spelling of each number.
pub fn spelled(json: &[u8]) -> Result<String, String> {
    check_length(json)?;
    parse(json, |out, text| put_spelled(out, text, number::put))
}

/// Like [`canonical_exact`](super::canonical_exact), but keeps the spelling of each number.
pub fn spelled_exact(json: &[u8]) -> Result<String, String> {
    parse(json, |out, text| put_spelled(out, text, number::put_exact))
}

/// Appends a number as it is, if `check` accepts it.
fn put_spelled(out: &mut Vec<u8>, text: &str, check: super::PutNumber) -> Result<(), String> {
    let start = out.len();
    check(out, text)?;
    out.truncate(start);
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

fn is_in_number(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'.' | b'-' | b'+' | b'e' | b'E')
}

/// Returns the canonical form of a spelled text.
pub fn normalized(json: &str) -> Cow<'_, str> {
    let (bytes, mut out, mut copied, mut at) = (json.as_bytes(), Vec::new(), 0, 0);
    while let Some(byte) = bytes.get(at) {
        match byte {
            b'"' => at = closing_quote(bytes, at + 1) + 1,
            b'-' | b'0'..=b'9' => {
                let start = at;
                at += bytes[at..].iter().take_while(|byte| is_in_number(**byte)).count();
                if !number::is_plainly_canonical(&bytes[start..at]) {
                    out.extend_from_slice(&bytes[copied..start]);
                    // A number that the parser would reject stays as it is.
                    let is_put = number::put_exact(&mut out, &json[start..at]).is_ok();
                    copied = if is_put { at } else { start };
                }
            }
            _ => at += 1,
        }
    }
    if copied == 0 {
        return json.into();
    }
    out.extend_from_slice(&bytes[copied..]);
    String::from_utf8(out).expect("numbers are ASCII").into()
}

/// Returns whether two spelled texts have the same value.
#[inline]
pub fn is_equal(one: &str, other: &str) -> bool {
    one == other || !one.starts_with('"') && has_other_spelling(one, other)
}

fn has_other_spelling(one: &str, other: &str) -> bool {
    let pairs = one.as_bytes().as_chunks::<8>().0.iter().zip(other.as_bytes().as_chunks().0);
    let skipped = 8 * pairs.take_while(|(ours, theirs)| ours == theirs).count();
    let mut rest = one.as_bytes()[skipped..].iter().zip(&other.as_bytes()[skipped..]);
    let may_differ_in_number = (rest.find(|(ours, theirs)| ours != theirs))
        .is_none_or(|(ours, theirs)| is_in_number(*ours) || is_in_number(*theirs));
    may_differ_in_number && normalized(one) == normalized(other)
}
