//! The newest version wins, and nobody thought of two of one microsecond.
//!
//! It looks right because clocks count microseconds. But clocks are read in
//! bursts, set back and shared by threads: ties come, and then the place in the
//! list decides.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, pick_samples};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let newest = siblings.iter().max_by_key(|sibling| sibling.written_at);
        Ok(match &newest.ok_or("nothing to fold")?.value {
            Some(value) => Outcome::Merged(value.clone()),
            None => Outcome::Deleted,
        })
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["red", "green", "blue"])
    }
}

kinfold_mistakes::mistake!("Last write wins");
