//! Concatenates and sorts lists of tags.
//!
//! Sorting makes the merge commutative, but a tag in both siblings is duplicated, and every further
//! merge adds another copy.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, merged_json, parse, pick_samples, values};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut tags: Vec<String> = Vec::new();
        for value in values(siblings) {
            tags.extend(parse::<Vec<String>>(value, "a list of tags")?);
        }
        tags.sort();
        Ok(merged_json(&tags))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let tags = ["[]", r#"["new"]"#, r#"["new","sale"]"#, r#"["old"]"#];
        pick_samples(seed, count, &tags)
    }
}

kinfold_mistakes::mistake!("Joins lists of tags");
