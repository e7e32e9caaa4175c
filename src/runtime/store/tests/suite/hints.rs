//! Tests of hinted handoff storage: listing hints, and deleting a row with its last hint.

use super::*;

pub fn hints_are_listed_oldest_first_with_their_rows(store: &impl TestStore) {
    let (target, other_target) = (NodeId(2), NodeId(u64::MAX));
    for name in ["a", "b", "c"] {
        execute(store, update(0, name, blind_write(name, 1), vec![target, other_target]))
            .expect("writes");
    }
    let hint_keys =
        |hints: Vec<Hint>| -> Vec<ItemKey> { hints.into_iter().map(|h| h.key).collect() };
    assert_eq!(hint_keys(list_hints(store, target, 9)), [key("a"), key("b"), key("c")]);
    assert_eq!(hint_keys(list_hints(store, target, 2)), [key("a"), key("b")]);
    assert_eq!(list_hints(store, target, 0), []);
    assert_eq!(list_hints(store, NodeId(3), 9), []);
    let listed_hints = list_hints(store, target, 1);
    assert_eq!(Ok(listed_hints[0].row.clone()), read(store, 0, "a"));
    assert_eq!(
        execute(store, StoreRequest::CountHints),
        Ok(StoreReply::HintCounts(vec![(target, 3), (other_target, 3)]))
    );
    // Adding a hint again gives it a new id and moves it to the end of the queue.
    let add_hint_request =
        StoreRequest::AddHints { partition: Partition(0), key: key("a"), hints: vec![target] };
    assert_eq!(execute(store, add_hint_request), Ok(StoreReply::Done));
    assert_eq!(hint_keys(list_hints(store, target, 9)), [key("b"), key("c"), key("a")]);
    assert_ne!(list_hints(store, target, 9)[2].id, listed_hints[0].id);
}

pub fn readded_hint_survives_deletion_of_old_hint(store: &impl TestStore) {
    let target = NodeId(2);
    execute(store, update(0, "a", blind_write("one", 1), vec![target])).expect("writes");
    let listed_hints = list_hints(store, target, 9);
    execute(store, update(0, "a", blind_write("two", 1), vec![target])).expect("writes");
    drop_hint(store, &listed_hints[0], None);
    let remaining_hints = list_hints(store, target, 9);
    assert_eq!(remaining_hints.len(), 1);
    assert_ne!(remaining_hints[0].id, listed_hints[0].id);
    assert_eq!(values(store, 0, "a"), ["one", "two"]);
    // Dropping a hint id with the wrong item key has no effect.
    let mismatched_hint = Hint { key: key("b"), ..remaining_hints[0].clone() };
    drop_hint(store, &mismatched_hint, None);
    assert_eq!(list_hints(store, target, 9), remaining_hints);
}

pub fn row_is_deleted_only_with_its_last_hint(store: &impl TestStore) {
    let (target, other_target) = (NodeId(2), NodeId(3));
    execute(store, update(0, "a", blind_write("one", 1), vec![target, other_target]))
        .expect("writes");
    let state_hash = state_hash_of(store, 0, "a");
    let no_changes = drop_hint(store, &list_hints(store, target, 9)[0], Some(state_hash));
    assert_eq!(values(store, 0, "a"), ["one"], "another hint needs the row");
    assert_eq!(no_changes, []);
    let last_hints = list_hints(store, other_target, 9);
    let no_changes = drop_hint(store, &last_hints[0], Some(StateHash([0; 16])));
    assert_eq!(values(store, 0, "a"), ["one"], "the state hash differs");
    assert_eq!(no_changes, []);
    assert_eq!(list_hints(store, other_target, 9), last_hints, "so the hint stays as well");
    let leaf_changes = drop_hint(store, &last_hints[0], Some(state_hash));
    assert_eq!(leaf_changes, [leaf_change("a", Some(state_hash), None)]);
    assert_eq!(drop_hint(store, &last_hints[0], Some(state_hash)), [], "already dropped");
    assert_eq!(read(store, 0, "a"), Ok(None));
    // Dropping a hint keeps the item's row unless the request also asks to delete the row.
    execute(store, update(0, "b", blind_write("one", 1), vec![target])).expect("writes");
    drop_hint(store, &list_hints(store, target, 9)[0], None);
    assert_eq!(values(store, 0, "b"), ["one"]);
    assert_eq!(execute(store, StoreRequest::CountHints), Ok(StoreReply::HintCounts(vec![])));
    // A hint for a deleted row is still listed, without a row.
    let orphan_hint_request =
        StoreRequest::AddHints { partition: Partition(0), key: key("a"), hints: vec![target] };
    execute(store, orphan_hint_request).expect("adds");
    assert_eq!(list_hints(store, target, 9)[0].row, None);
    // An item can be written again after its row was deleted.
    put(store, 0, "a", "again");
    assert_eq!(values(store, 0, "a"), ["again"]);
}

pub fn hints_are_counted_by_partition(store: &impl TestStore) {
    let (target, other) = (NodeId(2), NodeId(3));
    execute(store, update(0, "a", blind_write("x", 1), vec![target, other])).expect("writes");
    execute(store, update(1, "b", blind_write("x", 1), vec![target])).expect("writes");
    let count = |partition| {
        let partition = Partition(partition);
        match execute(store, StoreRequest::CountPartitionHints { partition }) {
            Ok(StoreReply::Count(count)) => count,
            other => panic!("not a count: {other:?}"),
        }
    };
    assert_eq!([0, 1, 2].map(count), [2, 1, 0]);
    drop_hint(store, &list_hints(store, other, 9)[0], None);
    assert_eq!([0, 1, 2].map(count), [1, 1, 0]);
}

pub fn hint_for_corrupt_row_is_skipped_and_kept(store: &impl TestStore) {
    let target = NodeId(2);
    for name in ["a", "b"] {
        execute(store, update(0, name, blind_write("x", 1), vec![target])).expect("writes");
    }
    let listed_hints = list_hints(store, target, 9);
    let state_hash = state_hash_of(store, 0, "a");
    store.corrupt_row(Partition(0), &key("a"));
    let readable_hints = list_hints(store, target, 1);
    assert_eq!(readable_hints, listed_hints[1..]);
    assert_eq!(drop_hint(store, &listed_hints[0], Some(state_hash)), []);
    assert_eq!(
        execute(store, StoreRequest::CountHints),
        Ok(StoreReply::HintCounts(vec![(target, 2)]))
    );
}
