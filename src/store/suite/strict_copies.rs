//! Tests of paged snapshot transfer between Raft groups.

use super::strict::*;
use super::*;
use crate::protocol::strict::entry::Members;
use crate::protocol::strict::storage::{
    Commit, Copied, Lack, Mark, State, StrictReply, StrictRequest, Vote,
};

/// Transfers a snapshot of group `from` to group `to` page by page, and returns the number of
/// pages.
pub fn copy(store: &(impl Store + ?Sized), from: u32, to: u32) -> usize {
    let copied = |copied: Copied| {
        let copied = Some(Box::new(copied));
        done(store, Commit { copied, ..commit(to, &[], &[]) });
    };
    loop {
        let keys = StrictRequest::Keys { group: Partition(to), limit: 3 };
        match strict(store, keys) {
            Ok(StrictReply::Keys(keys)) if keys.is_empty() => break,
            Ok(StrictReply::Keys(keys)) => {
                copied(Copied { gone: keys, lack: Some(Lack::Everything), ..Copied::default() })
            }
            other => panic!("not keys: {other:?}"),
        }
    }
    let (mut mark, mut pages) = (Some(Mark::Items { after: None }), 0);
    while let Some(from_mark) = mark {
        let page = StrictRequest::Page { group: Partition(from), from: from_mark, max_bytes: 500 };
        let Ok(StrictReply::Page(page)) = strict(store, page) else {
            panic!("not a page");
        };
        assert_eq!(page.until, page.state.applied.0);
        mark = page.next;
        let (until, followed) = (page.until, page.state.followed.clone());
        copied(Copied {
            state: (pages == 0).then_some((page.state, false)),
            gone: Vec::new(),
            items: page.items,
            answers: page.answers,
            notes: page.notes,
            followed,
            lack: mark.is_some().then_some(Lack::Answers { until }),
        });
        pages += 1;
    }
    pages
}

pub fn a_strict_group_is_copied_in_pages(store: &impl Subject) {
    found(store, 0..2);
    let joins = StrictRequest::Note {
        founding: Bytes::from_static(b"founded"),
        groups: vec![(Partition(2), Members::default())],
        offset: 0,
    };
    assert_eq!(strict(store, joins), Ok(StrictReply::Done));
    assert_eq!(saved(store, 2).lack, Some(Lack::Everything));
    let long = "x".repeat(200);
    let log: Vec<_> =
        (1..=30).map(|index| putting(index, &format!("item {}", index % 12), &long)).collect();
    done(store, commit(0, &log, &log[..29]));
    // Give the receiving group stale items, and a log that ends before the snapshot.
    let old = [putting(1, "item 3", "old"), putting(2, "old", "old")];
    done(store, commit(1, &old, &old[..1]));
    store.damage_strict(Partition(1), &key("item 3"));
    for to in [1, 2] {
        assert!(copy(store, 0, to) > 4);
        for number in 0..12 {
            let item = format!("item {number}");
            let request = Some(name(number + 18));
            assert_eq!(look_up(store, to, &item, request), look_up(store, 0, &item, request));
        }
        assert_eq!(value(store, to, "old"), None);
        let copied = saved(store, to);
        let source = saved(store, 0);
        assert_eq!((copied.applied, copied.first), (source.applied, 30));
        assert_eq!((copied.members, copied.lack), (source.members, None));
        refused(store, commit(to, &[putting(31, "a", "x")], &[]));
        done(store, commit(to, &log[29..], &log[29..]));
    }
    // A removed member keeps its Raft hard state and its log position.
    let vote = Vote { term: 3, given_to: None };
    let over = Copied {
        state: Some((State { applied: (40, 9), ..State::default() }, false)),
        lack: Some(Lack::Everything),
        ..Copied::default()
    };
    let leave = Commit { vote: Some(vote), copied: Some(Box::new(over)), ..commit(1, &[], &[]) };
    done(store, leave);
    let left = saved(store, 1);
    assert_eq!((left.vote, left.applied, left.first), (vote, (40, 9), 41));
    // A witness has no items, but still appends and applies log entries.
    let next = [putting(41, "a", "one")];
    done(store, commit(1, &next, &next));
    assert_eq!(value(store, 1, "a"), None);
    let state = StrictRequest::Page { group: Partition(1), from: Mark::State, max_bytes: 1_000 };
    match strict(store, state) {
        Ok(StrictReply::Page(page)) => {
            assert_eq!((page.state.applied.0, page.items, page.next), (41, vec![], None));
        }
        other => panic!("not a page: {other:?}"),
    }
}
