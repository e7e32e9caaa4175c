//! Tests that the store still deduplicates idempotency keys that were evicted from an item's causal
//! context.

use super::*;
use crate::protocol::older::TURNS;
use crate::protocol::once::{MAX_KEYS, Once, Recall};
use crate::protocol::replica::{Written, plan_event, plan_operation};

/// Returns the idempotency record of the test item's write with this number.
pub fn once(number: usize) -> Once {
    Once::new(&key("a"), &number.to_be_bytes(), &[b"write"])
}

/// Overwrites the test item, using the idempotency key with this number.
pub fn keyed(store: &(impl Store + ?Sized), number: usize) -> Outcome {
    let row = read(store, 0, "a").expect("reads").unwrap_or_default();
    keyed_after(store, row.set.context().clone(), once(number), 5)
}

fn keyed_after(
    store: &(impl Store + ?Sized),
    client: Context,
    once: Once,
    fresh_epoch: u64,
) -> Outcome {
    let mut mutation = write_after(client, "value", fresh_epoch);
    if let Mutation::Write { draft, .. } = &mut mutation {
        draft.once = Some(once);
    }
    updated(ask(store, update(0, "a", mutation, vec![])))
}

fn recall(store: &(impl Store + ?Sized), once: Once, brief: bool) -> StoreReply {
    let request = StoreRequest::Recall { partition: Partition(0), key: key("a"), once, brief };
    ask(store, request).expect("reads")
}

/// Returns whether the store considers an idempotency key new, already applied or reused.
fn recalled(store: &(impl Store + ?Sized), once: Once) -> Recall {
    match recall(store, once, false) {
        StoreReply::Row(Some((row, state))) => {
            assert_eq!(row.set.hash(), state);
            once.recall(row.set.context())
        }
        other => panic!("not a row: {other:?}"),
    }
}

pub fn a_key_is_known_however_many_came_after_it(store: &impl Subject) {
    const WRITES: usize = 5 * MAX_KEYS;
    for number in 0..WRITES {
        assert!(matches!(keyed(store, number), Outcome::Written(_)));
    }
    let before = read(store, 0, "a").expect("reads").expect("is there");
    assert!(before.set.context().keys().count() <= 20, "it does not grow");
    for number in 0..WRITES {
        let outcome = keyed_after(store, Context::new(), once(number), 5);
        let Outcome::Written(Written { delta, .. }) = outcome else {
            panic!("{outcome:?}");
        };
        assert!(delta.context().covers(once(number).dot()), "replicas hear of it");
        assert_eq!(recalled(store, once(number)), Recall::Done);
        let other = Once::new(&key("a"), &number.to_be_bytes(), &[b"another"]);
        assert_eq!(keyed_after(store, Context::new(), other, 5), Outcome::KeyReused);
        assert_eq!(recalled(store, other), Recall::Reused);
    }
    assert_eq!(read(store, 0, "a"), Ok(Some(before)));
}

pub fn a_reader_is_told_of_older_keys_only(store: &impl Subject) {
    (0..2 * MAX_KEYS).for_each(|number| drop(keyed(store, number)));
    let row = read(store, 0, "a").expect("reads").expect("is there");
    let state = StoreReply::State(Some(row.set.hash()));
    // A hash suffices for an idempotency key that is still in the causal context, and for one that
    // was never used.
    assert_eq!(recall(store, once(2 * MAX_KEYS - 1), true), state);
    assert_eq!(recall(store, once(2 * MAX_KEYS), true), state);
    assert_eq!(recalled(store, once(2 * MAX_KEYS)), Recall::New);
    assert!(matches!(recall(store, once(0), true), StoreReply::Row(_)));
    let absent =
        StoreRequest::Recall { partition: Partition(0), key: key("b"), once: once(0), brief: true };
    assert_eq!(ask(store, absent), Ok(StoreReply::State(None)));
}

/// A peer applies a retry of a write that this replica overwrote long ago. Merging its state must
/// not resurrect the value.
pub fn a_peer_brings_nothing_back_under_an_older_key(store: &impl Subject) {
    (0..3 * MAX_KEYS).for_each(|number| drop(keyed(store, number)));
    let before = values(store, 0, "a").len();
    let elsewhere = MemoryStore::new(9);
    let Outcome::Written(again) = keyed_after(&elsewhere, Context::new(), once(0), 6) else {
        panic!("it is new there");
    };
    let sync = || Mutation::Sync { set: again.delta.clone(), max_actors: 20 };
    let first = updated(ask(store, update(0, "a", sync(), vec![])));
    assert_eq!(first, Outcome::Synced { changed: true }, "it was seen");
    assert_eq!(values(store, 0, "a").len(), before);
    let again = updated(ask(store, update(0, "a", sync(), vec![])));
    assert_eq!(again, Outcome::Synced { changed: false });
}

/// A replica stores the idempotency keys in a peer's state, even those that do not fit in the row's
/// causal context.
pub fn keys_that_a_peer_brings_are_kept(store: &impl Subject) {
    (MAX_KEYS..3 * MAX_KEYS).for_each(|number| drop(keyed(store, number)));
    let before = read(store, 0, "a");
    let mut set = SiblingSet::new();
    set.remember(once(0), 1);
    let max_actors = 4;
    let sync = update(0, "a", Mutation::Sync { set, max_actors }, vec![]);
    assert_eq!(updated(ask(store, sync)), Outcome::Synced { changed: false });
    assert_eq!(read(store, 0, "a"), before);
    assert_eq!(recalled(store, once(0)), Recall::Done);
}

pub fn keys_of_operations_are_known(store: &impl Subject) {
    for number in 0..3 * MAX_KEYS {
        let base = read(store, 0, "a").expect("reads").unwrap_or_default();
        let expected = base.set.hash();
        let (planned, dot, at_us) = plan_event(base, &minting(5));
        let state = (Bytes::from_static(b"state"), "text/plain".into());
        let row = plan_operation(planned, (dot, at_us), state, None, Some(once(number)), 20);
        let replace = Mutation::Replace { expected, row };
        let outcome = updated(ask(store, update(0, "a", replace, vec![])));
        assert_eq!(outcome, Outcome::Replaced);
    }
    let known = |number: usize| recalled(store, once(number)) == Recall::Done;
    assert!((0..3 * MAX_KEYS).all(known));
}

pub fn keys_are_forgotten_when_their_turns_are_over(store: &impl Subject) {
    let age = |turn| ask(store, StoreRequest::AgeKeys { turn });
    assert_eq!(age(true), Ok(StoreReply::Count(0)), "there are none");
    (0..2 * MAX_KEYS).for_each(|number| drop(keyed(store, number)));
    for _ in 0..TURNS {
        assert_eq!(age(true), Ok(StoreReply::Count(0)));
        assert_eq!(age(false), Ok(StoreReply::Count(0)));
        assert_eq!(recalled(store, once(0)), Recall::Done);
    }
    (2 * MAX_KEYS..4 * MAX_KEYS).for_each(|number| drop(keyed(store, number)));
    assert_eq!(age(true), Ok(StoreReply::Count(0)));
    assert_eq!(recalled(store, once(0)), Recall::New);
    assert_eq!(recalled(store, once(2 * MAX_KEYS)), Recall::Done);
}
