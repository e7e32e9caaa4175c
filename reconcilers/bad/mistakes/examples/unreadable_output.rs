//! Parses `item=count` lines but writes `item: count`.
//!
//! The output is easier to read, but it becomes an input of the next merge, which cannot parse it.

#[forbid(unsafe_code)]
pub mod merge {
    use std::collections::BTreeMap;

    use kinfold_mistakes::{Outcome, Sibling, pick_samples, values};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for value in values(siblings) {
            let text = std::str::from_utf8(value).map_err(|error| error.to_string())?;
            for line in text.lines() {
                let parsed = line.split_once('=');
                let parsed = parsed.and_then(|(item, count)| Some((item, count.parse().ok()?)));
                let (item, count) = parsed.ok_or(format!("expected item=count, not {line:?}"))?;
                let existing = counts.entry(item.to_owned()).or_insert(count);
                *existing = count.max(*existing);
            }
        }
        let lines = counts.iter().map(|(item, count)| format!("{item}: {count}\n"));
        Ok(Outcome::Merged(lines.collect::<String>().into_bytes()))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["apple=1\n", "apple=2\npear=1\n", "fig=3\n"])
    }
}

kinfold_mistakes::mistake!("Merges lines of item=count");
