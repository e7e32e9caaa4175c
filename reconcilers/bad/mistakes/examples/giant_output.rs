//! Stores a set of words as fixed-width records.
//!
//! Fixed-width records are fast to search, but the width is so generous that three words exceed the
//! table's value size limit.

#[forbid(unsafe_code)]
pub mod merge {
    use std::collections::BTreeSet;

    use kinfold_mistakes::{Outcome, Sibling, pick_samples, values};

    const WIDTH: usize = 400_000;

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let words: BTreeSet<&[u8]> = values(siblings)
            .flat_map(|value| value.split(|byte| *byte == b' '))
            .filter(|word| !word.is_empty())
            .collect();
        let mut records = Vec::new();
        for word in words {
            records.extend_from_slice(word);
            records.resize(records.len().next_multiple_of(WIDTH), b' ');
        }
        Ok(Outcome::Merged(records))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["apple", "pear fig", "nut", "fig"])
    }
}

kinfold_mistakes::mistake!("Merges words as fixed-width records");
