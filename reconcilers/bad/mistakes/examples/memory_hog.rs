//! Processes a work list of links, and requeues duplicates.
//!
//! Each link should move from the work list to the result. A duplicate is requeued along with a
//! longer copy, so the list grows without bound.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, merged_json, parse, pick_samples, values};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut waiting: Vec<String> = Vec::new();
        for value in values(siblings) {
            waiting.extend(parse::<Vec<String>>(value, "a list of links")?);
        }
        let mut links: Vec<String> = Vec::new();
        while let Some(link) = waiting.pop() {
            if links.contains(&link) {
                waiting.push(link.repeat(2));
                waiting.push(link);
            } else {
                links.push(link);
            }
        }
        links.sort();
        Ok(merged_json(&links))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &[r#"["a"]"#, r#"["b"]"#, r#"["a","c"]"#, "[]"])
    }
}

kinfold_mistakes::mistake!("Merges lists of links");
