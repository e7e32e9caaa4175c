//! Tests of rows written by a newer release, which are intact but cannot be decoded.

use super::*;
use crate::protocol::replica::Mutation;
use crate::suite::foreign_set;

/// Rewrites a row with a future format version and a valid checksum.
fn make_newer(dir: &TempDir, key: &ItemKey) {
    let tool = tool(dir, 0);
    let mut bytes: Vec<u8> = tool
        .query_row("SELECT row FROM items WHERE key = ?1", [key.as_bytes()], |row| row.get(0))
        .expect("the row is there");
    bytes[0] = 99;
    let sum = crc32c::crc32c_append(crc32c::crc32c(key.as_bytes()), &[99]);
    let sum = crc32c::crc32c_append(sum, &bytes[5..]);
    bytes[1..5].copy_from_slice(&sum.to_le_bytes());
    let changed = tool.execute("UPDATE items SET row = ?2 WHERE key = ?1", (key.as_bytes(), bytes));
    assert_eq!(changed, Ok(1));
}

#[test]
fn a_row_of_a_newer_release_is_refused_with_words_and_stays() {
    let dir = dir();
    let store = open(&dir, 1);
    put(&*store, 0, "a", "one");
    let known = ask(&*store, StoreRequest::ReadState { partition: Partition(0), key: key("a") });
    store.close();
    make_newer(&dir, &key("a"));

    let store = SqliteStore::open(options(dir.path(), 1, 8)).expect("opens");
    let is_told = |reply: Result<StoreReply, StoreError>| match reply {
        Err(StoreError::Io(text)) => assert!(text.contains("a newer kinfold wrote it"), "{text}"),
        other => panic!("{other:?}"),
    };
    is_told(ask(&*store, StoreRequest::Read { partition: Partition(0), key: key("a") }));
    let mend = Mutation::Mend { set: foreign_set(3, "theirs"), max_actors: 20 };
    for change in [write("two", 1), mend] {
        is_told(ask(&*store, update(0, "a", change, vec![])));
    }
    let forget = StoreRequest::ForgetDamaged { partition: Partition(0), keys: vec![key("a")] };
    ask(&*store, forget).expect("it gives up nothing");
    is_told(ask(&*store, StoreRequest::Read { partition: Partition(0), key: key("a") }));
    // The hash is still readable, so that peers with the same state need not send it.
    let state = ask(&*store, StoreRequest::ReadState { partition: Partition(0), key: key("a") });
    assert_eq!(state, known);
    assert_eq!(store.figures().damaged_rows, 0);
    put(&*store, 0, "b", "others go on");
}

/// Release 0.1 must reject a file only if it contains rows that 0.1 cannot decode.
#[test]
fn a_file_says_that_it_has_rows_which_0_1_cannot_read() {
    let dir = dir();
    let store = open(&dir, 1);
    put(&*store, 0, "a", "lasts");
    let schema = || -> i64 {
        let row = |row: &rusqlite::Row<'_>| row.get(0);
        tool(&dir, 0).query_row("PRAGMA user_version", [], row).expect("a number")
    };
    assert_eq!(schema(), 2);
    let ends = Mutation::Sync { set: crate::protocol::format::samples::expiring(), max_actors: 20 };
    ask(&*store, update(0, "b", ends, vec![])).expect("it is stored");
    assert_eq!(schema(), 3);
    store.close();
    open(&dir, 1).close();
}
