//! Uses renamed items as a module written for release 0.4 does. No use may cause a warning.

#![deny(deprecated)]

use kinfold_reconciler::names::{Names, Twins};
use kinfold_reconciler::{
    CountsOnce, DataType, Deduplicating, Dice, Event, Item, Meaning, Outcome, SampleRng,
    SemanticEq, Sibling, View, dice, testing,
};

/// A register whose merge wrongly depends on the order of the siblings.
struct FirstWins;

impl DataType for FirstWins {
    const SUMMARY: &str = "Keeps the first sibling";

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        Ok(siblings[0].value.clone().map_or(Outcome::Deleted, Outcome::Merged))
    }

    fn apply(_: &Item, _: Option<&[u8]>, operation: &[u8], _: &Event) -> Result<Vec<u8>, String> {
        Ok(operation.to_vec())
    }

    fn render(state: &[u8]) -> Result<View, String> {
        Ok(View { body: state.to_vec(), content_type: "text/plain" })
    }

    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let mut rng = Dice::new(seed);
        (0..count).map(|_| vec![rng.pick(b"abc")]).collect()
    }
}

impl CountsOnce for FirstWins {}

impl Meaning for FirstWins {
    fn equal(one: &[u8], other: &[u8]) -> bool {
        one.eq_ignore_ascii_case(other)
    }
}

#[test]
fn implementing_a_released_trait_implements_the_renamed_one() {
    let (item, event) = (testing::item(), testing::event(1, 1));
    let state = <FirstWins as Deduplicating>::apply_once(&item, None, b"a", &event, 7).unwrap();
    assert!(<FirstWins as SemanticEq>::equal(&state, b"A"));
}

#[test]
fn generator_works_under_its_released_name() {
    let mut rng: Dice = dice::Dice::new(1);
    assert_eq!(rng.roll(), SampleRng::new(1).roll());
}

#[test]
fn deduplication_records_work_under_their_released_names() {
    let mut records = Names::default();
    for actor in [b"a", b"b"] {
        records.note(actor, (7, 1, 5), 0, &Twins::new());
    }
    let duplicates: Twins<'_> = records.twins();
    assert_eq!(duplicates[&7].len(), 2);
}

#[test]
fn counterexample_works_with_its_released_methods() {
    let report = testing::report_data_type::<FirstWins>(1, 100);
    let kinfold_laws::Verdict::Violated(counterexample) = report.verdict else {
        panic!("expected a counterexample");
    };
    assert_eq!(counterexample.tell("check"), counterexample.report("check"));
    assert_eq!(counterexample.tell_case(), counterexample.report_case());
}
