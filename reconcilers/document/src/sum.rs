//! Fields whose changes add up.
//!
//! Each entry has the total of every actor's changes so far, so concurrent entries join by actor.

use kinfold_reconciler::json::text;

use crate::tree::Stamp;

/// A number times 10^[`DECIMALS`]. Totals wrap, which leaves every sum within range exact.
pub type Amount = i128;

const DECIMALS: usize = 18;
/// The amount of the number 1.
pub const ONE: Amount = Amount::pow(10, DECIMALS as u32);
/// What a sum may hold, for error messages.
pub const RANGE: &str = "a number below 10^19";
/// What an increment may read and add.
pub const EXACT_RANGE: &str = "a number below 10^19 with at most 18 decimals";

/// Returns the nearest amount to a JSON number, and whether it is exact. Returns `None` for any
/// other value, or one outside [`RANGE`].
fn parse(json: &str) -> Option<(Amount, bool)> {
    let json = &*text::normalized(json);
    let (sign, magnitude) = json.strip_prefix('-').map_or((1, json), |magnitude| (-1, magnitude));
    let (mantissa, exponent) = magnitude.split_once('e').unwrap_or((magnitude, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [integer, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    // The number of digits before the amount's decimal point.
    let length = ((integer.len() + DECIMALS) as i64).checked_add(exponent.parse().ok()?)?;
    let (whole, rest) = digits.split_at(length.clamp(0, digits.len() as i64) as usize);
    let zeros = (length - whole.len() as i64).max(0).try_into().ok()?;
    let truncated = if whole.is_empty() { 0 } else { whole.parse::<Amount>().ok()? };
    let rounds_up = length >= 0 && rest >= "5";
    let amount =
        truncated.checked_mul(Amount::checked_pow(10, zeros)?)?.checked_add(rounds_up.into())?;
    let is_exact = rest.bytes().all(|digit| digit == b'0');
    is_in_range(amount).then_some((sign * amount, is_exact))
}

fn is_in_range(amount: Amount) -> bool {
    amount.unsigned_abs() < 10_u128.pow(19 + DECIMALS as u32)
}

/// Parses a number within [`RANGE`], and rounds away further decimals, such as floating-point residue.
pub fn parse_rounded(json: &str) -> Option<Amount> {
    parse(json).map(|(amount, _)| amount)
}

/// Adds two JSON numbers. Returns `None` unless they and their sum are within [`EXACT_RANGE`].
pub fn add_exactly(one: &str, other: &str) -> Option<String> {
    let ((one, true), (other, true)) = (parse(one)?, parse(other)?) else { return None };
    is_in_range(one + other).then(|| format(one + other))
}

/// Returns an amount as canonical JSON.
pub fn format(amount: Amount) -> String {
    text::canonical_exact(format!("{amount}e-{DECIMALS}").as_bytes()).expect("it is a number")
}

/// The total of one actor's changes, up to its write `counter`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Part {
    pub actor: usize,
    pub counter: u64,
    pub amount: Amount,
}

/// The value of a summed field.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sum {
    /// Sorted by actor.
    pub parts: Vec<Part>,
    /// A change that the sum includes and its client had not seen, and the value in that client's copy.
    pub missed: Option<(Stamp, Amount)>,
}

impl Sum {
    /// Keeps the newer of two totals of an actor.
    pub fn include(&mut self, part: Part) {
        match self.parts.binary_search_by_key(&part.actor, |part| part.actor) {
            Ok(index) => self.parts[index] = self.parts[index].max(part),
            Err(index) => self.parts.insert(index, part),
        }
    }

    /// Records that the edit `stamp` has changed the value by `difference`.
    pub fn add(&mut self, Stamp { actor, counter, .. }: Stamp, difference: Amount) {
        let earlier =
            self.parts.iter().find(|part| part.actor == actor).map_or(0, |part| part.amount);
        self.include(Part { actor, counter, amount: earlier.wrapping_add(difference) });
    }

    /// Returns `other` with only the parts that differ from this sum's. Those that it lacks have the counter 0.
    pub fn changes_to(&self, other: &Sum) -> Sum {
        let mut changes = Sum { parts: Vec::new(), missed: other.missed };
        let find = |sum: &Sum, actor| {
            Some(sum.parts[sum.parts.binary_search_by_key(&actor, |part| part.actor).ok()?])
        };
        for part in other.parts.iter().filter(|part| find(self, part.actor) != Some(**part)) {
            changes.include(*part);
        }
        for part in self.parts.iter().filter(|part| find(other, part.actor).is_none()) {
            changes.include(Part { counter: 0, amount: 0, ..*part });
        }
        changes
    }

    /// Returns the sum from which [`Self::changes_to`] has derived `changes`.
    pub fn with_changes(&self, changes: Sum) -> Sum {
        let mut parts = self.parts.clone();
        for part in changes.parts {
            match parts.binary_search_by_key(&part.actor, |part| part.actor) {
                Ok(index) if part.counter == 0 => drop(parts.remove(index)),
                Ok(index) => parts[index] = part,
                Err(index) => parts.insert(index, part),
            }
        }
        Sum { parts, missed: changes.missed }
    }

    pub fn total(&self) -> Amount {
        self.parts.iter().fold(0, |total, part| total.wrapping_add(part.amount))
    }

    /// Replaces each actor index `i` by `indexes[i]`.
    pub fn remap(&mut self, indexes: &[usize]) {
        for part in std::mem::take(&mut self.parts) {
            self.include(Part { actor: indexes[part.actor], ..part });
        }
        self.missed.iter_mut().for_each(|(stamp, _)| stamp.actor = indexes[stamp.actor]);
    }
}
