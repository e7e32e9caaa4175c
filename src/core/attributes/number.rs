//! Decimal numbers with up to 38 significant digits: zero, and magnitudes from 1E-130 to below
//! 1E+126.
//!
//! Guarantees: numbers are normalized, so `1` and `1.0` are the same key. Arithmetic never rounds.
//! [`Number::to_sortable_bytes`] preserves numeric order.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::AttributeError;

/// Maximum number of significant digits.
const MAX_DIGITS: usize = 38;
/// Minimum exponent of a normalized number.
const MIN_EXPONENT: i64 = -129;
const MAX_EXPONENT: i64 = 126;

/// A decimal number with the magnitude `0.digits × 10^exponent`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Decoded")]
pub struct Number {
    is_negative: bool,
    /// Significant digits without leading or trailing zeros; empty for zero.
    digits: String,
    exponent: i16,
}

/// The fields of a [`Number`] as a peer sent them, before they are validated.
#[derive(Deserialize)]
struct Decoded {
    is_negative: bool,
    digits: String,
    exponent: i16,
}

impl TryFrom<Decoded> for Number {
    type Error = &'static str;

    fn try_from(decoded: Decoded) -> Result<Self, Self::Error> {
        if !decoded.digits.bytes().all(|digit| digit.is_ascii_digit()) {
            return Err("a number contains a non-digit character");
        }
        Number::new(decoded.is_negative, &decoded.digits, decoded.exponent.into())
            .map_err(|_| "a number is out of range")
    }
}

impl Number {
    /// Normalizes `0.digits × 10^exponent` and checks its range. `digits` may have leading and
    /// trailing zeros.
    fn new(is_negative: bool, digits: &str, exponent: i64) -> Result<Self, AttributeError> {
        Number::unlimited(is_negative, digits, exponent).within_limits()
    }

    /// Like [`Number::new`], but accepts any number. Its exponent saturates.
    fn unlimited(is_negative: bool, digits: &str, exponent: i64) -> Self {
        let significant_digits = digits.trim_start_matches('0');
        let exponent = exponent - (digits.len() - significant_digits.len()) as i64;
        let exponent = exponent.clamp(i16::MIN.into(), i16::MAX.into()) as i16;
        match significant_digits.trim_end_matches('0') {
            "" => Number::default(),
            digits => Number { is_negative, digits: digits.to_owned(), exponent },
        }
    }

    fn within_limits(self) -> Result<Self, AttributeError> {
        match i64::from(self.exponent) {
            _ if self.digits.len() > MAX_DIGITS => Err(AttributeError::TooManyDigits),
            ..MIN_EXPONENT => Err(AttributeError::Underflow),
            MIN_EXPONENT..=MAX_EXPONENT => Ok(self),
            _ => Err(AttributeError::Overflow),
        }
    }

    /// Returns the number's contribution to the item size, in bytes.
    pub fn size(&self) -> usize {
        let integer_digit_count = self.digits.len().min(self.exponent.max(0) as usize);
        let fraction_digit_count = self.digits.len() - integer_digit_count;
        1 + integer_digit_count.div_ceil(2)
            + fraction_digit_count.div_ceil(2)
            + usize::from(self.is_negative)
    }

    /// Returns the number with its sign flipped.
    pub fn negated(&self) -> Self {
        Number { is_negative: !self.is_negative && !self.digits.is_empty(), ..self.clone() }
    }

    /// Returns the exact sum, or an error if it exceeds the range or precision.
    pub fn checked_add(&self, other: &Self) -> Result<Self, AttributeError> {
        let (larger_operand, smaller_operand) = match self.compare_magnitudes(other) {
            Ordering::Less => (other, self),
            _ => (self, other),
        };
        if smaller_operand.digits.is_empty() {
            return Ok(larger_operand.clone());
        }
        let lowest_power = |number: &Self| i64::from(number.exponent) - number.digits.len() as i64;
        let sign = if larger_operand.is_negative == smaller_operand.is_negative { 1 } else { -1 };
        let exponent = i64::from(larger_operand.exponent) + 1;
        let (mut digits, mut carry) = (Vec::new(), 0);
        for power in lowest_power(larger_operand).min(lowest_power(smaller_operand))..exponent {
            let sum = larger_operand.digit(power) + sign * smaller_operand.digit(power) + carry;
            digits.push(char::from(b'0' + sum.rem_euclid(10) as u8));
            carry = sum.div_euclid(10);
        }
        let digits: String = digits.into_iter().rev().collect();
        Number::new(larger_operand.is_negative, &digits, exponent)
    }

    /// Returns the digit with place value `10^power`.
    fn digit(&self, power: i64) -> i8 {
        let index = usize::try_from(i64::from(self.exponent) - 1 - power).ok();
        let digit = index.and_then(|index| self.digits.as_bytes().get(index));
        digit.map_or(0, |digit| (digit - b'0') as i8)
    }

    fn compare_magnitudes(&self, other: &Self) -> Ordering {
        let magnitude_rank = |number: &Self| (!number.digits.is_empty(), number.exponent);
        let rank_ordering = magnitude_rank(self).cmp(&magnitude_rank(other));
        rank_ordering.then_with(|| self.digits.cmp(&other.digits))
    }

    /// Multiplies by 1,000,000 and truncates. Returns `None` if the number is negative or the
    /// result overflows `u64`.
    pub fn to_millionths(&self) -> Option<u64> {
        let powers = (-6..i64::from(self.exponent)).rev();
        let mut digits = powers.map(|power| self.digit(power) as u64);
        let millionths =
            digits.try_fold(0u64, |sum, digit| sum.checked_mul(10)?.checked_add(digit));
        millionths.filter(|_| !self.is_negative)
    }

    /// Returns an order-preserving ASCII encoding: sign, biased exponent and digits.
    pub fn to_sortable_bytes(&self) -> Vec<u8> {
        let biased_exponent = i64::from(self.exponent) - MIN_EXPONENT;
        match (self.digits.is_empty(), self.is_negative) {
            (true, _) => b"o".to_vec(),
            (false, false) => format!("p{biased_exponent:03}{}", self.digits).into_bytes(),
            (false, true) => {
                let mut bytes = format!("n{:03}", 999 - biased_exponent).into_bytes();
                bytes.extend(self.digits.bytes().map(|digit| b'0' + (b'9' - digit)));
                // Append a terminator that sorts after all digits, so that, for example, -0.12
                // sorts before -0.1.
                bytes.push(b'~');
                bytes
            }
        }
    }
}

impl From<usize> for Number {
    fn from(count: usize) -> Self {
        let digits = count.to_string();
        Number::new(false, &digits, digits.len() as i64).expect("a usize has at most 20 digits")
    }
}

impl FromStr for Number {
    type Err = AttributeError;

    fn from_str(text: &str) -> Result<Self, AttributeError> {
        Number::parse_unlimited(text)?.within_limits()
    }
}

impl Number {
    /// Parses a number of any precision and magnitude. It can be compared, but must not be stored.
    pub(crate) fn parse_unlimited(text: &str) -> Result<Self, AttributeError> {
        let strip_sign = |text| str::strip_prefix(text, ['+', '-']).unwrap_or(text);
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (digits, power) = (strip_sign(mantissa), strip_sign(exponent));
        let (integer_part, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let digits = [integer_part, fraction].concat();
        let are_digits =
            |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        if !are_digits(&digits) || !are_digits(power) {
            return Err(AttributeError::NoNumber(text.to_owned()));
        }
        // Saturate: an exponent that overflows `u32` is out of range for any nonzero mantissa.
        let power = i64::from(power.parse::<u32>().unwrap_or(u32::MAX));
        let power = if exponent.starts_with('-') { -power } else { power };
        Ok(Number::unlimited(text.starts_with('-'), &digits, integer_part.len() as i64 + power))
    }
}

/// Uses plain notation up to 38 digits, and scientific notation beyond that because boto3 rejects
/// longer numbers.
impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (digits, exponent) = (&self.digits, i64::from(self.exponent));
        let digit_count = digits.len() as i64;
        if self.is_negative {
            f.write_str("-")?;
        }
        if digits.is_empty() {
            f.write_str("0")
        } else if exponent.max(digit_count).max(digit_count - exponent) > MAX_DIGITS as i64 {
            let (first_digit, remaining_digits) = digits.split_at(1);
            let decimal_point = if remaining_digits.is_empty() { "" } else { "." };
            write!(f, "{first_digit}{decimal_point}{remaining_digits}E{:+}", exponent - 1)
        } else if exponent <= 0 {
            write!(f, "0.{digits:0>width$}", width = (digit_count - exponent) as usize)
        } else if exponent >= digit_count {
            write!(f, "{digits:0<width$}", width = exponent as usize)
        } else {
            let (integer_part, fraction) = digits.split_at(exponent as usize);
            write!(f, "{integer_part}.{fraction}")
        }
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self.is_negative, other.is_negative) {
            (false, false) => self.compare_magnitudes(other),
            (true, true) => other.compare_magnitudes(self),
            (self_negative, other_negative) => other_negative.cmp(&self_negative),
        }
    }
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
