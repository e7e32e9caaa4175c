//! Validated canonical JSON, and a fast way to sort it.

use std::cmp::Ordering;

use super::number::MAX_EXACT_DIGITS;
use super::order::{type_rank, unescaped, value_length};
use super::recognize::{is_plain, is_simple_canonical, split_string};
use super::{MAX_BYTES, is_canonical};
use crate::bytes::{append, common_prefix, compare};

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
        if self.others.iter().all(|value| value.is_verbatim_string) {
            // The stable sort takes advantage of the long runs in bytewise sorted input.
            self.others.sort_by(compare_strings);
        } else {
            sort_by_keys(&mut self.others);
        }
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
fn compare_strings(one: &Canonical, other: &Canonical) -> Ordering {
    compare(&one.text[..one.text.len() - 1], &other.text[..other.text.len() - 1])
}

/// Appends bytes that sort like the value.
fn put_sort_key(key: &mut Vec<u8>, mut text: &[u8]) {
    while let Some(first) = text.first() {
        let length = match first {
            b',' | b':' => 1,
            b']' | b'}' | b'[' | b'{' => {
                key.push(if matches!(first, b']' | b'}') { 0 } else { 1 + type_rank(text) });
                1
            }
            _ => {
                let plain = split_string(text).map(|(contents, _)| contents);
                let token =
                    &text[..plain.map_or_else(|| value_length(text), |plain| plain.len() + 2)];
                key.push(1 + type_rank(token));
                if let Some(plain) = plain {
                    append(key, plain);
                } else if *first == b'"' {
                    // 0 ends the string, so 0 and 1 become two bytes each.
                    for byte in unescaped(token) {
                        key.extend_from_slice(&[1, byte][usize::from(byte > 1)..]);
                    }
                } else if is_number(token) {
                    let bits = parse_number(token).to_bits();
                    let sortable = if bits >> 63 == 0 { bits | 1 << 63 } else { !bits };
                    key.extend_from_slice(&sortable.to_be_bytes());
                }
                key.push(0);
                token.len()
            }
        };
        text = &text[length..];
    }
}

/// Sorts values without parsing them in each comparison. The eight bytes after the prefix that all keys
/// share usually decide.
#[inline(never)]
fn sort_by_keys(values: &mut Vec<Canonical>) {
    let (mut keys, mut entries) = (Vec::new(), Vec::with_capacity(values.len()));
    let mut shared = usize::MAX;
    for value in values.iter() {
        let start = keys.len();
        put_sort_key(&mut keys, value.text);
        shared = common_prefix(&keys[..shared.min(keys.len())], &keys[start..]);
        entries.push((0, start..keys.len(), *value));
    }
    for (head, range, _) in &mut entries {
        let mut bytes = [0; 8];
        bytes.iter_mut().zip(&keys[range.clone()][shared..]).for_each(|(to, from)| *to = *from);
        *head = u64::from_be_bytes(bytes);
    }
    entries.sort_by(|one, other| {
        one.0.cmp(&other.0).then_with(|| compare(&keys[one.1.clone()], &keys[other.1.clone()]))
    });
    *values = entries.into_iter().map(|(_, _, value)| value).collect();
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
