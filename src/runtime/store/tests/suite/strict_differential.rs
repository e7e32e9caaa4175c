//! Differential test: both stores handle random Raft commits identically, even when the SQLite
//! store is reopened at arbitrary points.

use kinfold_strict::entry::{Change, Command, Entry, Index};
use kinfold_strict::storage::{
    Commit, HardState, StoredNode, StrictStoreReply, StrictStoreRequest,
};

use super::strict::*;
use super::*;

const GROUP_COUNT: u32 = 3;
const ITEM_COUNT: u64 = 4;

#[derive(Clone, Debug)]
enum TestOperation {
    Commit {
        group: u32,
        updates_hard_state: bool,
        /// Number of entries at the end of the log that the new entries overwrite.
        truncate_count: u64,
        /// The kind of command in each appended log entry; see `build_entry`.
        append: Vec<u8>,
        /// Which log entries to apply: (number of new entries, distance back from the applied index
        /// of one old entry to reapply).
        apply: (u64, u64),
        compact_before: Index,
    },
    /// Reopens the SQLite store after a clean or unclean shutdown.
    Reopen { clean_shutdown: bool },
}

fn steps() -> impl Strategy<Value = Vec<TestOperation>> {
    let commit = (
        (0..GROUP_COUNT, any::<bool>(), 0..4u64),
        prop::collection::vec(0..22u8, 0..6),
        (0..9u64, 0..3u64),
        0..60u64,
    );
    let commit = commit.prop_map(
        |((group, updates_hard_state, truncate_count), append, apply, compact_before)| {
            TestOperation::Commit {
                group,
                updates_hard_state,
                truncate_count,
                append,
                apply,
                compact_before,
            }
        },
    );
    let reopen = any::<bool>().prop_map(|clean_shutdown| TestOperation::Reopen { clean_shutdown });
    prop::collection::vec(prop_oneof![12 => commit, 1 => reopen], 1..40)
}

/// Builds the log entry at `index`, with a command selected by `kind`.
fn build_entry(index: Index, kind: u8) -> Arc<Entry> {
    let item = format!("item {}", u64::from(kind) % ITEM_COUNT);
    match kind {
        0..8 => put_entry(index, &item, &format!("value {kind} of {index}")),
        8..12 => write_entry(index, &item, Change::Delete),
        12..16 => write_entry(index, &item, Change::Keep),
        16 => entry(index, Command::Noop),
        17 => entry(index, Command::SetMembership(members(&[1, index]))),
        20.. => {
            let extra_writes = ["one", "two"].map(|value| {
                let item = format!("item {}", (u64::from(kind) + value.len() as u64) % ITEM_COUNT);
                put_entry(index, &item, value).command.writes().to_vec()
            });
            let mut writes = build_entry(index, kind % 8).command.writes().to_vec();
            writes.extend(extra_writes.into_iter().flatten().take(1));
            entry(index, Command::WriteBatch(writes))
        }
        _ => {
            let before_us = index / 2;
            entry(index, Command::ExpireResponses { before_us })
        }
    }
}

/// Builds a Raft storage commit that is usually, but not always, valid for the `stored` state.
/// Returns `None` for `TestOperation::Reopen`.
fn build_commit(step: &TestOperation, stored: &StoredNode) -> Option<Commit> {
    let TestOperation::Commit {
        group,
        updates_hard_state,
        truncate_count,
        append,
        apply,
        compact_before,
    } = step
    else {
        return None;
    };
    let stored_group = &stored.groups[*group as usize];
    let applied_index = stored_group.applied.0;
    let last_index = applied_index + stored_group.unapplied_entries.len() as Index;
    let first_new_index = (last_index + 1).saturating_sub(*truncate_count).max(1);
    let entries_to_append: Vec<_> = append
        .iter()
        .zip(first_new_index..)
        .map(|(kind, index)| build_entry(index, *kind))
        .collect();
    let stored = stored_group
        .unapplied_entries
        .iter()
        .filter(|entry| entries_to_append.is_empty() || entry.index < first_new_index);
    let mut entries_to_apply: Vec<Arc<Entry>> = stored.cloned().map(Arc::new).collect();
    entries_to_apply
        .extend(entries_to_append.iter().filter(|entry| entry.index > applied_index).cloned());
    entries_to_apply.truncate(apply.0 as usize);
    // Repeat a log entry that was already applied.
    let reapplied_entry =
        (applied_index > apply.1).then(|| build_entry(applied_index - apply.1, 1));
    Some(Commit {
        hard_state: updates_hard_state.then_some(HardState { term: last_index, voted_for: None }),
        entries_to_append,
        entries_to_apply: reapplied_entry.into_iter().chain(entries_to_apply).collect(),
        can_defer_sync: false,
        may_use_reserve: false,
        compact_before: *compact_before,
        ..commit(*group, &[], &[])
    })
}

/// Returns the stored Raft state with each group's first log index zeroed. That index differs
/// between the two stores, because SQLite deletes compacted entries lazily.
fn comparable_state(store: &impl Store) -> StoredNode {
    let mut stored_node = store.load_strict_state().expect("reads");
    stored_node.groups.iter_mut().for_each(|group| group.first_index = 0);
    stored_node
}

fn assert_stores_agree(steps: &[TestOperation]) {
    let model = MemoryStore::new(7);
    let dir = TempDir::new().expect("a directory");
    let mut store = open_store(&dir, 1);
    bootstrap_groups(&model, 0..GROUP_COUNT);
    bootstrap_groups(&*store, 0..GROUP_COUNT);
    for step in steps {
        match build_commit(step, &comparable_state(&model)) {
            Some(commit) => {
                let request = || StrictStoreRequest::Commit(commit.clone());
                let expected = execute_strict(&model, request());
                assert_eq!(execute_strict(&*store, request()), expected);
                assert!(matches!(expected, Ok(StrictStoreReply::Done) | Err(StoreError::Io(_))));
            }
            None => {
                if matches!(step, TestOperation::Reopen { clean_shutdown: true }) {
                    store.close();
                }
                drop(store);
                store = open_store(&dir, 1);
            }
        }
        assert_eq!(comparable_state(&*store), comparable_state(&model));
    }
    for group in 0..GROUP_COUNT {
        for number in 0..ITEM_COUNT.max(80) {
            let item = format!("item {}", number % ITEM_COUNT);
            let request = Some(request_id(number));
            let expected = read_item(&model, group, &item, request);
            assert_eq!(read_item(&*store, group, &item, request), expected);
        }
    }
}

crate::tests::suite::tiered_proptest! {
    // Run few test cases, because each case fsyncs dozens of commits.
    quick: 3, full: 24,
    fn stores_agree_on_raft_group_state(steps in steps()) {
        assert_stores_agree(&steps);
    }
}
