//! A set of words stored in arrival order. As with Yjs updates, equivalent merge results differ in
//! their bytes, so the module exports an equality function.

use std::collections::BTreeSet;

use kinfold_reconciler::{Item, Outcome, Reconciler, SampleRng, SemanticEq, Sibling};

/// A reconciler for space-separated sets of words.
pub struct WordSet;

fn words(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b' ').filter(|word| !word.is_empty())
}

impl Reconciler for WordSet {
    const SUMMARY: &str = "Words in any order";
    const EAGER: bool = true;

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let values: Vec<&[u8]> =
            siblings.iter().filter_map(|entry| entry.value.as_deref()).collect();
        if values.is_empty() {
            return Ok(Outcome::Deleted);
        }
        let mut seen = BTreeSet::new();
        let unique = values.into_iter().flat_map(words).filter(|entry| seen.insert(*entry));
        Ok(Outcome::Merged(unique.collect::<Vec<_>>().join(&b' ')))
    }

    fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let mut rng = SampleRng::new(seed);
        let mut sample = || [(); 2].map(|()| rng.pick(&["red", "green", "blue", "grey"])).join(" ");
        (0..count).map(|_| sample().into_bytes()).collect()
    }
}

impl SemanticEq for WordSet {
    fn equal(one: &[u8], other: &[u8]) -> bool {
        words(one).collect::<BTreeSet<_>>() == words(other).collect()
    }
}

kinfold_reconciler::export!(WordSet);
kinfold_reconciler::export_meaning!(WordSet);

#[cfg(test)]
mod tests {
    use kinfold_reconciler::testing;

    use super::*;

    /// The same merge with an incorrect equality function.
    struct BadEquality<const ALWAYS_EQUAL: bool>;

    impl<const ALL: bool> Reconciler for BadEquality<ALL> {
        const SUMMARY: &str = "";

        fn fold(item: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
            WordSet::fold(item, siblings)
        }

        fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
            WordSet::samples(seed, count)
        }
    }

    impl<const ALL: bool> SemanticEq for BadEquality<ALL> {
        fn equal(one: &[u8], other: &[u8]) -> bool {
            ALL || words(one).next() == words(other).next()
        }
    }

    #[test]
    fn passes_law_check_with_semantic_equality() {
        testing::check_by_meaning::<WordSet>();
    }

    #[test]
    #[should_panic(expected = "order")]
    fn fails_law_check_with_byte_equality() {
        testing::check::<WordSet>();
    }

    #[test]
    #[should_panic(expected = "order")]
    fn order_dependent_equality_fails_law_check() {
        testing::check_by_meaning::<BadEquality<false>>();
    }

    #[test]
    #[should_panic(expected = "treats all")]
    fn always_true_equality_is_reported_as_unchecked() {
        testing::check_by_meaning::<BadEquality<true>>();
    }
}
