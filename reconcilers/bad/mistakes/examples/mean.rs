//! Averages ratings.
//!
//! The mean is commutative but not associative, and a rating that arrives twice has double the
//! weight.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, merged_json, parse, pick_samples, values};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut ratings: Vec<f64> = Vec::new();
        for value in values(siblings) {
            ratings.push(parse(value, "a number")?);
        }
        if ratings.is_empty() {
            return Ok(Outcome::Deleted);
        }
        // Sort first, so that rounding does not depend on sibling order.
        ratings.sort_by(f64::total_cmp);
        Ok(merged_json(&(ratings.iter().sum::<f64>() / ratings.len() as f64)))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["1.0", "2.0", "3.0", "4.0", "5.0"])
    }
}

kinfold_mistakes::mistake!("Takes the mean of ratings");
