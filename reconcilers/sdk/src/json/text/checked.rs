//! Validated canonical JSON, and a fast way to sort it.

use std::cmp::Ordering;

use super::number::MAX_EXACT_DIGITS;
use super::order::{type_rank, unescaped, value_length};
use super::recognize::{is_plain, is_simple_canonical};
use super::{MAX_BYTES, is_canonical};
use crate::bytes::{common_prefix, compare};

/// Bytes that are known to be canonical JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Canonical<'a> {
    text: &'a [u8],
    /// Whether the value is known to be a string without escapes.
    is_verbatim_string: bool,
}

impl<'a> Canonical<'a> {
    /// Validates `text`. Returns `None` if it is not canonical JSON.
    #[inline(always)]
    pub fn new(text: &'a [u8]) -> Option<Self> {
        let is_verbatim_string = match text {
            [b'"', contents @ .., b'"'] if text.len() <= MAX_BYTES && is_plain(contents) => true,
            _ if is_simple_canonical(text) => text[0] == b'"',
            _ if str::from_utf8(text).is_ok_and(is_canonical) => false,
            _ => return None,
        };
        Some(Canonical { text, is_verbatim_string })
    }

    /// Returns the JSON text.
    #[inline]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.text
    }

    /// Returns whether this value sorts before `next`, given that its text does so bytewise.
    #[inline(always)]
    pub fn precedes(&self, next: &Self) -> bool {
        // For strings without escapes, the two orders differ only if the closing quote of `next`
        // was compared with a smaller character.
        let is_certain = self.is_verbatim_string
            && next.is_verbatim_string
            && self.text.get(next.text.len() - 1).is_none_or(|byte| *byte >= b'"');
        is_certain
            || are_integers_of_one_length(self.text, next.text)
            || compare_texts(self.text, next.text).is_lt()
    }
}

/// Collects values and returns them in the order of [`Ordered`](super::Ordered).
#[derive(Debug, Default)]
pub struct Sorter<'a> {
    /// Each number is parsed once, instead of in every comparison.
    numbers: Vec<(f64, &'a [u8])>,
    others: Vec<Canonical<'a>>,
}

impl<'a> Sorter<'a> {
    /// Adds a value.
    #[inline]
    pub fn push(&mut self, value: Canonical<'a>) {
        if is_number(value.text) {
            self.numbers.push((parse_number(value.text), value.text));
        } else {
            self.others.push(value);
        }
    }

    /// Sorts the values and returns their texts.
    #[inline]
    pub fn sorted(&mut self) -> impl Iterator<Item = &'a [u8]> {
        self.numbers
            .sort_unstable_by(|one, other| one.0.partial_cmp(&other.0).unwrap_or(Ordering::Equal));
        // The stable sort takes advantage of the long runs in bytewise sorted input.
        self.others.sort_by(compare_values);
        let literals = self.others.partition_point(|value| type_rank(value.text) < type_rank("0"));
        let (before, after) = self.others.split_at(literals);
        let numbers = self.numbers.iter().map(|(_, text)| *text);
        before
            .iter()
            .map(Canonical::as_bytes)
            .chain(numbers)
            .chain(after.iter().map(Canonical::as_bytes))
    }
}

fn are_integers_of_one_length(one: &[u8], other: &[u8]) -> bool {
    one.len() == other.len()
        && one
            .iter()
            .zip(other)
            .all(|(ours, theirs)| ours.is_ascii_digit() && theirs.is_ascii_digit())
}

#[inline]
fn is_number(text: &[u8]) -> bool {
    matches!(text, [b'-' | b'0'..=b'9', ..])
}

fn parse_number(text: &[u8]) -> f64 {
    let add_digit = |number: i64, byte: &u8| {
        byte.is_ascii_digit().then(|| number * 10 + i64::from(byte - b'0'))
    };
    if text.len() <= MAX_EXACT_DIGITS
        && let Some(integer) = text.iter().try_fold(0, add_digit)
    {
        return integer as f64;
    }
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).expect("a canonical number")
}

#[inline(never)]
fn compare_values(one: &Canonical, other: &Canonical) -> Ordering {
    if one.is_verbatim_string && other.is_verbatim_string {
        return compare(&one.text[..one.text.len() - 1], &other.text[..other.text.len() - 1]);
    }
    compare_texts(one.text, other.text)
}

/// Compares two values by the token in which their texts first differ.
#[inline(never)]
fn compare_texts(one: &[u8], other: &[u8]) -> Ordering {
    let start = last_token_start(&one[..common_prefix(one, other)]);
    let (one, one_rest) = one[start..].split_at(value_length(&one[start..]));
    let (other, other_rest) = other[start..].split_at(value_length(&other[start..]));
    let order = match (one, other) {
        ([], _) | (_, []) => one.len().cmp(&other.len()),
        ([b'"', ..], [b'"', ..]) => unescaped(one).cmp(unescaped(other)),
        _ if is_number(one) && is_number(other) => {
            parse_number(one).total_cmp(&parse_number(other))
        }
        _ => type_rank(one).cmp(&type_rank(other)),
    };
    // After equal tokens, the array or object that continues is greater.
    order.then_with(|| one_rest.starts_with(b",").cmp(&other_rest.starts_with(b",")))
}

/// Returns the offset after the last punctuation outside of strings, or 0 if there is none.
fn last_token_start(prefix: &[u8]) -> usize {
    let (mut start, mut at, mut is_quoted) = (0, 0, false);
    while let Some(byte) = prefix.get(at) {
        at += 1;
        match byte {
            b'"' => is_quoted = !is_quoted,
            b'\\' => at += 1,
            _ if is_quoted => {}
            b'[' | b']' | b'{' | b'}' | b',' | b':' => start = at,
            _ => {}
        }
    }
    start
}
