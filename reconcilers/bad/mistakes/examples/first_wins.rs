//! Keeps the first sibling.
//!
//! Siblings arrive sorted by dot, so the first seems to be the same on every replica. But the laws
//! must hold in any order, and a partial merge can give the winning value a different dot.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, pick_samples};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let first = siblings.first().ok_or("nothing to fold")?;
        Ok(match &first.value {
            Some(value) => Outcome::Merged(value.clone()),
            None => Outcome::Deleted,
        })
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["red", "green", "blue"])
    }
}

kinfold_mistakes::mistake!("Keeps the first");
