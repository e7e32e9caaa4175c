//! Serializes a hash map in iteration order.
//!
//! The merged maps are equal, but their iteration order depends on capacity and insertion order, so
//! replicas store different bytes for the same object.

#[forbid(unsafe_code)]
pub mod merge {
    use std::collections::HashMap;

    use kinfold_mistakes::{Outcome, Sibling, merged_json, parse, pick_samples, values};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut union: HashMap<String, u64> = HashMap::new();
        for value in values(siblings) {
            for (item, count) in parse::<HashMap<String, u64>>(value, "counts by item")? {
                let existing = union.entry(item).or_insert(count);
                *existing = count.max(*existing);
            }
        }
        Ok(merged_json(&union))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let stocks = [
            r#"{"apple":1,"fig":3}"#,
            r#"{"pear":2}"#,
            r#"{"plum":1,"kiwi":1,"nut":4}"#,
            r#"{"apple":2}"#,
        ];
        pick_samples(seed, count, &stocks)
    }
}

kinfold_mistakes::mistake!("Merges stocks, larger counts win");
