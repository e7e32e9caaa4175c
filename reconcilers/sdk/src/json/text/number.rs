//! Canonical formatting of JSON numbers.
//!
//! Equal numbers get the same text, in ECMAScript's format. A number that loses precision as a
//! double or lies outside ±(2^53 − 1) is rejected with an error that suggests an alternative.

use crate::MAX_EXACT_JSON_INTEGER;

/// Integers with at most this many digits are exact as doubles and need no range check.
pub const MAX_EXACT_DIGITS: usize = 15;

/// A number with more digits before its point gets an exponent. This fits 128-bit integers.
const MAX_PLAIN_DIGITS: usize = 40;

/// Appends the canonical form of `text`, which must be a syntactically valid JSON number.
pub fn put(out: &mut Vec<u8>, text: &str) -> Result<(), String> {
    let magnitude = text.strip_prefix('-').unwrap_or(text);
    let is_small_integer =
        magnitude.len() <= MAX_EXACT_DIGITS && magnitude.bytes().all(|b| b.is_ascii_digit());
    if is_small_integer {
        // Normalize `-0` to `0`.
        let normalized = if magnitude == "0" { magnitude } else { text };
        out.extend_from_slice(normalized.as_bytes());
        return Ok(());
    }
    let decimal = Decimal::read(magnitude);
    if decimal.digits.is_empty() {
        out.push(b'0');
        return Ok(());
    }
    let double: f64 = magnitude.parse().expect("the form of a JSON number");
    if double > MAX_EXACT_JSON_INTEGER as f64 {
        return Err(format!(
            "a number must be within ±{MAX_EXACT_JSON_INTEGER} to be exact in all JSON parsers; \
             send a larger one as a string"
        ));
    }
    let round_tripped = Decimal::read(&format!("{double:e}"));
    // Detect precision loss by digit count, not by the digits: two shortest decimals can be equally
    // close to a double, and the client's formatter may not pick the same one as Rust.
    if decimal.digits.len() > round_tripped.digits.len() {
        return Err("number exceeds double precision (about 16 digits); \
             round it, or send it as a string"
            .to_owned());
    }
    if text.len() > magnitude.len() {
        out.push(b'-');
    }
    round_tripped.put(out);
    Ok(())
}

/// Like [`put`], but keeps every digit.
pub fn put_exact(out: &mut Vec<u8>, text: &str) -> Result<(), String> {
    let magnitude = text.strip_prefix('-').unwrap_or(text);
    if magnitude.len() <= MAX_PLAIN_DIGITS && magnitude.bytes().all(|b| b.is_ascii_digit()) {
        out.extend_from_slice(if magnitude == "0" { magnitude } else { text }.as_bytes());
        return Ok(());
    }
    let decimal = Decimal::read(magnitude);
    if decimal.exponent.abs() > 1 << 30 {
        return Err("a number's exponent is too large".to_owned());
    }
    if decimal.digits.is_empty() {
        out.push(b'0');
    } else {
        out.extend_from_slice(&text.as_bytes()[..text.len() - magnitude.len()]);
        decimal.put(out);
    }
    Ok(())
}

/// Returns true only if [`put_exact`] leaves a number unchanged, as it does most of them.
pub fn is_plainly_canonical(text: &[u8]) -> bool {
    let magnitude = text.strip_prefix(b"-").unwrap_or(text);
    let has_no_padding = match magnitude.iter().position(|byte| !byte.is_ascii_digit()) {
        None => text != b"-0",
        Some(point) => {
            magnitude[point] == b'.'
                && magnitude[point + 1..].iter().all(u8::is_ascii_digit)
                && !magnitude.ends_with(b"0")
                && !magnitude.starts_with(b"0.000000")
        }
    };
    has_no_padding && magnitude.len() <= MAX_PLAIN_DIGITS
}

/// 0.`digits` × 10^`exponent`; the first and the last digit are not zero.
#[derive(Debug, PartialEq, Eq)]
struct Decimal {
    digits: Vec<u8>,
    exponent: i64,
}

impl Decimal {
    /// Parses an unsigned JSON number.
    fn read(text: &str) -> Decimal {
        let (mantissa, exponent) = match text.split_once(['e', 'E']) {
            Some((mantissa, exponent)) => (mantissa, parse_exponent(exponent)),
            None => (text, 0),
        };
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let mut digits: Vec<u8> = integer.bytes().chain(fraction.bytes()).collect();
        let zeros = digits.iter().take_while(|digit| **digit == b'0').count();
        digits.drain(..zeros);
        while digits.last() == Some(&b'0') {
            digits.pop();
        }
        if digits.is_empty() {
            return Decimal { digits, exponent: 0 };
        }
        Decimal { digits, exponent: exponent + integer.len() as i64 - zeros as i64 }
    }

    fn put(&self, out: &mut Vec<u8>) {
        let digits = &self.digits[..];
        let point = self.exponent;
        let zeros = |out: &mut Vec<u8>, count: i64| {
            for _ in 0..count {
                out.push(b'0');
            }
        };
        let is_plain = point <= MAX_PLAIN_DIGITS as i64;
        if is_plain && point > digits.len() as i64 - 1 {
            out.extend_from_slice(digits);
            zeros(out, point - digits.len() as i64);
        } else if is_plain && point > 0 {
            let (integer, fraction) = digits.split_at(point as usize);
            out.extend_from_slice(integer);
            out.push(b'.');
            out.extend_from_slice(fraction);
        } else if is_plain && point > -6 {
            out.extend_from_slice(b"0.");
            zeros(out, -point);
            out.extend_from_slice(digits);
        } else {
            out.push(digits[0]);
            if digits.len() > 1 {
                out.push(b'.');
                out.extend_from_slice(&digits[1..]);
            }
            out.extend_from_slice(format!("e{}", point - 1).as_bytes());
        }
    }
}

/// Parses an exponent, saturating far beyond the range of a double.
fn parse_exponent(exponent: &str) -> i64 {
    const MAX_EXPONENT: i64 = 1 << 40;
    let negative = exponent.starts_with('-');
    let mut size = 0;
    for digit in exponent.bytes().filter(u8::is_ascii_digit) {
        size = MAX_EXPONENT.min(size * 10 + i64::from(digit - b'0'));
    }
    if negative { -size } else { size }
}
