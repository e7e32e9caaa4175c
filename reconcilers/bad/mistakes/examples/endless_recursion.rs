//! Merges trees, and swaps the arguments when two leaves differ.
//!
//! A merge is commutative, so `merge(a, b)` seems free to call `merge(b, a)`. That call swaps them
//! again, and the recursion never terminates.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, merged_json, parse, pick_samples, values};
    use serde_json::Value as Json;

    #[inline(never)]
    fn merge(left: &Json, right: &Json) -> Json {
        match (left, right) {
            (Json::Object(left), Json::Object(right)) => {
                let mut merged = left.clone();
                for (name, theirs) in right {
                    let field = match left.get(name) {
                        Some(ours) => merge(ours, theirs),
                        None => theirs.clone(),
                    };
                    merged.insert(name.clone(), field);
                }
                Json::Object(merged)
            }
            (left, right) if left == right => left.clone(),
            (left, right) => {
                let swapped = merge(right, left);
                if &swapped == left { left.clone() } else { swapped }
            }
        }
    }

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut merged: Option<Json> = None;
        for value in values(siblings) {
            let next = parse(value, "JSON")?;
            merged = Some(match merged {
                Some(previous) => merge(&previous, &next),
                None => next,
            });
        }
        Ok(merged.map_or(Outcome::Deleted, |merged| merged_json(&merged)))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &[r#"{"a":1}"#, r#"{"a":2}"#, r#"{"b":{"c":1}}"#, "{}"])
    }
}

kinfold_mistakes::mistake!("Merges trees");
