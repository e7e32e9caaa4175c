//! Conformance tests of strict-table storage: bootstrap, Raft logs, expiry and deduplication.

use std::collections::BTreeMap;

use super::*;
use crate::protocol::strict::entry::{
    Answer, Change, Command, Entry, Index, Member, Members, Write,
};
use crate::protocol::strict::request::{Item, Name, Verdict, Version};
use crate::protocol::strict::storage::{Commit, Mark, Saved, StrictReply, StrictRequest, Vote};

/// Difference between item versions and Raft log indexes in these tests.
pub const OFFSET: u64 = 1_000;

pub fn members(nodes: &[u64]) -> Members {
    let voters = nodes.iter().map(|node| Member { node: NodeId(*node), life: 7 * node });
    Members { voters: voters.collect(), ..Members::default() }
}

pub fn strict(
    store: &(impl Store + ?Sized),
    request: StrictRequest,
) -> Result<StrictReply, StoreError> {
    ask(store, StoreRequest::Strict(request)).map(|reply| match reply {
        StoreReply::Strict(reply) => reply,
        other => panic!("not the reply to a strict request: {other:?}"),
    })
}

/// Bootstraps Raft groups whose only member is node 1.
pub fn found(store: &(impl Store + ?Sized), groups: std::ops::Range<u32>) {
    let note = StrictRequest::Note {
        founding: Bytes::from_static(b"founded"),
        groups: groups.map(|group| (Partition(group), members(&[1]))).collect(),
        offset: OFFSET,
    };
    assert_eq!(strict(store, note), Ok(StrictReply::Done));
}

pub fn name(number: u64) -> Name {
    Name((u128::from(number) * 0x1_0000_0001).to_be_bytes())
}

pub fn entry(index: Index, command: Command) -> Arc<Entry> {
    Arc::new(Entry { term: 1 + index / 10, index, command })
}

/// Builds a log entry for a write, deriving its request id and timestamps from `index`.
pub fn wrote(index: Index, item: &str, change: Change) -> Arc<Entry> {
    let write = Write {
        key: key(item),
        change,
        at_us: 5_000 + index,
        answer: Answer {
            name: name(index),
            digest: index,
            sent_us: index,
            verdict: Verdict::Done { version: Version(index + OFFSET) },
        },
    };
    entry(index, Command::Write(Arc::new(write)))
}

pub fn putting(index: Index, item: &str, value: &str) -> Arc<Entry> {
    let change = Change::Put {
        value: Bytes::copy_from_slice(value.as_bytes()),
        content_type: "text/plain".into(),
        ends_us: index.is_multiple_of(2).then_some(index),
        state: index.is_multiple_of(4).then(|| Bytes::from_static(b"state")),
    };
    wrote(index, item, change)
}

pub fn commit(group: u32, append: &[Arc<Entry>], apply: &[Arc<Entry>]) -> Commit {
    Commit {
        group: Partition(group),
        number: 0,
        follows: false,
        copied: None,
        vote: None,
        append: append.to_vec(),
        apply: apply.to_vec(),
        may_wait: append.is_empty(),
        trim_before: 0,
    }
}

pub fn done(store: &(impl Store + ?Sized), commit: Commit) {
    let reply = strict(store, StrictRequest::Commit(commit));
    assert_eq!(reply, Ok(StrictReply::Done));
}

pub fn refused(store: &(impl Store + ?Sized), commit: Commit) {
    let before = store.strict();
    let reply = strict(store, StrictRequest::Commit(commit));
    assert!(matches!(reply, Err(StoreError::Io(_))), "{reply:?}");
    assert_eq!(store.strict(), before);
}

pub fn look_up(
    store: &(impl Store + ?Sized),
    group: u32,
    item: &str,
    name: Option<Name>,
) -> Result<(Option<Item>, Option<Answer>), StoreError> {
    let request = StrictRequest::Read { group: Partition(group), key: key(item), name };
    strict(store, request).map(|reply| match reply {
        StrictReply::Item { item, answer } => (item, answer),
        other => panic!("not the reply to a read: {other:?}"),
    })
}

pub fn value(store: &(impl Store + ?Sized), group: u32, item: &str) -> Option<Bytes> {
    let (item, _) = look_up(store, group, item, None).expect("reads");
    item.map(|item| item.value)
}

fn remembers(store: &(impl Store + ?Sized), group: u32, number: u64) -> bool {
    let (_, answer) = look_up(store, group, "none", Some(name(number))).expect("reads");
    answer.is_some_and(|answer| {
        assert_eq!((answer.name, answer.digest), (name(number), number));
        true
    })
}

pub fn saved(store: &(impl Store + ?Sized), group: u32) -> Saved {
    let kept = store.strict().expect("reads");
    let mut groups = kept.groups.into_iter();
    let found = groups.find(|saved| saved.group == Partition(group));
    found.expect("the group is there")
}

fn entries(store: &(impl Store + ?Sized), group: u32, from: Index, max_bytes: usize) -> Vec<Index> {
    let request = StrictRequest::Entries { group: Partition(group), from, max_bytes };
    match strict(store, request) {
        Ok(StrictReply::Entries(entries)) => entries.iter().map(|entry| entry.index).collect(),
        other => panic!("not entries: {other:?}"),
    }
}

pub fn strict_groups_begin_with_a_note(store: &impl Subject) {
    let nothing = store.strict().expect("reads");
    assert_eq!((nothing.founding, nothing.groups), (None, vec![]));
    let refusal = strict(store, StrictRequest::Commit(commit(0, &[], &[])));
    assert!(matches!(refusal, Err(StoreError::Io(_))), "{refusal:?}");
    assert!(look_up(store, 0, "a", None).is_err(), "never absent");
    found(store, 0..3);
    let kept = store.strict().expect("reads");
    assert_eq!(kept.life, nothing.life);
    assert_eq!(kept.founding, Some(Bytes::from_static(b"founded")));
    let group = Saved {
        group: Partition(2),
        vote: Vote::default(),
        members: members(&[1]),
        offset: OFFSET,
        forgotten_us: 0,
        applied: (0, 0),
        tail: vec![],
        first: 1,
        lack: None,
        followed: Default::default(),
        ended: Default::default(),
        adopted: Default::default(),
    };
    assert_eq!(kept.groups.len(), 3);
    assert_eq!(kept.groups[2], group);
    // Bootstrapping again leaves existing Raft groups unchanged.
    let begin = [entry(1, Command::Begin)];
    done(store, commit(2, &begin, &begin));
    let again = StrictRequest::Note {
        founding: Bytes::from_static(b"again"),
        groups: vec![(Partition(2), members(&[2])), (Partition(3), members(&[2]))],
        offset: 9,
    };
    assert_eq!(strict(store, again), Ok(StrictReply::Done));
    let kept = store.strict().expect("reads");
    assert_eq!(kept.founding, Some(Bytes::from_static(b"again")));
    let offsets: Vec<u64> = kept.groups.iter().map(|group| group.offset).collect();
    assert_eq!(offsets, [OFFSET, OFFSET, OFFSET, 9]);
    assert_eq!(saved(store, 2).applied, (1, 1));
    assert_eq!(saved(store, 2).members, members(&[1]));
    // The asynchronous request returns the same stored state as the blocking call used at startup.
    let kept = store.strict().expect("reads");
    let told = strict(store, StrictRequest::Kept);
    assert_eq!(told, Ok(StrictReply::Kept(Box::new(kept))));
}

pub fn strict_items_that_end_are_found_in_the_order_of_their_ends(store: &impl Subject) {
    let ends = |from_us: u64, limit: usize| -> Vec<(u64, u32, ItemKey)> {
        match strict(store, StrictRequest::Ends { from_us, limit }) {
            Ok(StrictReply::Ends(ends)) => {
                ends.into_iter().map(|(ends_us, group, key)| (ends_us, group.0, key)).collect()
            }
            other => panic!("not ends: {other:?}"),
        }
    };
    assert!(ends(0, 9).is_empty());
    found(store, 0..2);
    // Entries with an even index write items whose expiry time equals that index.
    let log = [
        putting(1, "stays", "one"),
        putting(2, "renewed", "two"),
        putting(3, "kept", "three"),
        putting(4, "b", "four"),
        putting(5, "c", "five"),
        putting(6, "a", "six"),
    ];
    done(store, commit(0, &log, &log));
    done(store, commit(1, &log[..4], &log[..4]));
    let expected = [
        (2, 0, key("renewed")),
        (2, 1, key("renewed")),
        (4, 0, key("b")),
        (4, 1, key("b")),
        (6, 0, key("a")),
    ];
    let sorted = |mut found: Vec<(u64, u32, ItemKey)>| {
        found.sort_unstable();
        found
    };
    assert_eq!(sorted(ends(0, 9)), expected);
    assert_eq!(sorted(ends(4, 9)), expected[2..]);
    assert_eq!(sorted(ends(3, 2)), expected[2..4]);
    let later = [
        putting(7, "b", "does not end any more"),
        putting(8, "renewed", "ends later"),
        wrote(9, "a", Change::Delete),
    ];
    done(store, commit(0, &later, &later));
    let expected = [(2, 1, key("renewed")), (4, 1, key("b")), (8, 0, key("renewed"))];
    assert_eq!(sorted(ends(0, 9)), expected);
}

pub fn what_strict_entries_say_is_applied_once(store: &impl Subject) {
    found(store, 0..2);
    let log = [
        entry(1, Command::Begin),
        putting(2, "a", "one"),
        putting(3, "b", "two"),
        putting(4, "a", "three"),
        wrote(5, "b", Change::Delete),
        wrote(6, "a", Change::Keep),
        entry(7, Command::Members(members(&[1, 2]))),
    ];
    done(store, commit(0, &log, &log[..3]));
    assert_eq!(value(store, 0, "a"), Some("one".into()));
    assert_eq!(value(store, 0, "b"), Some("two".into()));
    assert_eq!(value(store, 1, "a"), None, "groups are apart");
    assert_eq!(saved(store, 0).tail.len(), 4);
    // Log entries that were already applied are ignored.
    done(store, commit(0, &[], &log[1..]));
    let (item, answer) = look_up(store, 0, "a", Some(name(4))).expect("reads");
    let expected = Item {
        version: Version(4 + OFFSET),
        value: "three".into(),
        content_type: "text/plain".into(),
        ends_us: Some(4),
        written_us: 5_004,
        state: Some("state".into()),
    };
    assert_eq!(item, Some(expected));
    assert_eq!(answer.map(|answer| answer.digest), Some(4));
    assert_eq!(value(store, 0, "b"), None);
    done(store, commit(0, &[], &log[..3]));
    assert_eq!(value(store, 0, "a"), Some("three".into()));
    assert!((2..=6).all(|number| remembers(store, 0, number)));
    assert!(!remembers(store, 0, 1));
    assert!(!remembers(store, 1, 2), "groups are apart");
    let now = saved(store, 0);
    assert_eq!((now.applied, now.tail.len()), ((7, 1), 0));
    assert_eq!(now.members, members(&[1, 2]));
}

pub fn the_tail_of_a_strict_log_is_replaced(store: &impl Subject) {
    found(store, 0..1);
    let log: Vec<_> = (1..=5).map(|index| putting(index, "a", "old")).collect();
    let vote = Vote { term: 3, given_to: members(&[2]).voters.pop() };
    done(store, commit(0, &log, &log[..2]));
    let newer: Vec<_> = (4..=6).map(|index| putting(index, "a", "new")).collect();
    done(store, Commit { vote: Some(vote), ..commit(0, &newer[..1], &[]) });
    assert_eq!(saved(store, 0).vote, vote);
    assert_eq!(entries(store, 0, 1, usize::MAX), [1, 2, 3, 4]);
    done(store, commit(0, &newer[1..], &[]));
    let tail: Vec<Entry> =
        [&log[2], &newer[0], &newer[1], &newer[2]].map(|entry| Entry::clone(entry)).into();
    assert_eq!(saved(store, 0).tail, tail);
    // Each of these commits is invalid and must be rejected without side effects.
    refused(store, commit(0, &[putting(8, "a", "x")], &[]));
    refused(store, commit(0, &[putting(2, "a", "x")], &[]));
    refused(store, commit(0, &[putting(7, "a", "x"), putting(9, "a", "x")], &[]));
    refused(store, commit(0, &[], &[newer[0].clone()]));
    refused(store, commit(0, &[], &[log[2].clone(), newer[1].clone()]));
    refused(store, commit(7, &[], &[]));
    let ahead = [log[2].clone(), newer[0].clone(), newer[1].clone()];
    done(store, commit(0, &[], &ahead));
    assert_eq!(saved(store, 0).applied.0, 5);
}

pub fn a_strict_commit_needs_the_one_that_it_follows(store: &impl Subject) {
    found(store, 0..1);
    let numbered =
        |number, follows| Commit { number, follows, ..commit(0, &[putting(1, "a", "one")], &[]) };
    for (number, follows) in [(5, false), (0, false), (6, true)] {
        done(store, numbered(number, follows));
    }
    refused(store, numbered(8, true));
    done(store, numbered(7, true));
}

pub fn a_strict_log_is_read_in_parts_and_trimmed(store: &impl Subject) {
    found(store, 0..2);
    let long = "x".repeat(1_000);
    let log: Vec<_> = (1..=9).map(|index| putting(index, "a", &long)).collect();
    done(store, commit(0, &log, &log[..6]));
    done(store, commit(1, &log[..1], &[]));
    assert_eq!(entries(store, 0, 3, 4_000), [3, 4, 5]);
    assert_eq!(entries(store, 0, 3, 1), [3], "one at least");
    assert!(entries(store, 0, 10, 1).is_empty());
    let trim = |trim_before| Commit { trim_before, ..commit(0, &[], &[]) };
    done(store, trim(4));
    assert!(entries(store, 0, 3, usize::MAX).is_empty());
    assert_eq!(entries(store, 0, 4, 1), [4]);
    assert_eq!(saved(store, 0).first, 4);
    // Log compaction never removes unapplied entries, even if requested.
    done(store, trim(99));
    assert_eq!(saved(store, 0).first, 7);
    assert_eq!(saved(store, 0).tail.len(), 3);
    done(store, commit(0, &[], &log));
    done(store, trim(99));
    assert_eq!((saved(store, 0).first, saved(store, 0).applied.0), (10, 9));
    done(store, commit(0, &[putting(10, "a", "next")], &[]));
    assert_eq!(entries(store, 0, 10, 1), [10]);
    assert_eq!(entries(store, 1, 1, 1), [1]);
}

pub fn strict_groups_forget_requests_by_their_mark(store: &impl Subject) {
    found(store, 0..2);
    for group in 0..2 {
        for index in 1..=300 {
            let entry = [wrote(index, "a", Change::Delete)];
            if index % 50 == 0 {
                done(store, commit(group, &entry, &entry));
            } else {
                let request =
                    StoreRequest::Strict(StrictRequest::Commit(commit(group, &entry, &entry)));
                store.submit(request, Box::new(|reply| assert!(reply.is_ok())));
            }
        }
    }
    let forget = |index, before_us| {
        let entry = [entry(index, Command::Forget { before_us })];
        done(store, commit(0, &entry, &entry));
    };
    forget(301, 200);
    forget(302, 100);
    assert_eq!(saved(store, 0).forgotten_us, 200, "it only rises");
    let remembered = |group| (1..=300).filter(move |number| remembers(store, group, *number));
    assert!(remembered(0).eq(200..=300));
    assert!(remembered(1).eq(1..=300));
    // If a request id is stored twice, the latest response wins.
    let mut again = Entry::clone(&wrote(303, "a", Change::Delete));
    let Command::Write(write) = &mut again.command else {
        unreachable!("it is a write");
    };
    let write = Arc::make_mut(write);
    (write.answer.name, write.answer.digest) = (name(250), 9);
    let again = [Arc::new(again)];
    done(store, commit(0, &again, &again));
    let (_, answer) = look_up(store, 0, "a", Some(name(250))).expect("reads");
    assert_eq!(answer.map(|answer| answer.digest), Some(9));
}

pub fn a_damaged_strict_item_is_never_absent(store: &impl Subject) {
    found(store, 0..1);
    let log = [putting(1, "a", "one"), putting(2, "b", "two")];
    done(store, commit(0, &log, &log));
    store.damage_strict(Partition(0), &key("a"));
    let page = StrictRequest::Page {
        group: Partition(0),
        from: Mark::Items { after: None },
        max_bytes: 1_000,
    };
    assert!(matches!(strict(store, page), Err(StoreError::Corrupt(_))));
    let refused = look_up(store, 0, "a", None);
    assert!(matches!(refused, Err(StoreError::Corrupt(_))), "{refused:?}");
    assert_eq!(value(store, 0, "b"), Some("two".into()));
    let next = [putting(3, "a", "three")];
    done(store, commit(0, &next, &next));
    assert_eq!(value(store, 0, "a"), Some("three".into()));
}

pub fn a_strict_change_that_waits_is_answered(store: &impl Subject) {
    found(store, 0..40);
    let (send, receive) = mpsc::channel();
    for group in 0..40 {
        let log = [putting(1, "a", "one")];
        // Submit all commits without waiting for replies.
        for commit in [commit(group, &log, &[]), commit(group, &[], &log)] {
            let send = send.clone();
            store.submit(
                StoreRequest::Strict(StrictRequest::Commit(commit)),
                Box::new(move |reply| send.send(reply).expect("the test waits")),
            );
        }
    }
    for _ in 0..80 {
        let reply = receive.recv().expect("answered");
        assert_eq!(reply, Ok(StoreReply::Strict(StrictReply::Done)));
    }
    let items: BTreeMap<u32, Option<Bytes>> =
        (0..40).map(|group| (group, value(store, group, "a"))).collect();
    assert!(items.values().all(|value| *value == Some("one".into())));
}
