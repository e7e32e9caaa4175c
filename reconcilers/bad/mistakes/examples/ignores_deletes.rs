//! Applies last-write-wins after filtering out tombstones.
//!
//! A tombstone has no value to keep, but a merge result inherits the newest timestamp of all its
//! inputs. An old value can take on a tombstone's timestamp and then beat a newer value.

#[forbid(unsafe_code)]
pub mod merge {
    use kinfold_mistakes::{Outcome, Sibling, pick_samples};

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let live = siblings.iter().filter(|sibling| sibling.value.is_some());
        let newest = live.max_by_key(|sibling| (sibling.written_at, &sibling.dot));
        Ok(match newest.and_then(|sibling| sibling.value.clone()) {
            Some(value) => Outcome::Merged(value),
            None => Outcome::Deleted,
        })
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        pick_samples(seed, count, &["red", "green", "blue"])
    }
}

kinfold_mistakes::mistake!("Last write wins, deletions aside");
