//! Tests of the SQLite store for strict tables: lazy creation, durability, log compaction and
//! corruption.

use super::*;
use crate::protocol::strict::entry::{Change, Command, Entry};
use crate::protocol::strict::storage::{Copied, Lack, Mark, StrictReply, StrictRequest};
use crate::sqlite::files::open::OpenError;
use crate::sqlite::strict::folder;
use crate::suite::strict::{
    commit, done, entry, found, look_up, members, name, putting, strict, wrote,
};
use crate::suite::strict_lists::{clean, dropping};

/// Returns the schema version of the main store, which older releases check on open.
fn schema(dir: &TempDir) -> i64 {
    file::schema(&tool(dir, 0)).expect("a number")
}

/// Opens a separate connection to the strict store's database file.
fn strict_tool(dir: &TempDir) -> Connection {
    tool_at(&folder(dir.path()), 0)
}

#[test]
fn a_store_without_strict_tables_has_nothing_of_them() {
    let dir = dir();
    let store = open(&dir, 2);
    put(&*store, 0, "a", "one");
    assert_eq!(store.strict().expect("reads").groups, []);
    assert!(look_up(&*store, 0, "a", None).is_err());
    assert!(!folder(dir.path()).exists());
    assert_eq!(schema(&dir), 2, "0.1 can open it");
    found(&*store, 0..3);
    // Release 0.2 supports schema versions up to 3, so it rejects this store.
    assert_eq!(schema(&dir), 4);
    store.close();
    let store = open(&dir, 2);
    assert_eq!(store.strict().expect("reads").groups.len(), 3);
    assert_eq!(values(&*store, 0, "a"), ["one"]);
}

#[test]
fn a_strict_folder_that_is_missing_is_named_and_a_new_one_has_another_life() {
    let dir = dir();
    let store = open(&dir, 1);
    found(&*store, 0..1);
    store.close();
    let strict = folder(dir.path());
    std::fs::rename(&strict, dir.path().join("elsewhere")).expect("it moves");
    let mark = match SqliteStore::open(options(dir.path(), 1, 8)) {
        Err(OpenError::Missing { path, mark }) => {
            assert!(path.starts_with(&strict));
            mark
        }
        other => panic!("{:?}", other.map(drop)),
    };
    std::fs::create_dir(&strict).expect("made");
    std::fs::write(mark, "").expect("made");
    let store = SqliteStore::open(options(dir.path(), 1, 8)).expect("opens");
    let kept = store.strict().expect("reads");
    assert_eq!((kept.life, kept.groups, kept.founding), (8, vec![], None));
    assert_eq!(store.incarnation(), 7, "other tables lost nothing");
    assert!(!store.was_replaced());
}

#[test]
#[ignore = "full tier"]
fn strict_commits_that_were_answered_are_in_the_files() {
    const GROUPS: u32 = 5;
    const ENTRIES: u64 = 1_500;
    let dir = dir();
    let store = open(&dir, 1);
    found(&*store, 0..GROUPS);
    let (send, receive) = mpsc::channel();
    let value = "x".repeat(5_000);
    let writer = std::thread::spawn(move || {
        for index in 1.. {
            for group in 0..GROUPS {
                let entry = [putting(index, &format!("item {}", index % 40), &value)];
                let mut commit = commit(group, &entry, &entry);
                commit.trim_before = index.saturating_sub(3);
                let done = strict(&*store, StrictRequest::Commit(commit));
                assert_eq!(done, Ok(StrictReply::Done));
            }
            // Keep writing until all crash images are taken and the Raft log is long enough to be
            // compacted.
            if send.send(index).is_err() && index >= ENTRIES {
                break;
            }
        }
        store
    });
    for _ in 0..3 {
        let at = receive.recv().expect("writes go on") + 300;
        while receive.recv().expect("writes go on") < at {}
        // Hold the write lock, so that nothing commits while the files are copied.
        let held = strict_tool(&dir);
        held.execute_batch("BEGIN IMMEDIATE").expect("locks");
        let answered = receive.try_iter().last().unwrap_or(at);
        let copied = copy(&dir);
        let inner = folder(copied.path());
        std::fs::create_dir(&inner).expect("made");
        copy_files(&folder(dir.path()), &inner);
        drop(held);
        let crashed = SqliteStore::open(options(copied.path(), 1, 8)).expect("opens");
        let kept = crashed.strict().expect("reads");
        assert_eq!(kept.life, 7);
        for saved in kept.groups {
            let applied = saved.applied.0;
            assert!((answered..=answered + 1).contains(&applied), "{applied}");
            assert!(saved.first <= applied && saved.tail.is_empty());
            let last = format!("item {}", applied % 40);
            let request = Some(name(applied));
            let (item, answer) = look_up(&*crashed, saved.group.0, &last, request).expect("reads");
            let version = item.expect("it is there").version.0;
            assert_eq!(version, applied + saved.offset);
            assert_eq!(answer.expect("it is remembered").digest, applied);
        }
    }
    drop(receive);
    let store = writer.join().expect("the writer ends");
    let entries: i64 = strict_tool(&dir)
        .query_row("SELECT count(*) FROM log", [], |row| row.get(0))
        .expect("counts");
    assert!(entries < 5_000, "{entries} entries were never trimmed");
    store.close();
}

/// Covers both compaction strategies: rewriting the log table when few entries are live, and
/// deleting rows otherwise.
#[test]
fn entries_that_are_needed_stay_when_thousands_around_them_go() {
    for needed in [40, 2_000] {
        let dir = dir();
        let log: Vec<_> = (1..=needed).map(|it| putting(it, "a", "kept")).collect();
        let store = shared(&dir, &[0, 1], &[]);
        for (turn, part) in (0..).zip(log.chunks(log.len() / 10)) {
            done(&*store, commit(0, part, part));
            let others = (1..=1_000).map(|it| putting(turn * 1_000 + it, "b", "gone"));
            let others: Vec<_> = others.collect();
            let mut trimming = commit(1, &others, &others);
            trimming.trim_before = (turn + 1) * 1_000;
            done(&*store, trimming);
        }
        store.close();
        let store = open(&dir, 1);
        let kept = store.strict().expect("reads").groups;
        let firsts = (kept[0].first, kept[1].first);
        assert!(firsts.0 == 1 && firsts.1 > 8_000, "{firsts:?}");
        let entries = |group: u32, from: u64| {
            let (group, max_bytes) = (Partition(group), usize::MAX);
            let request = StrictRequest::Entries { group, from, max_bytes };
            match strict(&*store, request) {
                Ok(StrictReply::Entries(entries)) => entries,
                other => panic!("not entries: {other:?}"),
            }
        };
        assert!(entries(0, 1).iter().eq(log.iter().map(|it| &**it)));
        assert_eq!(entries(1, 10_000).len(), 1);
    }
}

#[test]
fn forgotten_answers_go_while_others_are_written() {
    let dir = dir();
    let store = shared(&dir, &[0], &[]);
    // Each commit adds one row to the deduplication table, with the log index as the request's send
    // time.
    for index in 1..=600 {
        let log = [match index % 50 {
            0 => entry(index, Command::Forget { before_us: index }),
            // This client's clock is ahead. Its response must not block garbage collection of later
            // rows.
            1 if index == 1 => entry(index, putting(9_999, "a", "value").command.clone()),
            _ => putting(index, "a", "value"),
        }];
        done(&*store, commit(0, &log, &log));
    }
    let count = "SELECT count(*) FROM answers";
    let rows = strict_tool(&dir).query_row(count, [], |row| row.get::<_, i64>(0));
    assert_eq!(rows, Ok(50));
}

#[test]
fn a_damaged_strict_log_is_named_and_nothing_of_it_is_taken_for_absent() {
    let dir = dir();
    let store = open(&dir, 1);
    found(&*store, 4..5);
    let log = [putting(1, "a", "one"), putting(2, "a", "two")];
    strict(&*store, StrictRequest::Commit(commit(4, &log, &log[..1]))).expect("commits");
    let spoil = |what: &str| {
        let changed = strict_tool(&dir).execute(what, []);
        assert_eq!(changed, Ok(1), "{what}");
    };
    let told = |store: &SqliteStore, part: &str| match store.strict() {
        Err(StoreError::Corrupt(text)) => assert!(text.contains(part), "{text}"),
        other => panic!("{other:?}"),
    };
    spoil("UPDATE log SET entry = zeroblob(length(entry)) WHERE place = 2");
    told(&store, "entry 2 of the strict group 4");
    spoil("DELETE FROM log WHERE place = 2");
    told(&store, "entry 2 of the strict group 4");
    spoil("UPDATE answers SET answers = zeroblob(length(answers))");
    let refused = look_up(&*store, 4, "a", Some(name(1)));
    assert!(matches!(refused, Err(StoreError::Corrupt(_))), "{refused:?}");
    assert!(look_up(&*store, 4, "a", None).is_ok());
    spoil("UPDATE groups SET state = zeroblob(length(state))");
    store.close();
    let store = open(&dir, 1);
    told(&store, "the state of the strict group 4");
    let refused = strict(&*store, StrictRequest::Commit(commit(4, &[], &log)));
    assert!(matches!(refused, Err(StoreError::Corrupt(_))), "{refused:?}");
    // An unknown request id fails too, because its response could be in the corrupt row.
    assert!(look_up(&*store, 4, "a", Some(name(9))).is_err());
}

#[test]
fn a_damaged_strict_log_that_others_have_is_begun_anew() {
    let dir = dir();
    let store = open(&dir, 1);
    let shared = StrictRequest::Note {
        founding: bytes::Bytes::from_static(b"founded"),
        groups: vec![(Partition(4), members(&[1, 2]))],
        offset: 0,
    };
    strict(&*store, shared).expect("founds");
    let log = [putting(1, "a", "one")];
    strict(&*store, StrictRequest::Commit(commit(4, &log, &[]))).expect("commits");
    let life = store.strict().expect("reads").life;
    let spoil = "UPDATE log SET entry = zeroblob(length(entry))";
    assert_eq!(strict_tool(&dir).execute(spoil, []), Ok(1));
    store.close();
    let store = SqliteStore::open(options(dir.path(), 1, 8)).expect("opens");
    let kept = store.strict().expect("reads");
    assert_eq!((kept.life, kept.groups, kept.founding), (8, vec![], None));
    assert_ne!(kept.life, life);
}

/// Opens a store with the given two-member Raft groups, and applies `log` to each.
fn shared(dir: &TempDir, groups: &[u32], log: &[Arc<Entry>]) -> Arc<SqliteStore> {
    let store = open(dir, 1);
    let groups = groups.iter();
    let founded = groups.clone().map(|it| (Partition(*it), members(&[1, 2])));
    let note = StrictRequest::Note {
        founding: bytes::Bytes::from_static(b"founded"),
        groups: founded.collect(),
        offset: 0,
    };
    strict(&*store, note).expect("founds");
    for group in groups {
        strict(&*store, StrictRequest::Commit(commit(*group, log, log))).expect("commits");
    }
    store
}

#[test]
fn damaged_strict_rows_are_named_and_written_anew() {
    let dir = dir();
    let log: Vec<_> =
        (1..=30).map(|index| putting(index, &format!("item {index:02}"), "value")).collect();
    let store = shared(&dir, &[4], &log);
    let read = |item: &str| look_up(&*store, 4, item, None);
    let (sound, _) = read("item 07").expect("reads");
    let spoil = "UPDATE items SET row = zeroblob(length(row)) WHERE id % 7 = 0";
    assert_eq!(strict_tool(&dir).execute(spoil, []), Ok(4));
    // Commit an empty write, so that readers drop their cached snapshots and see the corruption.
    strict(&*store, StrictRequest::Commit(commit(4, &[], &[]))).expect("commits");
    let damaged = || {
        let look = StrictRequest::Damaged { group: Partition(4), after: None };
        match strict(&*store, look) {
            Ok(StrictReply::Damaged { keys, reached: None }) => keys,
            other => panic!("{other:?}"),
        }
    };
    let keys = damaged();
    assert_eq!(keys.len(), 4);
    for key in keys {
        let name = String::from_utf8_lossy(key.as_bytes()).into_owned();
        let at = name.find("item").expect("it is one of these");
        let refused = read(&name[at..at + 7]);
        assert!(matches!(refused, Err(StoreError::Corrupt(_))), "{refused:?}");
        let mut mend = commit(4, &[], &[]);
        mend.copied = Some(Box::new(Copied {
            items: vec![(key, sound.clone().expect("it is there"))],
            ..Copied::default()
        }));
        strict(&*store, StrictRequest::Commit(mend)).expect("commits");
        assert_eq!(read(&name[at..at + 7]).expect("reads").0, sound);
    }
    assert!(damaged().is_empty());
    assert_eq!(store.strict().expect("reads").groups[0].lack, None);
}

#[test]
fn damaged_answers_are_copied_from_others() {
    let dir = dir();
    let store = shared(&dir, &[0, 4], &[putting(1, "a", "one")]);
    let spoil = "UPDATE answers SET answers = zeroblob(length(answers)) WHERE id = 1";
    assert_eq!(strict_tool(&dir).execute(spoil, []), Ok(1));
    store.close();
    let store = open(&dir, 1);
    for saved in store.strict().expect("reads").groups {
        assert_eq!(saved.lack, Some(Lack::Answers { until: 1 }));
    }
    assert!(look_up(&*store, 4, "a", Some(name(9))).is_ok());
}

#[test]
fn a_full_disk_refuses_strict_entries_and_serves_reads() {
    let dir = dir();
    let store = SqliteStore::open(Options {
        max_file_bytes: Some(512 * 1024),
        ..options(dir.path(), 1, 7)
    })
    .expect("opens");
    found(&*store, 0..1);
    let value = "x".repeat(8 * 1024);
    let try_put = |index: u64| {
        let log = [putting(index, &format!("item {index}"), &value)];
        strict(&*store, StrictRequest::Commit(commit(0, &log, &log)))
    };
    let refused = (1..100).find_map(|index| Some((index, try_put(index).err()?)));
    let (index, error) = refused.expect("100 entries of 8 KiB do not fit 512 KiB");
    assert_eq!(error, StoreError::Full);
    let saved = store.strict().expect("reads").groups.remove(0);
    assert_eq!((saved.applied.0, saved.tail), (index - 1, vec![]));
    let last = format!("item {}", index - 1);
    assert!(look_up(&*store, 0, &last, None).expect("reads").0.is_some());
    let none = look_up(&*store, 0, &format!("item {index}"), Some(name(index)));
    assert_eq!(none, Ok((None, None)));
}

#[test]
fn a_strict_commit_that_was_rolled_back_takes_the_next_one_with_it() {
    let dir = dir();
    let store = SqliteStore::open(Options {
        max_file_bytes: Some(256 * 1024),
        ..options(dir.path(), 1, 7)
    })
    .expect("opens");
    found(&*store, 0..1);
    let send = |number, value: &str| {
        let mut commit = commit(0, &[putting(1, "a", value)], &[]);
        (commit.number, commit.follows) = (number, number > 1);
        strict(&*store, StrictRequest::Commit(commit))
    };
    assert!(send(1, "small").is_ok());
    assert_eq!(send(2, &"x".repeat(300 * 1024)), Err(StoreError::Full));
    assert!(matches!(send(3, "small"), Err(StoreError::Io(_))));
}

#[test]
fn a_damaged_row_of_answers_is_given_up_when_its_answers_are_forgotten() {
    let dir = dir();
    let store = open(&dir, 1);
    found(&*store, 0..1);
    let log = [putting(1, "a", "one")];
    strict(&*store, StrictRequest::Commit(commit(0, &log, &log))).expect("commits");
    let spoil = "UPDATE answers SET answers = zeroblob(length(answers))";
    assert_eq!(strict_tool(&dir).execute(spoil, []), Ok(1));
    store.close();
    let store = open(&dir, 1);
    let tells = || look_up(&*store, 0, "a", Some(name(999))).is_ok();
    assert!(!tells());
    let mut index = 1;
    let mut next = |command: Option<Command>| {
        index += 1;
        let log = [match command {
            Some(command) => entry(index, command),
            None => putting(index, "a", "more"),
        }];
        strict(&*store, StrictRequest::Commit(commit(0, &log, &log))).expect("commits");
    };
    (0..80).for_each(|_| next(None));
    assert!(!tells(), "the answer may still be asked for");
    next(Some(Command::Forget { before_us: 80 }));
    (0..160).for_each(|_| next(None));
    assert!(tells());
}

#[test]
fn the_answers_of_a_group_take_as_many_pages_as_they_fill() {
    let dir = dir();
    let store = open(&dir, 1);
    found(&*store, 0..2);
    // Committing requests one at a time creates one deduplication row per request.
    for (group, count) in [(0, 20), (1, 300)] {
        for index in 1..=count {
            let log = [wrote(index, "a", Change::Delete)];
            done(&*store, commit(group, &log, &log));
        }
    }
    let pages = |store: &SqliteStore, group, max_bytes| {
        let (mut next, mut sizes) = (Some(Mark::Answers { after: 0 }), Vec::new());
        while let Some(from) = next {
            let page = StrictRequest::Page { group: Partition(group), from, max_bytes };
            let Ok(StrictReply::Page(page)) = strict(store, page) else {
                panic!("not a page");
            };
            sizes.push(page.answers.len());
            next = page.next;
        }
        sizes
    };
    let sizes = pages(&store, 1, 1_000);
    assert_eq!(sizes.iter().sum::<usize>(), 300);
    assert!(sizes.iter().all(|size| *size < 50), "{sizes:?}");
    store.close();
    let store = open(&dir, 1);
    assert_eq!(pages(&store, 1, 1_000), sizes);
    // Corrupt the other group's rows, to prove that they are not read.
    let spoil = "UPDATE answers SET answers = zeroblob(length(answers)) WHERE id > 20";
    assert_eq!(strict_tool(&dir).execute(spoil, []), Ok(300));
    assert_eq!(pages(&store, 0, 4_000), [20]);
}

#[test]
fn a_deleted_strict_table_leaves_no_rows() {
    let dir = dir();
    let store = open(&dir, 1);
    found(&*store, 0..2);
    let table = key("a").table();
    // Write more change records and responses than one garbage collection step removes.
    let names: Vec<String> = (2..2_500).map(|index| format!("item {index}")).collect();
    let writes = (2..).zip(&names).map(|(index, name)| putting(index, name, "value"));
    let mut log = vec![entry(1, Command::Follow(table))];
    log.extend(writes);
    for group in [0, 1] {
        for part in log.chunks(500) {
            done(&*store, commit(group, part, part));
        }
    }
    let rows = |name: &str| -> i64 {
        let count = format!("SELECT count(*) FROM {name}");
        let counted = strict_tool(&dir).query_row(&count, [], |row| row.get(0));
        counted.expect("it counts")
    };
    assert_eq!((rows("items"), rows("notes")), (2 * 2_498, 2 * 2_498));
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let last = [dropping(2_500, &names, true), entry(2_501, Command::Forget { before_us: 9_999 })];
    done(&*store, commit(0, &last, &last));
    clean(&*store);
    let is_there = |group: u32| {
        let (item, _) = look_up(&*store, group, "item 7", None).expect("reads");
        item.is_some()
    };
    assert_eq!((is_there(0), is_there(1)), (false, true));
}

#[test]
fn a_store_that_is_set_aside_takes_its_strict_tables_along() {
    let dir = dir();
    let store = open(&dir, 2);
    found(&*store, 0..2);
    store.close();
    let aside = set_aside(dir.path(), "old").expect("it goes");
    let store = SqliteStore::open(options(dir.path(), 2, 8)).expect("opens");
    assert_eq!(store.strict().expect("reads").groups, []);
    assert_eq!(schema(&dir), 2);
    store.close();
    let store = SqliteStore::open(options(&aside, 2, 9)).expect("opens");
    let kept = store.strict().expect("reads");
    assert_eq!((kept.life, kept.groups.len()), (7, 2));
}

#[test]
fn strict_tables_can_stay_when_the_rest_is_set_aside() {
    let dir = dir();
    let store = open(&dir, 2);
    found(&*store, 0..2);
    store.close();
    let aside = set_aside(dir.path(), "old").expect("it goes");
    crate::sqlite::take_strict_back(dir.path(), &aside).expect("they come back");
    let store = SqliteStore::open(options(dir.path(), 2, 8)).expect("opens");
    let kept = store.strict().expect("reads");
    assert_eq!((kept.life, kept.groups.len()), (7, 2));
    store.close();
    let store = SqliteStore::open(options(&aside, 2, 9)).expect("opens");
    assert_eq!(store.strict().expect("reads").groups, []);
}

#[test]
fn versions_go_on_after_an_entry_with_several_writes_and_a_start() {
    let dir = dir();
    let writes = ["a", "b", "c"].map(|item| putting(1, item, "one").command.writes()[0].clone());
    let store = shared(&dir, &[4], &[entry(1, Command::Together(writes.into()))]);
    store.close();
    let store = open(&dir, 1);
    assert_eq!(store.strict().expect("reads").groups[0].offset, 2);
}

#[test]
fn a_request_is_remembered_whose_item_was_never_in_the_index() {
    let dir = dir();
    let store = shared(&dir, &[4], &[putting(1, "a", "one")]);
    let log = [wrote(2, "a", Change::Delete), putting(3, "b", "two")];
    done(&*store, commit(4, &log, &log));
    let read = |item: &str, request: u64| {
        let (group, key, name) = (Partition(4), key(item), Some(name(request)));
        let request = StoreRequest::Strict(StrictRequest::Read { group, key, name });
        match store.read_now(&request) {
            Some(Ok(StoreReply::Strict(StrictReply::Item { item, answer }))) => {
                (item.is_some(), answer.is_some())
            }
            other => panic!("not an item: {other:?}"),
        }
    };
    assert_eq!(read("a", 2), (false, true));
    assert_eq!(read("a", 9), (false, false));
    assert_eq!(read("b", 9), (true, false));
}

#[test]
fn how_far_each_of_many_groups_has_come_is_known_whichever_moved_on_last() {
    let dir = dir();
    let groups: Vec<u32> = (0..150).collect();
    let mut store = shared(&dir, &groups, &[]);
    let mut expected = vec![0; groups.len()];
    // Between restarts, advance both fewer and more Raft groups than fit in the row of recent
    // groups.
    for (step, count) in [(7, 10), (3, 40), (11, 30), (1, 150), (13, 5)] {
        for group in (0..count).map(|turn| turn * step % 150) {
            expected[group as usize] += 1;
            let log = [entry(expected[group as usize], Command::Begin)];
            done(&*store, commit(group, &log, &log));
        }
        let read = groups.iter().map(|group| {
            let (group, from, max_bytes) = (Partition(*group), Mark::State, 0);
            match strict(&*store, StrictRequest::Page { group, from, max_bytes }) {
                Ok(StrictReply::Page(page)) => page.state.applied.0,
                other => panic!("not a page: {other:?}"),
            }
        });
        assert_eq!(read.collect::<Vec<_>>(), expected);
        store.close();
        store = open(&dir, 1);
        let kept = store.strict().expect("reads").groups;
        let kept: Vec<u64> = kept.iter().map(|group| group.applied.0).collect();
        assert_eq!(kept, expected);
    }
}
