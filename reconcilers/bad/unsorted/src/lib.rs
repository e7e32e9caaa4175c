//! A set of words that keeps them in the order in which they came. Its folds are equal in meaning and not
//! in bytes, like the updates of Yjs, and it says so.

use std::collections::BTreeSet;

use kinfold_reconciler::{Dice, Item, Meaning, Outcome, Reconciler, Sibling};

/// Words with spaces between them.
pub struct Words;

fn words(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b' ').filter(|it| !it.is_empty())
}

impl Reconciler for Words {
    const SUMMARY: &str = "Words in any order";
    const EAGER: bool = true;

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let values: Vec<&[u8]> = siblings.iter().filter_map(|it| it.value.as_deref()).collect();
        if values.is_empty() {
            return Ok(Outcome::Deleted);
        }
        let mut seen = BTreeSet::new();
        let new = values.into_iter().flat_map(words).filter(|it| seen.insert(*it));
        Ok(Outcome::Merged(new.collect::<Vec<_>>().join(&b' ')))
    }

    fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let mut dice = Dice::new(seed);
        let mut sample =
            || [(); 2].map(|()| dice.pick(&["red", "green", "blue", "grey"])).join(" ");
        (0..count).map(|_| sample().into_bytes()).collect()
    }
}

impl Meaning for Words {
    fn equal(one: &[u8], other: &[u8]) -> bool {
        words(one).collect::<BTreeSet<_>>() == words(other).collect()
    }
}

kinfold_reconciler::export!(Words);
kinfold_reconciler::export_meaning!(Words);

#[cfg(test)]
mod tests {
    use kinfold_reconciler::testing;

    use super::*;

    /// The same fold, with another idea of what is equal.
    struct Saying<const ALL: bool>;

    impl<const ALL: bool> Reconciler for Saying<ALL> {
        const SUMMARY: &str = "";

        fn fold(item: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
            Words::fold(item, siblings)
        }

        fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
            Words::samples(seed, count)
        }
    }

    impl<const ALL: bool> Meaning for Saying<ALL> {
        fn equal(one: &[u8], other: &[u8]) -> bool {
            ALL || words(one).next() == words(other).next()
        }
    }

    #[test]
    fn it_is_lawful_by_its_meaning() {
        testing::check_by_meaning::<Words>();
    }

    #[test]
    #[should_panic(expected = "order")]
    fn it_is_not_lawful_by_its_bytes() {
        testing::check::<Words>();
    }

    #[test]
    #[should_panic(expected = "order")]
    fn a_meaning_that_minds_the_order_does_not_help() {
        testing::check_by_meaning::<Saying<false>>();
    }

    #[test]
    #[should_panic(expected = "calls all")]
    fn a_meaning_by_which_all_is_equal_shows_nothing() {
        testing::check_by_meaning::<Saying<true>>();
    }
}
