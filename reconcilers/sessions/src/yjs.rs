//! Tests semantic equality with Yrs, the Rust port of Yjs, whose equivalent merge results differ in
//! their bytes.

use kinfold_reconciler::{
    DataType, Event, Item, Outcome, SampleRng, SemanticEq, Sibling, View, testing,
};
use yrs::{GetString, ReadTxn, Text, Transact};

use crate::crdts::{Crdt, Yrs};

/// A Yjs text. An operation prepends its bytes, and an empty operation deletes the first character.
struct YjsText;

impl DataType for YjsText {
    const SUMMARY: &str = "A collaborative text document backed by the Yjs CRDT";

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let states: Vec<&[u8]> =
            siblings.iter().filter_map(|sibling| sibling.value.as_deref()).collect();
        match states.is_empty() {
            true => Ok(Outcome::Deleted),
            false => yrs::merge_updates_v2(states)
                .map(Outcome::Merged)
                .map_err(|error| error.to_string()),
        }
    }

    fn apply(
        _: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let bytes = event.dot.actor.iter().map(|byte| u64::from(*byte));
        let author =
            bytes.fold(event.dot.counter, |hash, byte| (hash * 257 + byte) % 4_294_967_291);
        let doc = Yrs::load(author, state.as_slice());
        let text = doc.get_or_insert_text("text");
        let is_empty = text.get_string(&doc.transact()).is_empty();
        match str::from_utf8(operation).map_err(|error| error.to_string())? {
            "" if !is_empty => text.remove_range(&mut doc.transact_mut(), 0, 1),
            inserted => text.insert(&mut doc.transact_mut(), 0, inserted),
        }
        Ok(Yrs::save(&doc))
    }

    fn render(state: &[u8]) -> Result<View, String> {
        Ok(View { body: Yrs::text(state).into(), content_type: "text/plain" })
    }

    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let mut rng = SampleRng::new(seed);
        (0..count).map(|_| rng.pick(&["", "a", "bc"]).into()).collect()
    }
}

impl SemanticEq for YjsText {
    /// Returns whether both states contain the same insertions and deletions.
    fn equal(one: &[u8], other: &[u8]) -> bool {
        let snapshot = |state| Yrs::load(0, &[state]).transact().snapshot();
        snapshot(one) == snapshot(other)
    }
}

#[test]
#[should_panic(expected = "KINFOLD_SEED")]
fn fails_law_check_with_byte_equality() {
    testing::check_data_type::<YjsText>();
}

#[test]
fn passes_law_check_with_semantic_equality() {
    testing::check_data_type_by_meaning::<YjsText>();
}
