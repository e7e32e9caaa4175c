//! Differential test: both stores handle random Raft commits identically, even when the SQLite
//! store is reopened at arbitrary points.

use super::strict::*;
use super::*;
use crate::protocol::strict::entry::{Change, Command, Entry, Index};
use crate::protocol::strict::storage::{Commit, Kept, StrictReply, StrictRequest, Vote};

const GROUPS: u32 = 3;
const ITEMS: u64 = 4;

#[derive(Clone, Debug)]
enum Step {
    Commit {
        group: u32,
        vote: bool,
        /// Number of entries at the end of the log that the new entries overwrite.
        cut: u64,
        /// The kind of command in each appended log entry; see `build_entry`.
        append: Vec<u8>,
        /// Number of new entries to apply, and the distance back to an already applied entry that
        /// is repeated.
        apply: (u64, u64),
        trim_before: Index,
    },
    /// Reopens the SQLite store after a clean or unclean shutdown.
    Reopen { in_order: bool },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let commit = (
        (0..GROUPS, any::<bool>(), 0..4u64),
        prop::collection::vec(0..22u8, 0..6),
        (0..9u64, 0..3u64),
        0..60u64,
    );
    let commit = commit.prop_map(|((group, vote, cut), append, apply, trim_before)| Step::Commit {
        group,
        vote,
        cut,
        append,
        apply,
        trim_before,
    });
    let reopen = any::<bool>().prop_map(|in_order| Step::Reopen { in_order });
    prop::collection::vec(prop_oneof![12 => commit, 1 => reopen], 1..40)
}

/// Builds the log entry at `index`, with a command selected by `kind`.
fn entry_of(index: Index, what: u8) -> Arc<Entry> {
    let item = format!("item {}", u64::from(what) % ITEMS);
    match what {
        0..8 => putting(index, &item, &format!("value {what} of {index}")),
        8..12 => wrote(index, &item, Change::Delete),
        12..16 => wrote(index, &item, Change::Keep),
        16 => entry(index, Command::Begin),
        17 => entry(index, Command::Members(members(&[1, index]))),
        20.. => {
            let others = ["one", "two"].map(|value| {
                let item = format!("item {}", (u64::from(what) + value.len() as u64) % ITEMS);
                putting(index, &item, value).command.writes().to_vec()
            });
            let mut writes = entry_of(index, what % 8).command.writes().to_vec();
            writes.extend(others.into_iter().flatten().take(1));
            entry(index, Command::Together(writes))
        }
        _ => {
            let before_us = index / 2;
            entry(index, Command::Forget { before_us })
        }
    }
}

/// Builds a commit that is usually, but not always, valid for the model's state. Returns `None` for
/// a reopen step.
fn commit_of(step: &Step, kept: &Kept) -> Option<Commit> {
    let Step::Commit { group, vote, cut, append, apply, trim_before } = step else {
        return None;
    };
    let saved = &kept.groups[*group as usize];
    let applied = saved.applied.0;
    let last = applied + saved.tail.len() as Index;
    let first = (last + 1).saturating_sub(*cut).max(1);
    let append: Vec<_> =
        append.iter().zip(first..).map(|(what, index)| entry_of(index, *what)).collect();
    let kept = saved.tail.iter().filter(|entry| append.is_empty() || entry.index < first);
    let mut ahead: Vec<Arc<Entry>> = kept.cloned().map(Arc::new).collect();
    ahead.extend(append.iter().filter(|entry| entry.index > applied).cloned());
    ahead.truncate(apply.0 as usize);
    // Repeat a log entry that was already applied.
    let again = (applied > apply.1).then(|| entry_of(applied - apply.1, 1));
    Some(Commit {
        group: Partition(*group),
        number: 0,
        follows: false,
        copied: None,
        vote: vote.then_some(Vote { term: last, given_to: None }),
        append,
        apply: again.into_iter().chain(ahead).collect(),
        may_wait: false,
        trim_before: *trim_before,
    })
}

/// Returns the stored state without the first log indexes, which differ because compacted entries
/// are deleted lazily.
fn whole(store: &impl Store) -> Kept {
    let mut kept = store.strict().expect("reads");
    kept.groups.iter_mut().for_each(|group| group.first = 0);
    kept
}

fn agree(steps: &[Step]) {
    let model = MemoryStore::new(7);
    let dir = TempDir::new().expect("a directory");
    let open = || {
        let options =
            Options { files: Some(1), max_unfiled_rows: 3, ..Options::new(dir.path(), 7) };
        SqliteStore::open(options).expect("opens")
    };
    let mut store = open();
    found(&model, 0..GROUPS);
    found(&*store, 0..GROUPS);
    for step in steps {
        match commit_of(step, &whole(&model)) {
            Some(commit) => {
                let request = || StrictRequest::Commit(commit.clone());
                let expected = strict(&model, request());
                assert_eq!(strict(&*store, request()), expected);
                assert!(matches!(expected, Ok(StrictReply::Done) | Err(StoreError::Io(_))));
            }
            None => {
                if matches!(step, Step::Reopen { in_order: true }) {
                    store.close();
                }
                drop(store);
                store = open();
            }
        }
        assert_eq!(whole(&*store), whole(&model));
    }
    for group in 0..GROUPS {
        for number in 0..ITEMS.max(80) {
            let item = format!("item {}", number % ITEMS);
            let request = Some(name(number));
            let expected = look_up(&model, group, &item, request);
            assert_eq!(look_up(&*store, group, &item, request), expected);
        }
    }
}

crate::suite::tiered_proptest! {
    // Few cases, because each one fsyncs dozens of commits.
    quick: 3, full: 24,
    fn the_stores_agree_about_strict_groups(steps in steps()) {
        agree(&steps);
    }
}
