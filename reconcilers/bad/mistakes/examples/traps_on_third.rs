//! Handles at most two siblings.
//!
//! A typical test has two conflicting replicas. But five replicas can produce five siblings, and a
//! single replica produces one per blind write.

#[forbid(unsafe_code)]
pub mod merge {
    use std::collections::BTreeSet;

    use kinfold_mistakes::{Outcome, Sibling, merged_json, parse, pick_samples, values};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut sets: Vec<BTreeSet<String>> = Vec::new();
        for value in values(siblings) {
            sets.push(parse(value, "a set of names")?);
        }
        Ok(match &sets[..] {
            [] => Outcome::Deleted,
            [only] => merged_json(only),
            [left, right] => merged_json(&left.union(right).collect::<BTreeSet<_>>()),
            _ => unreachable!("two sides of a conflict"),
        })
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &[r#"["ann"]"#, r#"["bob"]"#, r#"["ann","cem"]"#, "[]"])
    }
}

kinfold_mistakes::mistake!("Merges two sets");
