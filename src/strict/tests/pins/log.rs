//! Samples of Raft log entries, of a group's persistent state, and of snapshot pages.

use std::sync::Arc;

use bytes::Bytes;

use super::Pins;
use super::requests::{KEY_PREFIX, TABLE, item, key, outcomes, value};
use super::rows::derivation;
use crate::derived::Adopted;
use crate::entry::{Answer, Change, Command, Dropped, Entry, Member, Members, Write};
use crate::id::NodeId;
use crate::request::{Name, Version};
use crate::storage::{Ended, Fate, Lack, Mark, Note, Page, State, Vote};

pub(crate) fn member(node: u64) -> Member {
    Member { node: NodeId(node), life: 1_000 + node }
}

fn members() -> Members {
    Members {
        voters: vec![member(1), member(2)],
        outgoing: vec![member(3)],
        learners: vec![member(4)],
        logs: vec![member(2)],
    }
}

fn stored_response() -> Answer {
    Answer {
        name: Name(*b"request-id-00001"),
        digest: 77,
        sent_us: 2_000_000,
        verdict: outcomes().remove(0),
    }
}

fn changes() -> Vec<Change> {
    vec![
        Change::Keep,
        Change::Put {
            value: value(),
            content_type: "text/plain".into(),
            ends_us: Some(5_000_000),
            state: Some(Bytes::from_static(b"state")),
        },
        Change::Delete,
        Change::End,
        Change::Restore(Box::new(item())),
    ]
}

fn write(change: Change) -> Arc<Write> {
    Arc::new(Write { key: key(), change, at_us: 3_000_000, answer: stored_response() })
}

fn dropped() -> Dropped {
    Dropped { table: TABLE, at_us: 4_000_000, keys: vec![key()], is_last: false }
}

fn adopted() -> Arc<Adopted> {
    Arc::new(Adopted { derivation: Arc::new(derivation()), built: [KEY_PREFIX].into() })
}

fn commands() -> Vec<Command> {
    vec![
        Command::Begin,
        Command::Members(members()),
        Command::Write(write(changes().remove(1))),
        Command::Forget { before_us: 6 },
        Command::Follow(TABLE),
        Command::Raise { offset: 7 },
        Command::Together(changes().into_iter().map(write).collect()),
        Command::Drop(Arc::new(dropped())),
        Command::Adopt(adopted()),
    ]
}

/// Returns one log entry for each command, at consecutive indexes from 11 in term 2.
pub(crate) fn entries() -> Vec<Entry> {
    let entry = |(index, command)| Entry { term: 2, index, command };
    (11..).zip(commands()).map(entry).collect()
}

fn state() -> State {
    let mut ended = Ended::default();
    ended.take(&dropped());
    State {
        members: members(),
        offset: 8,
        forgotten_us: 9,
        applied: (10, 2),
        followed: [(TABLE, Version(12))].into(),
        ended,
        adopted: [(TABLE, adopted())].into(),
    }
}

pub(crate) fn mark() -> Mark {
    Mark::Items { after: Some(key()) }
}

pub(crate) fn page() -> Page {
    let change_record =
        Note { key: key(), at: Version(301), at_us: 1_000_000, fate: Fate::Lives(Version(300)) };
    Page {
        state: state(),
        items: vec![(key(), item())],
        answers: vec![stored_response()],
        notes: vec![change_record],
        next: Some(mark()),
        until: 13,
    }
}

pub(super) fn pin(pins: &mut Pins) {
    pins.variants("change", &changes());
    pins.variants("command", &commands());
    pins.values("entry", &entries());
    let hard_state = Vote { term: 2, given_to: Some(member(1)) };
    pins.value("hard-state", &hard_state);
    pins.value("group-state", &state());
    let kinds = [Fate::Lives(Version(300)), Fate::Deleted, Fate::Ended];
    pins.variants("change-kind", &kinds);
    let progress = [
        Lack::Everything,
        Lack::Items { after: Some(key()), until: 1 },
        Lack::Answers { until: 2 },
        Lack::Entries { until: 3 },
    ];
    pins.variants("snapshot-progress", &progress);
    let cursors = [mark(), Mark::Answers { after: 1 << 100 }, Mark::State];
    pins.variants("snapshot-cursor", &cursors);
    pins.value("snapshot-page", &page());
}
