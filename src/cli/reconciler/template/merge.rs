//! NAME: a shared gift list. Replace it with the merge function for your own data.
//!
//! A value is a JSON object that maps each gift to the people who want it: `{"fig":["ann","bob"]}`.
//! Concurrent writes produce siblings, which kinfold combines by calling `merge`.
//!
//! Replicas may merge siblings in any order and grouping, and more than once, yet must converge to
//! identical bytes. Your merge must therefore be:
//!
//! - commutative: `a.merge(b) == b.merge(a)`;
//! - idempotent: `a.merge(a) == a`;
//! - associative: `a.merge(b).merge(c) == a.merge(b.merge(c))`.
//!
//! Set union and maximum satisfy these laws. A sum does not (it counts shared data twice), and
//! neither does an average or "first wins". That is why this example stores sets of names rather
//! than counts.
//!
//! `cargo test` searches for siblings that violate these laws.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};

use kinfold_reconciler::{JsonMerge, SampleRng};
// `kinfold reconciler dry-run` shows the debug output that a module prints with this macro.
#[allow(unused_imports)]
use kinfold_reconciler::println;
use serde::{Deserialize, Serialize};

/// Maps each gift to the people who want it. If you use named fields, add
/// `#[serde(deny_unknown_fields)]` so that unknown fields are rejected instead of dropped.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GiftList(BTreeMap<String, BTreeSet<String>>);

impl JsonMerge for GiftList {
    const SUMMARY: &str = "A gift list, merged by set union";
    /// Prefix of the error message that a client gets for an invalid value.
    const EXPECTED: &str = r#"a gift list is a JSON object of names, like {"fig":["ann"]}"#;

    /// Returns the union of both values, so that no entry is lost or duplicated.
    fn merge(mut self, other: Self) -> Self {
        for (gift, names) in other.0 {
            self.0.entry(gift).or_default().extend(names);
        }
        self
    }

    /// Generates a random value for the merge property tests. Uses few names, so that values
    /// overlap often.
    fn sample(rng: &mut SampleRng) -> Self {
        let mut gifts = BTreeMap::new();
        for _ in 0..rng.below(4) {
            let names: &mut BTreeSet<String> = gifts
                .entry(rng.pick(&["fig", "nut", "pear"]).to_owned())
                .or_default();
            names.insert(rng.pick(&["ann", "bob", "eve"]).to_owned());
        }
        GiftList(gifts)
    }
}

kinfold_reconciler::export!(GiftList);

#[cfg(test)]
mod tests {
    use kinfold_reconciler::testing;

    use super::*;

    #[test]
    fn merge_keeps_all_entries() {
        let left = r#"{"fig":["ann"]}"#;
        let right = r#"{"fig":["bob"],"nut":["bob"]}"#;
        assert_eq!(
            testing::fold::<GiftList>(&[left, right]),
            r#"{"fig":["ann","bob"],"nut":["bob"]}"#
        );
    }

    /// Checks the merge laws on random siblings, and fails with a counterexample if one is
    /// violated.
    #[test]
    fn merge_passes_law_check() {
        testing::check::<GiftList>();
    }
}
