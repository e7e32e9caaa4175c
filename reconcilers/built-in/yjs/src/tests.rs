//! Tests the merge laws and hostile input. `tests/yjs` tests the module with the real Yjs.

use kinfold_reconciler::SampleRng;
use kinfold_reconciler::testing::{conclude, report_data_type};
use proptest::prelude::*;

use super::*;

#[test]
fn passes_law_check() {
    for seed in 0..2 {
        conclude(&report_data_type::<Yjs>(seed, 100));
    }
}

proptest! {
    #[test]
    fn updates_apply_in_any_order_and_more_than_once(seed: u64) {
        let (mut rng, mut updates) = (SampleRng::new(seed), samples::session(seed, 30));
        let apply = |state: Vec<u8>, update: &Vec<u8>| merge(&[&state, update]).expect("valid");
        let expected = updates.iter().fold(Update::EMPTY_V1.to_vec(), apply);
        updates.extend_from_within(..10);
        updates.sort_by_cached_key(|_| rng.roll());
        assert_eq!(updates.iter().fold(Update::EMPTY_V1.to_vec(), apply), expected);
        assert_eq!(merge(&[&Yjs::combine(&updates).expect("valid")]), Ok(expected));
    }

    #[test]
    fn corrupt_updates_are_rejected_or_leave_a_valid_state(seed: u64) {
        let (mut rng, updates) = (SampleRng::new(seed), samples::session(seed, 12));
        let state = merge(&Vec::from_iter(updates[..8].iter().map(Vec::as_slice))).expect("valid");
        for mut update in updates.iter().cycle().take(60).chain([&state; 20]).cloned() {
            let index = rng.below(update.len() as u64) as usize;
            update[index] = if rng.below(2) == 0 { rng.below(11) } else { rng.roll() } as u8;
            let _result = Yjs::diff(&state, &update);
            let is_valid = Yjs::combine(std::slice::from_ref(&update)).is_ok();
            let merged = merge(&[&state, &update]);
            assert_eq!(merged.and_then(|state| Yjs::render(&state)).is_ok(), is_valid);
        }
    }
}
