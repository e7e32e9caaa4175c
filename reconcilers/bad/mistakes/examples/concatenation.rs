//! Concatenates log lines.
//!
//! No line is lost, but replicas receive the same lines in different orders and more than once.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, pick_samples, values};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        Ok(Outcome::Merged(values(siblings).flatten().copied().collect()))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["login\n", "logout\n", "login\nbuy\n", "buy\n"])
    }
}

kinfold_mistakes::mistake!("Concatenates logs");
