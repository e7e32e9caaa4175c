//! Tests of range scans, change feeds and table drops in strict-table storage.

use super::strict::*;
use super::strict_copies::copy;
use super::*;
use crate::protocol::scan::KeyRange;
use crate::protocol::strict::entry::{Change, Command, Dropped, Entry, Members};
use crate::protocol::strict::request::{Changed, Followed, Left, Listed, Listing, Part, Version};
use crate::protocol::strict::storage::{StrictReply, StrictRequest};

pub fn strict_items_are_listed_in_their_order(store: &impl Subject) {
    found(store, 0..2);
    let names = ["a", "b", "c", "d", "e"];
    let put = |(index, item): (u64, &&str)| putting(index, item, &format!("value of {item}"));
    let log: Vec<_> = (1..).zip(&names).map(put).collect();
    done(store, commit(0, &log, &log));
    let listing = |limit, reverse, part| Listing {
        range: KeyRange::of_table(key("a").table()),
        reverse,
        limit,
        max_bytes: 10_000,
        part,
        background: false,
    };
    let list = |group, listing: Listing| {
        let request = StrictRequest::List { group: Partition(group), listing };
        match strict(store, request) {
            Ok(StrictReply::Listed(listed)) => listed,
            other => panic!("not a list: {other:?}"),
        }
    };
    let keys = |listed: &Listed| -> Vec<ItemKey> {
        listed.items.iter().map(|(key, _)| key.clone()).collect()
    };
    assert!(list(1, listing(9, false, Part::Values)).items.is_empty());
    let all = list(0, listing(9, false, Part::States));
    assert_eq!((keys(&all), &all.reached), (names.map(key).into(), &None));
    let (_, whole) = &all.items[3];
    assert_eq!(whole.value, "value of d");
    assert_eq!((whole.state.is_some(), whole.ends_us), (true, Some(4)));
    let two = list(0, listing(2, true, Part::Heads));
    assert_eq!((keys(&two), &two.reached), (vec![key("e"), key("d")], &Some(key("d"))));
    assert!(two.items.iter().all(|(_, item)| item.value.is_empty()));
    let rest = Listing {
        range: listing(9, true, Part::Heads).range.beyond(&key("d"), true),
        ..listing(3, true, Part::Values)
    };
    let rest = list(0, rest);
    assert_eq!((keys(&rest), &rest.reached), (vec![key("c"), key("b"), key("a")], &None));
    assert!(rest.items.iter().all(|(_, item)| item.state.is_none()));
    let short = Listing { max_bytes: 1, ..listing(9, false, Part::Values) };
    assert_eq!(keys(&list(0, short)), [key("a")], "one at least");
    store.damage_strict(Partition(0), &key("c"));
    let damaged =
        StrictRequest::List { group: Partition(0), listing: listing(9, false, Part::Heads) };
    assert!(matches!(strict(store, damaged), Err(StoreError::Corrupt(_))));
}

pub fn changes_of_strict_items_are_noted_and_copied(store: &impl Subject) {
    let table = key("a").table();
    let changes = |group, after: Option<u64>, limit| {
        let request = StrictRequest::Changes {
            group: Partition(group),
            table,
            after: after.map(|after| Version(after + OFFSET)),
            limit,
            max_bytes: 10_000,
        };
        match strict(store, request) {
            Ok(StrictReply::Changes(changes)) => changes,
            other => panic!("not changes: {other:?}"),
        }
    };
    let tell = |told: &Followed| -> Vec<(ItemKey, u64, bool)> {
        let changes = told.changes.iter();
        let lives = |changed: &Changed| matches!(changed.left, Left::Item(_));
        changes
            .map(|changed| (changed.key.clone(), changed.at.0 - OFFSET, lives(changed)))
            .collect()
    };
    found(store, 0..1);
    let joins = StrictRequest::Note {
        founding: Bytes::from_static(b"founded"),
        groups: vec![(Partition(1), Members::default())],
        offset: 0,
    };
    assert_eq!(strict(store, joins), Ok(StrictReply::Done));
    let log = [
        putting(1, "a", "before"),
        entry(2, Command::Follow(table)),
        putting(3, "a", "one"),
        putting(4, "b", "two"),
        putting(5, "a", "three"),
        wrote(6, "b", Change::Delete),
        putting(7, "c", "four"),
        wrote(8, "c", Change::End),
        wrote(9, "a", Change::Keep),
    ];
    done(store, commit(0, &log, &log[..4]));
    done(store, commit(0, &[], &log[4..]));
    copy(store, 0, 1);
    for group in [0, 1] {
        let all = changes(group, None, 9).expect("all are there");
        let expected = [(key("a"), 5, true), (key("b"), 6, false), (key("c"), 8, false)];
        assert_eq!(tell(&all), expected);
        assert_eq!((all.reached, all.done), (Version(9 + OFFSET), true));
        assert_eq!(all.changes[2].left, Left::Ended);
        let first = changes(group, Some(2), 1).expect("all are there");
        assert_eq!((tell(&first), first.done), (expected[..1].to_vec(), false));
        let rest = changes(group, Some(first.reached.0 - OFFSET), 9).expect("all are there");
        assert_eq!(tell(&rest), expected[1..]);
        assert_eq!(changes(group, Some(1), 9), None, "nobody noted them");
    }
}

/// Builds a log entry that deletes these items as part of dropping their table.
pub fn dropping(index: u64, items: &[&str], is_last: bool) -> Arc<Entry> {
    let dropped = Dropped {
        table: key("any").table(),
        at_us: 5_000 + index,
        keys: items.iter().map(|item| key(item)).collect(),
        is_last,
    };
    entry(index, Command::Drop(Arc::new(dropped)))
}

/// Runs garbage collection steps until the pass is complete.
pub fn clean(store: &(impl Store + ?Sized)) {
    while strict(store, StrictRequest::Clean).expect("it cleans") == StrictReply::More {}
}

pub fn a_deleted_strict_table_leaves_nothing(store: &impl Subject) {
    clean(store);
    found(store, 0..2);
    let table = key("a").table();
    let log = [
        entry(1, Command::Follow(table)),
        putting(2, "a", "one"),
        putting(3, "b", "two"),
        putting(4, "c", "three"),
        dropping(5, &["a", "b"], false),
        dropping(6, &["c"], true),
    ];
    for group in [0, 1] {
        done(store, commit(group, &log[..4], &log[..4]));
    }
    let is_there = |group, item| look_up(store, group, item, None).expect("reads").0.is_some();
    let ended = |group: usize| store.strict().expect("reads").groups[group].ended.clone();
    done(store, commit(0, &log[4..5], &log[4..5]));
    assert_eq!(["a", "b", "c"].map(|item| is_there(0, item)), [false, false, true]);
    assert_eq!(ended(0).unfinished(), Some(table));
    done(store, commit(0, &log[5..], &log[5..]));
    assert!(!is_there(0, "c"));
    assert!(ended(0).has(table) && ended(0).unfinished().is_none());
    clean(store);
    let changes = StrictRequest::Changes {
        group: Partition(0),
        table,
        after: None,
        limit: 9,
        max_bytes: 10_000,
    };
    let Ok(StrictReply::Changes(Some(told))) = strict(store, changes) else {
        panic!("not changes");
    };
    assert_eq!(told.changes, []);
    // The other Raft group has not applied the drop, so it keeps its items.
    assert!(is_there(1, "a") && ended(1).is_empty());
}
