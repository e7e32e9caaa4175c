//! Truncates a set of lines to 16 bytes.
//!
//! The set is sorted, deduplicated and truncated deterministically, but a partial line becomes a
//! new element in the next merge.

#[forbid(unsafe_code)]
pub mod merge {
    use std::collections::BTreeSet;

    use kinfold_mistakes::{Outcome, Sibling, pick_samples, values};

    const WIDTH: usize = 16;

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let lines: BTreeSet<&[u8]> = values(siblings)
            .flat_map(|value| value.split(|byte| *byte == b'\n'))
            .filter(|line| !line.is_empty())
            .collect();
        let mut joined = lines.into_iter().collect::<Vec<_>>().join(&b'\n');
        joined.truncate(WIDTH);
        Ok(Outcome::Merged(joined))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["apricot\nbanana", "cherry", "banana\ndate", "elderberry"])
    }
}

kinfold_mistakes::mistake!("Merges lines, 16 bytes at most");
