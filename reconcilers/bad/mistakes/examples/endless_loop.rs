//! Merges sorted lists, but loops forever on equal elements.
//!
//! The loop advances past the smaller head. When the heads are equal, it advances neither list.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, merged_json, parse, pick_samples, values};

    fn merge(left: &[u64], right: &[u64]) -> Vec<u64> {
        let (mut left_index, mut right_index) = (0, 0);
        let mut merged = Vec::new();
        while left_index < left.len() && right_index < right.len() {
            if left[left_index] < right[right_index] {
                merged.push(left[left_index]);
                left_index += 1;
            } else if right[right_index] < left[left_index] {
                merged.push(right[right_index]);
                right_index += 1;
            }
        }
        merged.extend(&left[left_index..]);
        merged.extend(&right[right_index..]);
        merged
    }

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut merged = Vec::new();
        for value in values(siblings) {
            let mut next: Vec<u64> = parse(value, "a list of numbers")?;
            next.sort();
            next.dedup();
            merged = merge(&merged, &next);
        }
        Ok(merged_json(&merged))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["[1]", "[2,3]", "[3]", "[1,4]"])
    }
}

kinfold_mistakes::mistake!("Merges sorted lists of numbers");
