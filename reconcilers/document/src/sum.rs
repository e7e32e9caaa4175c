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
pub const RANGE: &str = "a number below 10^19 with at most 18 decimals";

/// Parses a canonical JSON number. Returns `None` for any other value, or one outside [`RANGE`].
pub fn parse(json: &str) -> Option<Amount> {
    let (mantissa, exponent) = json.split_once('e').unwrap_or((json, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits: Amount = [integer, fraction].concat().parse().ok()?;
    let shift = (DECIMALS as i64 - fraction.len() as i64).checked_add(exponent.parse().ok()?)?;
    let amount = digits.checked_mul(Amount::checked_pow(10, shift.try_into().ok()?)?)?;
    (amount.unsigned_abs() < 10_u128.pow(19 + DECIMALS as u32)).then_some(amount)
}

/// Returns an amount as canonical JSON.
pub fn format(amount: Amount) -> String {
    text::canonical_exact(format!("{amount}e-{DECIMALS}").as_bytes()).expect("it is a number")
}

/// The total of one actor's changes, up to its write `counter`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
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
            Ok(index) if self.parts[index].counter < part.counter => self.parts[index] = part,
            Ok(_) => {}
            Err(index) => self.parts.insert(index, part),
        }
    }

    /// Records that the edit `stamp` has changed the value by `difference`.
    pub fn add(&mut self, Stamp { actor, counter, .. }: Stamp, difference: Amount) {
        let earlier =
            self.parts.iter().find(|part| part.actor == actor).map_or(0, |part| part.amount);
        self.include(Part { actor, counter, amount: earlier.wrapping_add(difference) });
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
