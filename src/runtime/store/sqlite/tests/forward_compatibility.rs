//! Tests of rows written by a newer release, which are intact but cannot be decoded.

use kinfold_causality::context::ContextLimits;
use kinfold_protocol::replica::Mutation;

use super::*;
use crate::tests::suite::peer_delta;

/// Rewrites a row with a future format version and a valid checksum.
fn set_future_format_version(dir: &TempDir, key: &ItemKey) {
    let connection = external_connection(dir, 0);
    let mut bytes: Vec<u8> = connection
        .query_row("SELECT row FROM items WHERE key = ?1", [key.as_bytes()], |row| row.get(0))
        .expect("the row is there");
    bytes[0] = 99;
    let checksum = crc32c::crc32c_append(crc32c::crc32c(key.as_bytes()), &[99]);
    let checksum = crc32c::crc32c_append(checksum, &bytes[5..]);
    bytes[1..5].copy_from_slice(&checksum.to_le_bytes());
    let updated_row_count =
        connection.execute("UPDATE items SET row = ?2 WHERE key = ?1", (key.as_bytes(), bytes));
    assert_eq!(updated_row_count, Ok(1));
}

#[test]
fn row_from_newer_release_is_reported_and_preserved() {
    let (dir, store) = new_store(1);
    put(&*store, 0, "a", "one");
    let original_hash_reply =
        execute(&*store, StoreRequest::ReadStateHash { partition: Partition(0), key: key("a") });
    store.close();
    set_future_format_version(&dir, &key("a"));

    let store = SqliteStore::open(store_options(dir.path(), 1, 8)).expect("opens");
    let assert_newer_format_error = |reply: Result<StoreReply, StoreError>| match reply {
        Err(StoreError::Io(message)) => {
            assert!(message.contains("a newer kinfold wrote it"), "{message}")
        }
        other => panic!("{other:?}"),
    };
    assert_newer_format_error(execute(&*store, read_request(0, "a")));
    let repair = Mutation::Repair { set: peer_delta(3, "theirs"), limits: ContextLimits::new(20) };
    for mutation in [blind_write("two", 1), repair] {
        assert_newer_format_error(execute(&*store, update(0, "a", mutation, vec![])));
    }
    let purge_request =
        StoreRequest::DeleteCorruptRows { partition: Partition(0), keys: vec![key("a")] };
    execute(&*store, purge_request).expect("the purge is a no-op");
    assert_newer_format_error(execute(&*store, read_request(0, "a")));
    // The state hash of the undecodable row is still readable, so peers with the same hash need not
    // resend the row.
    let hash_reply =
        execute(&*store, StoreRequest::ReadStateHash { partition: Partition(0), key: key("a") });
    assert_eq!(hash_reply, original_hash_reply);
    assert_eq!(store.stats().corrupt_rows, 0);
    put(&*store, 0, "b", "unaffected");
}

/// Release 0.8 adds a flag to the schema version, which must not be taken for strict tables.
#[test]
fn file_with_the_row_flag_of_an_earlier_release_opens() {
    let (dir, store) = new_store(1);
    put(&*store, 0, "a", "lasts");
    store.close();
    external_connection(&dir, 0).pragma_update(None, "user_version", 11).expect("it is written");
    open_store(&dir, 1).close();
}
