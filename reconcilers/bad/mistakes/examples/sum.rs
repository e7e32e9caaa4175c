//! Sums counters.
//!
//! Two clients that each counted 5 have counted 10. But the same sibling can be merged more than
//! once, and is then counted again.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, merged_json, parse, pick_samples, values};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut sum = 0i64;
        for value in values(siblings) {
            sum = sum.saturating_add(parse(value, "a whole number")?);
        }
        Ok(merged_json(&sum))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["1", "2", "5", "10", "-3"])
    }
}

kinfold_mistakes::mistake!("Adds counters up");
