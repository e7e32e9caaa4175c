//! Compares and divides JSON numbers.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde_json::Number;

/// A number of at most this many characters survives the conversion to a float and back.
const MAX_EXACT_CHARS: usize = 15;

/// Compares two integers exactly, and other numbers as floats.
pub(super) fn compare(one: &Number, other: &Number) -> Ordering {
    match one.as_i128().zip(other.as_i128()) {
        Some((one, other)) => one.cmp(&other),
        None => one.as_f64().partial_cmp(&other.as_f64()).unwrap_or(Ordering::Equal),
    }
}

/// The source text of the numbers in a JSON text that parsing may have rounded.
#[derive(Default)]
pub(super) struct LongNumbers<'j>(BTreeMap<u64, &'j str>);

impl<'j> LongNumbers<'j> {
    /// Scans a valid JSON text.
    pub fn find(json: &'j [u8]) -> Self {
        let (mut numbers, mut is_in_string, mut is_escaped) = (BTreeMap::new(), false, false);
        let is_separator = |byte: &u8| {
            is_in_string ^= *byte == b'"' && !is_escaped;
            is_escaped = *byte == b'\\' && !is_escaped;
            is_in_string || !matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E')
        };
        for text in json.split(is_separator).filter(|text| text.len() > MAX_EXACT_CHARS) {
            if let (Ok(text), Ok(number)) =
                (str::from_utf8(text), serde_json::from_slice::<Number>(text))
                && number.is_f64()
            {
                numbers.insert(number.as_f64().unwrap_or_default().to_bits(), text);
            }
        }
        LongNumbers(numbers)
    }

    /// Returns a parsed number in decimal notation, with all its digits.
    pub fn text_of(&self, number: &Number) -> String {
        let text = number.as_f64().and_then(|float| self.0.get(&float.to_bits()));
        text.map_or_else(|| number.to_string(), |text| (*text).to_owned())
    }
}

/// Splits a number into its digits without trailing zeros, and the power of ten that scales them.
fn to_decimal(text: &str) -> (String, i64) {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole.trim_start_matches('-'), fraction].concat();
    let significant = digits.trim_end_matches('0');
    // A larger exponent would have overflowed the float, so this one is negative.
    let exponent = exponent.parse().unwrap_or(i32::MIN);
    let shift = (digits.len() - significant.len()) as i64 - fraction.len() as i64;
    (significant.to_owned(), i64::from(exponent) + shift)
}

/// Returns whether a number in decimal notation is exactly a multiple of a positive divisor.
pub(super) fn is_multiple(number: &str, divisor: &Number) -> bool {
    /// A 64-bit divisor has fewer factors of 2 and 5 than this, so further zeros change nothing.
    const MAX_ZEROS: i64 = 64;
    let ((digits, exponent), (divisor, unit)) =
        (to_decimal(number), to_decimal(&divisor.to_string()));
    let divisor: u128 = divisor.parse().expect("a positive number has at most 20 digits");
    let zeros = (0..MAX_ZEROS.min(exponent - unit)).map(|_| b'0');
    let remainder = digits
        .bytes()
        .chain(zeros)
        .fold(0, |remainder, digit| (remainder * 10 + u128::from(digit - b'0')) % divisor);
    digits.is_empty() || exponent >= unit && remainder == 0
}
