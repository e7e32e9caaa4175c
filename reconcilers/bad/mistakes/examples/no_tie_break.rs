//! Applies last-write-wins without a tie-break.
//!
//! Microsecond timestamps seem unique, but bursts of writes, clock adjustments and concurrent
//! threads cause ties. The order of the siblings then picks the winner.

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
