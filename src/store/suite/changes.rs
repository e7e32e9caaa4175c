//! Tests of the store's change feed: returned items, retention and cursor expiry.

use super::*;
use crate::protocol::changes::{Agreed, Ask, From, Reached, Retention, Stretch};

const DAY_US: u64 = 86_400_000_000;

pub fn keep(store: &(impl Store + ?Sized), now_us: u64, tables: &[u64]) -> Reached {
    let tables = tables.iter().map(|table| (TableId(*table), DAY_US));
    let retention = Retention { now_us, tables: tables.collect(), begins: false };
    match ask(store, StoreRequest::KeepChanges(retention)) {
        Ok(StoreReply::Kept(reached)) => reached,
        other => panic!("not the reply to retention: {other:?}"),
    }
}

pub fn follow(
    store: &(impl Store + ?Sized),
    partitions: &[u32],
    from: From,
    limit: u32,
) -> Option<Stretch> {
    let ask = Ask {
        table: TableId(1),
        partitions: partitions.iter().copied().map(Partition).collect(),
        from,
        since_us: 2 * DAY_US,
        is_recent: true,
        limit,
    };
    follow_as(store, ask)
}

fn follow_as(store: &(impl Store + ?Sized), asked: Ask) -> Option<Stretch> {
    let request = StoreRequest::Changes { ask: asked, class: 3, max_bytes: usize::MAX };
    match ask(store, request) {
        Ok(StoreReply::Changes(found)) => found,
        other => panic!("not the reply to following: {other:?}"),
    }
}

/// Returns the keys and sibling values in a change feed page.
fn told(stretch: &Stretch) -> Vec<(ItemKey, Vec<Bytes>)> {
    let rows = stretch.rows.iter().map(|row| {
        let versions = row.set.siblings();
        let values = versions.filter_map(|(_, version)| version.value.clone());
        (row.key.clone(), values.collect())
    });
    rows.collect()
}

fn one(name: &str, value: &'static str) -> (ItemKey, Vec<Bytes>) {
    (key(name), vec![Bytes::from_static(value.as_bytes())])
}

pub fn changes_come_once_as_they_are_now(store: &impl Subject) {
    keep(store, 1, &[1]);
    let begun = follow(store, &[0], From::Now, 9).expect("it is kept");
    assert_eq!((begun.rows.len(), begun.done), (0, true));
    put(store, 0, "a", "old");
    put(store, 0, "b", "b");
    let seen = read(store, 0, "a").expect("reads").expect("a row");
    let seen = write_after(seen.set.context().clone(), "new", 5);
    ask(store, update(0, "a", seen, vec![])).expect("writes");
    put(store, 1, "elsewhere", "x");
    let found = follow(store, &[0], From::After(begun.reached), 9).expect("it is kept");
    assert_eq!(told(&found), [one("b", "b"), one("a", "new")]);
    assert!(found.done);
    let nothing = follow(store, &[0], From::After(found.reached.clone()), 9).expect("kept");
    assert_eq!((told(&nothing), nothing.done), (vec![], true));
    // Writes replicated from a peer also appear in the change feed, and results are paginated.
    for (name, counter) in [("c", 1), ("d", 2)] {
        let sync = Mutation::Sync { set: foreign_set(counter, "theirs"), max_actors: 20 };
        ask(store, update(0, name, sync.clone(), vec![])).expect("syncs");
        ask(store, update(0, name, sync, vec![])).expect("changes nothing");
    }
    let first = follow(store, &[0], From::After(found.reached), 1).expect("kept");
    assert_eq!((told(&first), first.done), (vec![one("c", "theirs")], false));
    let second = follow(store, &[0], From::After(first.reached), 9).expect("kept");
    assert_eq!((told(&second), second.done), (vec![one("d", "theirs")], true));
    // A purged row appears in the change feed as a deletion.
    let items = vec![(key("d"), hash_of(store, 0, "d"))];
    let forget = StoreRequest::Forget { partition: Partition(0), items, hints: false };
    ask(store, forget).expect("forgets");
    let all = follow(store, &[0, 1], From::Start, 9).expect("kept");
    assert_eq!(all.rows.len(), 5);
    assert!(all.rows.iter().any(|row| row.key == key("d") && row.set.is_empty()));
}

pub fn tables_that_keep_no_changes_have_none(store: &impl Subject) {
    assert_eq!(follow(store, &[0], From::Now, 9), None);
    keep(store, 1, &[2]);
    let reply = ask(store, update(0, "a", write("a", 1), vec![]));
    assert!(matches!(reply, Ok(StoreReply::Updated(_, Some(LeafChange { logged: None, .. })))));
    assert_eq!(follow(store, &[0], From::Now, 9), None);
    // Disabling and re-enabling the change feed invalidates old cursors, which have missed changes.
    keep(store, 2, &[1]);
    let begun = follow(store, &[0], From::Now, 9).expect("kept").reached;
    keep(store, 3, &[]);
    put(store, 0, "a", "unnoticed");
    keep(store, 3 * DAY_US, &[1]);
    assert_eq!(follow(store, &[0], From::After(begun), 9), None);
    put(store, 0, "a", "noticed");
    assert_eq!(follow(store, &[0], From::Start, 9).expect("kept").rows.len(), 1);
}

pub fn old_changes_are_forgotten(store: &impl Subject) {
    keep(store, 1, &[1]);
    let begun = follow(store, &[0], From::Now, 9).expect("kept").reached;
    put(store, 0, "a", "a");
    keep(store, DAY_US / 2, &[1]);
    let later = follow(store, &[0], From::Now, 9).expect("kept").reached;
    put(store, 0, "b", "b");
    keep(store, DAY_US, &[1]);
    assert!(follow(store, &[0], From::After(begun.clone()), 9).is_some());
    keep(store, 3 * DAY_US / 2, &[1]);
    assert_eq!(follow(store, &[0], From::After(begun), 9), None);
    let found = follow(store, &[0], From::After(later.clone()), 9).expect("kept");
    assert_eq!(told(&found), [one("b", "b")]);
    let oldest = follow(store, &[0], From::Start, 9).expect("kept");
    assert_eq!(told(&oldest), [one("b", "b")]);
    keep(store, 9 * DAY_US, &[1]);
    keep(store, 10 * DAY_US, &[1]);
    assert_eq!(told(&follow(store, &[0], From::Start, 9).expect("kept")), []);
    assert_eq!(follow(store, &[0], From::After(later), 9), None);
    // Sequence numbers keep increasing after all change records have expired.
    let reply = ask(store, update(0, "c", write("c", 1), vec![]));
    let Ok(StoreReply::Updated(_, Some(change))) = reply else {
        panic!("not a change: {reply:?}");
    };
    assert!(change.logged.is_some_and(|logged| logged.sequence > 2));
}

pub fn who_has_read_all_goes_on_however_late(store: &impl Subject) {
    keep(store, 1, &[1, 2]);
    put(store, 0, "a", "a");
    let all = follow(store, &[0], From::Start, 9).expect("kept").reached;
    for day in 1..5 {
        // Writes to another table must not expire this table's cursor.
        let other = ItemKey::new(TableId(2), b"other", None);
        let put = StoreRequest::Update {
            partition: Partition(0),
            key: other,
            mutation: write("x", day),
            hints: vec![],
        };
        ask(store, put).expect("writes");
        keep(store, day * DAY_US, &[1, 2]);
    }
    let nothing = follow(store, &[0], From::After(all.clone()), 9).expect("nothing is missed");
    assert_eq!((told(&nothing), nothing.done), (vec![], true));
    put(store, 0, "b", "b");
    keep(store, 5 * DAY_US, &[1, 2]);
    let found = follow(store, &[0], From::After(all.clone()), 9).expect("it is kept");
    assert_eq!(told(&found), [one("b", "b")]);
    keep(store, 6 * DAY_US, &[1, 2]);
    keep(store, 7 * DAY_US, &[1, 2]);
    assert_eq!(follow(store, &[0], From::After(all), 9), None);
}

pub fn a_reader_of_another_log_goes_on_where_both_were_the_same(store: &impl Subject) {
    // Write before the change feed is enabled, so that a peer's cursor cannot just replay the full
    // log.
    put(store, 0, "older", "x");
    keep(store, 3 * DAY_US, &[1]);
    put(store, 0, "a", "a");
    let reached = keep(store, 3 * DAY_US + 1, &[1]);
    put(store, 0, "b", "b");
    let elsewhere = |at| From::After(Reached { log: 99, after: vec![at] });
    assert_eq!(follow(store, &[0], elsewhere(50), 9), None);
    let agreed =
        Agreed { partition: Partition(0), class: 3, theirs: 40, mine: reached.of(Partition(0)) };
    let note = StoreRequest::NoteAgreed { log: 99, period: 100, agreed: vec![agreed] };
    assert_eq!(ask(store, note), Ok(StoreReply::Done));
    let found = follow(store, &[0], elsewhere(50), 9).expect("it is known");
    assert_eq!(told(&found), [one("b", "b")]);
    assert_eq!(follow(store, &[0], elsewhere(39), 9), None, "it had less");
    assert_eq!(follow(store, &[0, 3], elsewhere(50), 9), None, "of all partitions");
}

pub fn a_log_that_began_empty_lacks_what_was_forgotten_before(store: &impl Subject) {
    keep(store, 3 * DAY_US, &[1]);
    put(store, 0, "a", "a");
    let asked = |is_recent| Ask {
        table: TableId(1),
        partitions: [Partition(0)].into_iter().collect(),
        from: From::After(Reached { log: 99, after: vec![50] }),
        since_us: 2 * DAY_US,
        is_recent,
        limit: 9,
    };
    let found = follow_as(store, asked(true)).expect("it has all that is owed");
    assert_eq!(told(&found), [one("a", "a")]);
    assert_eq!(follow_as(store, asked(false)), None);
}

pub fn an_item_that_was_forgotten_and_written_again_is_there(store: &impl Subject) {
    keep(store, 1, &[1]);
    put(store, 0, "a", "old");
    let forget = StoreRequest::Forget {
        partition: Partition(0),
        items: vec![(key("a"), hash_of(store, 0, "a"))],
        hints: false,
    };
    ask(store, forget).expect("forgets");
    put(store, 0, "other", "x");
    ask(store, update(0, "a", write("new", 6), vec![])).expect("writes");
    let first = follow(store, &[0], From::Start, 1).expect("kept");
    assert_eq!(told(&first), [one("other", "x")]);
    let second = follow(store, &[0], From::After(first.reached), 9).expect("kept");
    assert_eq!(told(&second), [one("a", "new")]);
}

pub fn a_log_that_was_put_back_gives_no_number_again(store: &impl Subject) {
    keep(store, 3 * DAY_US, &[1]);
    // Simulate a cursor that is ahead of the log, as after restoring the disk from a backup.
    let mut ahead = follow(store, &[0], From::Now, 9).expect("kept").reached;
    ahead.after.iter_mut().for_each(|place| *place += 100);
    let started = Retention {
        now_us: 3 * DAY_US + 1_000_000,
        tables: vec![(TableId(1), DAY_US)],
        begins: true,
    };
    ask(store, StoreRequest::KeepChanges(started)).expect("keeps");
    put(store, 0, "a", "a");
    let found = follow(store, &[0], From::After(ahead), 9).expect("kept");
    assert_eq!(told(&found), [one("a", "a")]);
}
